//! Opens a checkpoint with only the part of its index that a reader needs.

use std::path::Path;

use crate::checkpoint::Checkpoint;
use crate::error::Error;
use crate::index::{self, Chunk, TensorEntry, Wanted};
use crate::storage::Dir;

/// Like [`Checkpoint::open`], for reading only the `wanted` shards. If this crate wrote the index,
/// only those and unsharded tensors are loaded from it, and reading any other shard is an error.
pub fn open_part(path: &Path, wanted: Wanted<'_>) -> Result<Checkpoint, Error> {
    open(path, Some(wanted))
}

pub(crate) fn open(path: &Path, wanted: Option<Wanted<'_>>) -> Result<Checkpoint, Error> {
    let dir = Dir::at(path)?;
    let opened = index::find(&dir, wanted).map(|index| Checkpoint::of(dir, index));
    if matches!(opened, Err(Error::NoIndex(_)))
        && path.extension().is_some_and(|end| end == "safetensors")
        && let Some((dir, name)) = Dir::above(path)?
    {
        let index = index::of_file(&dir, name)?;
        return Ok(Checkpoint::of(dir, index));
    }
    opened
}

/// [`open_part`] for a folder of a storage.
pub fn open_part_in(dir: Dir, wanted: Wanted<'_>) -> Result<Checkpoint, Error> {
    let index = index::find(&dir, Some(wanted))?;
    Ok(Checkpoint::of(dir, index))
}

/// Estimates the bytes of memory that the index takes. For benchmarks.
#[must_use]
pub fn index_bytes(checkpoint: &Checkpoint) -> usize {
    let name = |name: &str| size_of::<String>() + name.len();
    let tensor = |(fqn, entry): (&String, &TensorEntry)| {
        let chunk = size_of::<Chunk>() + 2 * size_of_val(&entry.shape[..]);
        // The name counts three times, because `Index::paths` repeats it twice.
        3 * name(fqn) + size_of::<TensorEntry>() + entry.chunks.len() * chunk
    };
    checkpoint.index.tensors.iter().map(tensor).chain(checkpoint.files().map(name)).sum()
}
