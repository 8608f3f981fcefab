//! What the middle rank reads from a bucket: at a start from Hugging Face weights, and from a
//! checkpoint of its own mesh. Sparse files stand in for the objects, and requests are counted as
//! launches.

use std::{collections::BTreeMap, error::Error, fs::File, io::Write, path::Path};

use dcp::{
    Checkpoint, Dtype, Region, ShardWriter,
    convert::{self, Source, Tensor, read_ahead},
    storage::Metered,
};
use engine::unstable::bench;
use job::model::Moe;
use serde_json::json;

use super::{Cost, Scale};

type Counted<T> = Result<T, Box<dyn Error>>;

/// Bytes of a file, as Hugging Face's programs cut them.
const FILE_BYTES: u64 = 5_000_000_000;
/// Weights and both moments, which are saved and read alike.
const TENSORS: u64 = 3;

/// Includes the headers of all files.
pub(super) fn import(scale: &Scale) -> Result<Cost, String> {
    count(scale, 1, |bucket, folder, reads| {
        write_model(scale, folder)?;
        let files = Checkpoint::open_in(bucket.dir())?;
        files.versions()?;
        let model = hub::weights::stacked(files)?;
        config::weights::with_imported(&scale.config, &*model, |model| read(model, reads))?
    })
}

/// Leaves out the index, which is a phase of its own.
pub(super) fn load(scale: &Scale) -> Result<Cost, String> {
    count(scale, TENSORS, |bucket, _, reads| {
        let (checkpoint, reads) = write_shards(bucket, reads)?;
        let _ = bucket.take();
        read(&checkpoint, reads)
    })
}

type Reads = Vec<(String, Region)>;

fn count(
    scale: &Scale,
    times: u64,
    run: impl FnOnce(&Metered, &Path, Reads) -> Counted<()>,
) -> Result<Cost, String> {
    let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
    let reads = bench::shard_reads(&scale.engine()?, scale.mesh.shard(scale.mesh.ranks() / 2));
    let bucket = Metered::new(folder.path());
    run(&bucket, folder.path(), reads).map_err(|error| error.to_string())?;
    let traffic = bucket.take();
    let (bytes, launches) = (Some(traffic.bytes * times), Some(traffic.requests * times));
    Ok(Cost { bytes, launches, ..Cost::default() })
}

fn read(source: &dyn Source, reads: Reads) -> Counted<()> {
    let tensors: BTreeMap<_, _> =
        source.tensors().into_iter().map(|tensor| (tensor.fqn.clone(), tensor)).collect();
    let find = |(fqn, region): (String, Region)| match tensors.get(&fqn) {
        Some(tensor) => Ok((tensor, region)),
        None => Err(convert::Error::Missing(fqn)),
    };
    let pieces = reads.into_iter().map(find).collect::<Result<Vec<_>, _>>()?;
    read_ahead(source, pieces.into_iter(), |stream| {
        for piece in stream {
            piece?;
        }
        Ok(())
    })
}

struct Zeros(Vec<Tensor>);

impl Source for Zeros {
    fn tensors(&self) -> Vec<Tensor> {
        self.0.clone()
    }

    fn read(&self, _: &Tensor, _: &Region, into: &mut [u8]) -> Result<(), convert::Error> {
        into.fill(0);
        Ok(())
    }
}

/// Writes the headers of the model's safetensors, in bfloat16.
fn write_model(scale: &Scale, folder: &Path) -> Counted<()> {
    let names = config::weights::names(&scale.config)?;
    let has_biases = hub::weights::lost_bias_warning(names.family).is_none();
    let mut model = Zeros(Vec::new());
    for param in scale.config.outline()?.parameters() {
        let (fqn, shape) = (param.name.clone(), param.shape.iter().map(|n| *n as u64).collect());
        if has_biases || !Moe::is_balance_bias(&fqn) {
            model.0.push(Tensor { fqn, path: Vec::new(), dtype: Dtype::BF16, shape });
        }
    }
    let mut tensors = names.export(&model)?.tensors().into_iter().peekable();
    while let Some(name) = tensors.peek().map(|first| format!("{}.safetensors", first.fqn)) {
        let (mut header, mut end) = (BTreeMap::new(), 0);
        while let Some(tensor) = tensors.next_if(|it| end == 0 || end + it.bytes() <= FILE_BYTES) {
            let offsets = [end, end + tensor.bytes()];
            let entry = json!({"dtype": "BF16", "shape": tensor.shape, "data_offsets": offsets});
            header.insert(tensor.fqn, entry);
            end = offsets[1];
        }
        let (header, mut file) = (serde_json::to_vec(&header)?, File::create(folder.join(name))?);
        file.write_all(&(header.len() as u64).to_le_bytes())?;
        file.write_all(&header)?;
        file.set_len(8 + header.len() as u64 + end)?;
    }
    Ok(())
}

/// Saves the rank's shards, each as a tensor of its own. Returns the same reads of those.
fn write_shards(bucket: &Metered, reads: Reads) -> Counted<(Checkpoint, Reads)> {
    let (mut writer, mut moved) = (ShardWriter::create_in(&bucket.dir(), 0, 0)?, Vec::new());
    let follows = |(name, a): &(String, Region), (next, b): &(String, Region)| {
        name == next && a.offsets[0] + a.sizes[0] == b.offsets[0] && a.sizes[1..] == b.sizes[1..]
    };
    for (number, pieces) in reads.chunk_by(follows).enumerate() {
        let (fqn, mut shape) = (format!("shard{number}"), pieces[0].1.sizes.clone());
        shape[0] = pieces.iter().map(|(_, piece)| piece.sizes[0]).sum();
        let path = [fqn.as_str().into()];
        let mut stream = writer.stream(&fqn, &path, Dtype::F32, &shape, &Region::whole(&shape))?;
        for (_, piece) in pieces {
            stream.write(&vec![0; piece.elements() as usize * Dtype::F32.size()])?;
            let first = piece.offsets[0] - pieces[0].1.offsets[0];
            moved.push((fqn.clone(), Region::rows(&shape, first, piece.sizes[0])));
        }
        stream.finish()?;
    }
    dcp::write_index(&bucket.dir(), &[writer.finish()?])?;
    Ok((Checkpoint::open_in(bucket.dir())?, moved))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_of_llama_70b_reads_little_more_than_its_own_shard() {
        let scale = Scale::new(4096, &[]).unwrap();
        let own = scale.engine().unwrap().parameter_count() as u64 / 4096;
        // One shard of each of 82 units, and the headers of 30 files.
        let cases = [(import(&scale), 2 * own, 82 + 4 * 32), (load(&scale), 12 * own, 9 * 84)];
        for (cost, bytes, requests) in cases {
            let cost = cost.unwrap();
            assert!((bytes * 9 / 10..bytes * 11 / 10).contains(&cost.bytes.unwrap()), "{cost:?}");
            assert!(cost.launches.unwrap() <= requests, "{cost:?}");
        }
    }
}
