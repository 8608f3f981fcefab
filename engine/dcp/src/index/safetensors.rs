//! The index of safetensors: their headers. PyTorch's Hugging Face writer puts each
//! rank's shards into a file and says in its header where they belong; other files
//! hold whole tensors. With `SerializationFormat.SAFETENSORS`, the ordinary writer
//! puts safetensors behind the objects of its data files.

use std::collections::hash_map::Entry as Slot;
use std::collections::{BTreeMap, HashMap};

use safetensors::tensor::{Metadata, TensorInfo};
use serde::Deserialize;

use super::{Chunk, Form, Index, Place, TensorEntry, check_name, check_shape};
use crate::dtype::Dtype;
use crate::error::Error;
use crate::region::Region;
use crate::storage::Dir;
use crate::threads::look_up;
use crate::value::Segment;

/// The names of a repository's index, by which only the files it lists belong
/// to the model.
const WEIGHT_MAPS: [&str; 2] =
    ["model.safetensors.index.json", "diffusion_pytorch_model.safetensors.index.json"];
/// The format's own limit.
const HEADER_LIMIT: u64 = 100_000_000;
/// The types that both safetensors and PyTorch have.
pub(crate) const DTYPES: [(safetensors::Dtype, Dtype); 19] = [
    (safetensors::Dtype::BOOL, Dtype::Bool),
    (safetensors::Dtype::U8, Dtype::U8),
    (safetensors::Dtype::I8, Dtype::I8),
    (safetensors::Dtype::F8_E5M2, Dtype::F8E5M2),
    (safetensors::Dtype::F8_E4M3, Dtype::F8E4M3Fn),
    (safetensors::Dtype::F8_E8M0, Dtype::F8E8M0Fnu),
    (safetensors::Dtype::F8_E4M3FNUZ, Dtype::F8E4M3Fnuz),
    (safetensors::Dtype::F8_E5M2FNUZ, Dtype::F8E5M2Fnuz),
    (safetensors::Dtype::I16, Dtype::I16),
    (safetensors::Dtype::U16, Dtype::U16),
    (safetensors::Dtype::F16, Dtype::F16),
    (safetensors::Dtype::BF16, Dtype::BF16),
    (safetensors::Dtype::I32, Dtype::I32),
    (safetensors::Dtype::U32, Dtype::U32),
    (safetensors::Dtype::F32, Dtype::F32),
    (safetensors::Dtype::C64, Dtype::C64),
    (safetensors::Dtype::F64, Dtype::F64),
    (safetensors::Dtype::I64, Dtype::I64),
    (safetensors::Dtype::U64, Dtype::U64),
];

#[derive(Deserialize)]
struct WeightMap {
    weight_map: BTreeMap<String, String>,
}

/// Where PyTorch's writer says that a shard begins.
#[derive(Deserialize)]
struct Saved {
    saved_offsets: Vec<u64>,
}

/// A shard before the tensor's shape is known.
struct Shard {
    dtype: Dtype,
    region: Region,
    place: Place,
}

/// Reads the headers of the files `shards`, or of those that an index among
/// `names` lists.
pub(crate) fn read(dir: &Dir, names: &[String], shards: &[&str]) -> Result<Index, Error> {
    let map = WEIGHT_MAPS.into_iter().find(|map| names.iter().any(|name| name == map));
    let map = map.map(|map| weight_map(dir, map)).transpose()?;
    let files = match &map {
        None => shards.iter().map(|&name| name.to_owned()).collect(),
        Some(map) => {
            let mut files: Vec<String> = map.values().cloned().collect();
            files.sort_unstable();
            files.dedup();
            files
        }
    };
    let mut index = Index { files, ..Index::default() };
    let mut found: BTreeMap<String, Vec<Shard>> = BTreeMap::new();
    let files = (0..).zip(&index.files).collect();
    let shards = look_up(dir, files, |(file, name)| shards_of(dir, name, file))?;
    for (fqn, shard) in shards.into_iter().flatten() {
        found.entry(fqn).or_default().push(shard);
    }
    for (fqn, shards) in found {
        let tensor = join(&shards).map_err(|detail| entry(dir, "", &fqn, detail))?;
        index.paths.insert(fqn.clone(), vec![Segment::Key(fqn.clone())]);
        index.tensors.insert(fqn, tensor);
    }
    for (fqn, name) in map.iter().flatten() {
        if !index.tensors.contains_key(fqn) {
            return Err(entry(dir, name, fqn, "is listed in the index, but not in the file"));
        }
    }
    Ok(index)
}

fn shards_of(dir: &Dir, name: &str, file: u32) -> Result<Vec<(String, Shard)>, Error> {
    let header = Header::read(dir, name, 0)?;
    let saved = header.saved().map_err(|detail| entry(dir, name, "header", detail))?;
    let shards = header.tensors.tensors().into_iter().map(|(fqn, info)| {
        let offsets = saved.get(&fqn).map(|saved| saved.saved_offsets.as_slice());
        let shard = shard(info, offsets, file, header.end)
            .map_err(|detail| entry(dir, name, &fqn, detail))?;
        Ok((fqn, shard))
    });
    shards.collect()
}

fn weight_map(dir: &Dir, name: &str) -> Result<BTreeMap<String, String>, Error> {
    let bytes = dir.read(name, HEADER_LIMIT)?;
    let map: WeightMap = serde_json::from_slice(&bytes)
        .map_err(|e| entry(dir, name, "weight_map", e.to_string()))?;
    for (fqn, file) in &map.weight_map {
        check_name(file).map_err(|detail| entry(dir, name, fqn, detail))?;
    }
    Ok(map.weight_map)
}

/// Finds the elements that lie as safetensors in the data files of an index. It
/// tells of each tensor where the safetensors begin and how long its elements are;
/// no archive is as short as that. PyTorch cannot read these itself.
pub(crate) fn locate(dir: &Dir, index: &mut Index) -> Result<(), Error> {
    let mut headers = HashMap::new();
    for (fqn, TensorEntry { dtype: own, chunks, .. }) in &mut index.tensors {
        for Chunk { region, place } in chunks {
            let bytes = region.elements() * own.size() as u64;
            if place.form != Form::Archive || place.length != bytes {
                continue;
            }
            let name = &index.files[place.file as usize];
            let header = match headers.entry((place.file, place.offset)) {
                Slot::Occupied(known) => known.into_mut(),
                Slot::Vacant(slot) => slot.insert(Header::read(dir, name, place.offset)?),
            };
            let same = |info: &&TensorInfo| {
                let sizes = info.shape.iter().map(|&size| size as u64);
                dtype(info.dtype) == Some(*own) && sizes.eq(region.sizes.iter().copied())
            };
            let info = header.tensors.info(fqn).filter(same).ok_or_else(|| {
                let at = place.offset;
                let detail = format!("the safetensors at byte {at} hold no {own} of {region}");
                entry(dir, name, fqn, detail)
            })?;
            (place.offset, place.form) = (header.end + info.data_offsets.0 as u64, Form::Raw);
        }
    }
    Ok(())
}

/// What comes before the elements.
struct Header {
    tensors: Metadata,
    /// Where the elements begin in the file.
    end: u64,
}

impl Header {
    /// Reads the header of safetensors that reach from `at` to the end of a file.
    fn read(dir: &Dir, name: &str, at: u64) -> Result<Self, Error> {
        let wrong = |detail: String| entry(dir, name, &format!("header at byte {at}"), detail);
        let object = dir.open(name)?;
        let told = |source| Error::Io { action: "read", path: dir.path_of(name), source };
        let Some(left) = object.len().checked_sub(at).and_then(|left| left.checked_sub(8)) else {
            let bytes = object.len();
            return Err(wrong(format!(
                "the file has {bytes} bytes, fewer than the 8 of the header's length field"
            )));
        };
        let mut length = [0; 8];
        object.read_at(at, &mut length).map_err(told)?;
        let length = u64::from_le_bytes(length);
        if length > HEADER_LIMIT.min(left) {
            return Err(wrong(format!(
                "it claims {length} bytes, the file holds {left} and the format allows {HEADER_LIMIT}"
            )));
        }
        let mut bytes = vec![0; length as usize];
        object.read_at(at + 8, &mut bytes).map_err(told)?;
        let tensors: Metadata = serde_json::from_slice(&bytes).map_err(|e| wrong(e.to_string()))?;
        let (size, held) = (tensors.data_len() as u64, left - length);
        if size != held {
            return Err(wrong(format!("its tensors have {size} bytes, the file holds {held}")));
        }
        Ok(Self { tensors, end: at + 8 + length })
    }

    /// Where PyTorch's writer says that the shards begin; empty for other files.
    fn saved(&self) -> Result<HashMap<String, Saved>, String> {
        let metadata = self.tensors.metadata().as_ref();
        let text = metadata.and_then(|metadata| metadata.get("DCP_SHARDING_INFO"));
        let saved = text.map(|text| serde_json::from_str(text)).transpose();
        Ok(saved.map_err(|e| format!("DCP_SHARDING_INFO: {e}"))?.unwrap_or_default())
    }
}

fn shard(
    info: &TensorInfo,
    offsets: Option<&[u64]>,
    file: u32,
    start: u64,
) -> Result<Shard, String> {
    let dtype =
        dtype(info.dtype).ok_or_else(|| format!("{} is not a PyTorch dtype", info.dtype))?;
    let sizes: Vec<u64> = info.shape.iter().map(|&size| size as u64).collect();
    let offsets = offsets.map_or_else(|| vec![0; sizes.len()], <[u64]>::to_vec);
    if offsets.len() != sizes.len() {
        return Err(format!("it is saved at {offsets:?}, but has the shape {sizes:?}"));
    }
    let (from, to) = info.data_offsets;
    let (offset, length) = (start + from as u64, (to - from) as u64);
    let place = Place { file, offset, length, form: Form::Raw };
    Ok(Shard { dtype, region: Region { offsets, sizes }, place })
}

/// The tensor that shards make up: it reaches as far as the farthest of them.
fn join(shards: &[Shard]) -> Result<TensorEntry, String> {
    let dtype = shards[0].dtype;
    let mut shape = vec![0u64; shards[0].region.sizes.len()];
    for Shard { dtype: other, region, .. } in shards {
        if *other != dtype || region.sizes.len() != shape.len() {
            return Err("its shards differ in type or in dimensions".to_owned());
        }
        for (size, (offset, length)) in
            shape.iter_mut().zip(region.offsets.iter().zip(&region.sizes))
        {
            let end = offset.checked_add(*length).ok_or("its shards reach too far")?;
            *size = end.max(*size);
        }
    }
    check_shape(dtype, &shape)?;
    let mut chunks: Vec<Chunk> = shards
        .iter()
        .filter(|shard| !shard.region.is_empty())
        .map(|shard| Chunk { region: shard.region.clone(), place: shard.place })
        .collect();
    chunks.sort_by(|a, b| a.region.cmp(&b.region));
    Ok(TensorEntry { dtype, shape, chunks })
}

fn dtype(name: safetensors::Dtype) -> Option<Dtype> {
    DTYPES.iter().find(|(theirs, _)| *theirs == name).map(|(_, ours)| *ours)
}

fn entry(dir: &Dir, name: &str, fqn: &str, detail: impl Into<String>) -> Error {
    Error::Entry { path: dir.path_of(name), fqn: fqn.to_owned(), detail: detail.into() }
}
