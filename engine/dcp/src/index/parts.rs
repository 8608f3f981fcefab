//! A copy of a large checkpoint index (`.metadata`) in parts, so a rank reads only those it needs.
//!
//! The file holds [`MAGIC`], the length of the [`Directory`] as 8 little-endian bytes, the
//! directory as JSON, and the parts, which are pickled like `.metadata`. The directory and each
//! part are gzip streams, so each has a CRC-32. The first part has all keys, the objects and the
//! unsharded tensors. Each other part has the shards of a group of data files.
//!
//! It is only a cache: if it is missing, damaged or stale, readers use `.metadata`.

use std::collections::BTreeMap;
use std::io::{self, Read};

use flate2::Compression;
use flate2::bufread::{GzDecoder, GzEncoder};
use serde::{Deserialize, Serialize};

use super::{Index, METADATA, TensorEntry, Wanted, find, scan::scan, write::pickle};
use crate::digest::Digest;
use crate::region::Region;
use crate::storage::{Dir, Object};
use crate::threads::{cores, in_order};

/// The name of the file.
pub const INDEX_PARTS: &str = "index.parts";
/// A `.metadata` of up to this size gets no copy.
pub(crate) const SMALL_INDEX: usize = 1 << 20;

const MAGIC: &[u8; 8] = b"ELASIDX1";
/// The end of `.metadata` holds its save ID, which is a digest of all data files.
const TAIL: u64 = 4096;
/// The size limit of a part, compressed or not. A part of Llama 70B on 4,096 ranks has 2 MB.
const PART_LIMIT: u64 = 256 << 20;

#[derive(Serialize, Deserialize)]
struct Directory {
    /// The [`identity`] of the `.metadata` that this is a copy of.
    metadata: (u64, Digest),
    /// The length of each part, and the bounding box of its shards of each tensor.
    parts: Vec<(u64, BTreeMap<String, Region>)>,
}

/// Encodes `index.parts`. `metadata` is the `.metadata` file of the same index.
pub(crate) fn encode(index: Index, metadata: &dyn Object) -> io::Result<Vec<u8>> {
    let encode_part = |it: &Index| gzip(&pickle(it, /* id */ "").map_err(io::Error::other)?);
    let bounds = |(fqn, tensor): (&String, &TensorEntry)| {
        let regions = tensor.chunks.iter().map(|chunk| chunk.region.clone());
        Some((fqn.clone(), regions.reduce(bounding_box)?))
    };
    let parts = split(index);
    let encoded: Vec<_> =
        in_order(cores(), parts.iter(), encode_part, |all| all.collect::<io::Result<_>>())?;
    let lengths = encoded.iter().map(|bytes| bytes.len() as u64);
    let boxes = parts.iter().map(|part| part.tensors.iter().filter_map(bounds).collect());
    let parts = lengths.zip(boxes).collect();
    let directory = Directory { metadata: identity(metadata)?, parts };
    let directory = gzip(&serde_json::to_vec(&directory)?)?;
    let length = (directory.len() as u64).to_le_bytes();
    Ok([&MAGIC[..], &length, &directory, &encoded.concat()].concat())
}

/// Reads the parts that may have `wanted` shards.
pub(super) fn read(dir: &Dir, file: &dyn Object, wanted: Wanted<'_>) -> io::Result<Index> {
    let mut header = [[0; 8]; 2];
    file.read_at(0, header.as_flattened_mut())?;
    if header[0] != *MAGIC {
        return Err(io::Error::other("it has an unknown format"));
    }
    let mut at = size_of_val(&header) as u64;
    let length = u64::from_le_bytes(header[1]);
    let directory: Directory = serde_json::from_slice(&gunzip(file, at, length)?)?;
    at += length;
    if directory.metadata != identity(&*dir.open(METADATA).map_err(io::Error::other)?)? {
        return Err(io::Error::other("it belongs to another .metadata"));
    }
    let mut parts = Vec::new();
    for (length, boxes) in directory.parts {
        let is_first_part = parts.is_empty();
        if is_first_part || boxes.iter().any(|(fqn, region)| wanted(fqn, region)) {
            let part = scan(&mut std::iter::once(gunzip(file, at, length)?), wanted);
            parts.push(part.ok_or(io::ErrorKind::InvalidData)?);
        }
        at = at.saturating_add(length);
    }
    find::merge(dir, parts.into_iter().map(Ok)).map_err(io::Error::other)
}

/// Splits n data files into √n groups, so that the directory is about as large as a part.
fn split(mut index: Index) -> Vec<Index> {
    // Files whose first shards are adjacent tend to be adjacent in all tensors. Ranks do not:
    // under tensor parallelism, consecutive ones hold distant rows or columns.
    let mut firsts = Vec::new();
    for (fqn, tensor) in &index.tensors {
        let chunks = tensor.chunks.iter().filter(|chunk| chunk.place.offset == 0);
        firsts.extend(chunks.map(|it| (fqn, it.region.offsets.last(), &it.region, it.place.file)));
    }
    firsts.sort_unstable(); // This orders the files by tensor, then first column, then first row.
    let files_per_group = index.files.len().isqrt();
    let mut group_of = vec![0; index.files.len()]; // Files that start with no shard stay in 0.
    for (position, (.., file)) in firsts.into_iter().enumerate() {
        group_of[file as usize] = 1 + position / files_per_group;
    }
    let mut groups = BTreeMap::<usize, BTreeMap<_, _>>::new();
    for (fqn, TensorEntry { dtype, shape, chunks }) in &mut index.tensors {
        let empty = || TensorEntry { dtype: *dtype, shape: shape.clone(), chunks: Vec::new() };
        for chunk in chunks.extract_if(.., |chunk| chunk.region.sizes != *shape) {
            let group = groups.entry(group_of[chunk.place.file as usize]).or_default();
            group.entry(fqn.clone()).or_insert_with(empty).chunks.push(chunk);
        }
    }
    let files = index.files.clone();
    let part = |tensors| Index { tensors, files: files.clone(), ..Index::default() };
    std::iter::once(index).chain(groups.into_values().map(part)).collect()
}

fn bounding_box(mut one: Region, other: Region) -> Region {
    for dim in 0..one.sizes.len() {
        let end = one.end(dim).max(other.end(dim));
        one.offsets[dim] = one.offsets[dim].min(other.offsets[dim]);
        one.sizes[dim] = end - one.offsets[dim];
    }
    one
}

/// The length of a `.metadata`, and the digest of its [`TAIL`].
fn identity(metadata: &dyn Object) -> io::Result<(u64, Digest)> {
    let mut tail = vec![0; metadata.len().min(TAIL) as usize];
    metadata.read_at(metadata.len().saturating_sub(TAIL), &mut tail)?;
    Ok((metadata.len(), Digest::of(&tail)))
}

fn gzip(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressed = Vec::new();
    GzEncoder::new(bytes, Compression::fast()).read_to_end(&mut compressed)?;
    Ok(compressed)
}

fn gunzip(file: &dyn Object, at: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut compressed = vec![0; length.min(PART_LIMIT).min(file.len()) as usize];
    file.read_at(at, &mut compressed)?;
    let mut bytes = Vec::new();
    match GzDecoder::new(&compressed[..]).take(PART_LIMIT).read_to_end(&mut bytes)? as u64 {
        PART_LIMIT => Err(io::ErrorKind::FileTooLarge.into()),
        _ => Ok(bytes),
    }
}
