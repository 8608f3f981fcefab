//! Into safetensors: one file, or a folder of several with Hugging Face's index.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Serialize;

use crate::index::safetensors::DTYPES;
use crate::region::Region;
use crate::storage::Upload;

use super::fresh::{Fresh, write_files};
use super::pieces::{Pieces, UPLOADS};
use super::{Error, Progress, Report, Source, Tensor};

/// Writes all tensors into one file; objects are skipped, the format has none.
///
/// # Errors
/// When the target exists, a type has no name in safetensors, the source is
/// damaged, or the disk refuses.
pub fn to_safetensors(
    source: &dyn Source,
    to: &Path,
    progress: Progress<'_>,
) -> Result<Report, Error> {
    let fresh = Fresh::at(to)?;
    let tensors = ordered(source);
    let file = fresh.file()?;
    Pieces::whole(source, &tensors, progress, |pieces| write(pieces, &tensors, file, &fresh))?;
    fresh.keep()?;
    Ok(report(source, &tensors))
}

/// Writes a folder as Hugging Face's `save_pretrained` does: `model.safetensors`,
/// or with more than `limit` bytes `model-00001-of-0000N.safetensors` and
/// `model.safetensors.index.json`. `extra` files are written beside them.
///
/// # Errors
/// As [`to_safetensors`].
pub fn to_safetensors_folder(
    source: &dyn Source,
    to: &Path,
    limit: u64,
    extra: &[(String, Vec<u8>)],
    progress: Progress<'_>,
) -> Result<Report, Error> {
    let fresh = Fresh::at(to)?;
    let dir = fresh.dir();
    dir.make()?;
    let tensors = source.tensors();
    let shards = cut(tensors.clone(), limit);
    let mut weight_map = BTreeMap::new();
    Pieces::whole(source, &shards.concat(), progress, |pieces| {
        for (n, shard) in shards.iter().enumerate() {
            let name = match shards.len() {
                1 => "model.safetensors".to_owned(),
                count => format!("model-{:05}-of-{count:05}.safetensors", n + 1),
            };
            write(pieces, shard, dir.create(&name)?, &fresh)?;
            weight_map.extend(shard.iter().map(|tensor| (tensor.fqn.clone(), name.clone())));
        }
        Ok(())
    })?;
    if shards.len() > 1 {
        let total_size = tensors.iter().map(Tensor::bytes).sum();
        let index = Index { metadata: Total { total_size }, weight_map };
        dir.replace("model.safetensors.index.json", &json(&index, true))?;
    }
    write_files(&dir, extra)?;
    dir.sync()?;
    fresh.keep()?;
    Ok(report(source, &tensors))
}

#[derive(Serialize)]
struct Index {
    metadata: Total,
    weight_map: BTreeMap<String, String>,
}

#[derive(Serialize)]
struct Total {
    total_size: u64,
}

#[derive(Serialize)]
struct Entry<'a> {
    dtype: safetensors::Dtype,
    shape: &'a [u64],
    data_offsets: [u64; 2],
}

#[derive(Serialize)]
struct Header<'a> {
    #[serde(rename = "__metadata__")]
    metadata: BTreeMap<&'static str, &'static str>,
    #[serde(flatten)]
    tensors: BTreeMap<&'a str, Entry<'a>>,
}

/// Writes one file: the length of the header, the header, the elements.
fn write(
    pieces: &mut Pieces<'_>,
    tensors: &[Tensor],
    mut file: Box<dyn Upload>,
    fresh: &Fresh,
) -> Result<(), Error> {
    file.set_parallelism(UPLOADS);
    let mut entries = BTreeMap::new();
    let mut at = 0;
    for tensor in tensors {
        let data_offsets = [at, at + tensor.bytes()];
        let entry = Entry { dtype: name(tensor)?, shape: &tensor.shape, data_offsets };
        entries.insert(tensor.fqn.as_str(), entry);
        at += tensor.bytes();
    }
    let metadata = BTreeMap::from([("format", "pt")]);
    let mut header = json(&Header { metadata, tensors: entries }, false);
    // Elements begin at a multiple of eight.
    header.resize(header.len().next_multiple_of(8), b' ');
    fresh.told(file.write(&(header.len() as u64).to_le_bytes()))?;
    fresh.told(file.write(&header))?;
    for tensor in tensors {
        let whole = Region::whole(&tensor.shape);
        pieces.stream(tensor, &whole, |bytes| fresh.told(file.write(bytes)))?;
    }
    Ok(fresh.told(file.finish())?)
}

/// Largest elements first, so that all are aligned.
fn ordered(source: &dyn Source) -> Vec<Tensor> {
    let mut tensors = source.tensors();
    tensors.sort_by_key(|tensor| std::cmp::Reverse(tensor.dtype.size()));
    tensors
}

/// Tensors in the files that hold them; at least one file.
fn cut(tensors: Vec<Tensor>, limit: u64) -> Vec<Vec<Tensor>> {
    let mut shards = vec![Vec::new()];
    let mut room = limit;
    for tensor in tensors {
        if tensor.bytes() > room && shards.last().is_some_and(|shard| !shard.is_empty()) {
            shards.push(Vec::new());
            room = limit;
        }
        room = room.saturating_sub(tensor.bytes());
        shards.last_mut().into_iter().for_each(|shard| shard.push(tensor.clone()));
    }
    for shard in &mut shards {
        shard.sort_by_key(|tensor| std::cmp::Reverse(tensor.dtype.size()));
    }
    shards
}

fn report(source: &dyn Source, tensors: &[Tensor]) -> Report {
    let skipped = source.objects().into_iter().map(|object| object.fqn).collect();
    Report { skipped, ..Report::of(tensors) }
}

fn json(value: &impl Serialize, pretty: bool) -> Vec<u8> {
    let text = if pretty { serde_json::to_vec_pretty(value) } else { serde_json::to_vec(value) };
    // Maps of text and numbers have no way to fail.
    text.unwrap_or_default()
}

fn name(tensor: &Tensor) -> Result<safetensors::Dtype, Error> {
    let dtype = tensor.dtype;
    DTYPES.iter().find(|(_, ours)| *ours == dtype).map(|(theirs, _)| *theirs).ok_or_else(|| {
        let detail = format!("safetensors does not support {dtype}: convert it to another dtype");
        Error::Name { fqn: tensor.fqn.clone(), detail }
    })
}
