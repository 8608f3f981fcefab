//! Which kind of checkpoint a folder holds, from the names in it.

use std::collections::HashMap;

use super::parts::{self, INDEX_PARTS};
use super::scan::scan;
use super::{Index, METADATA, Place, TensorEntry, Wanted, check_total, read, safetensors};
use crate::error::Error;
use crate::storage::Dir;

/// The index of Llama-3-8B over 256 ranks has 32 MB.
const INDEX_LIMIT: u64 = 1 << 30;
/// Bytes of one of our own indices that are in memory at a time.
const PIECE: u64 = 4 << 20;

/// Reads the index of a folder, whatever form it has. It may lack shards that are not `wanted`.
pub(crate) fn find(dir: &Dir, wanted: Option<Wanted<'_>>) -> Result<Index, Error> {
    let mut index = wanted.map_or_else(|| any(dir, &|_, _| true), |wanted| part(dir, wanted))?;
    check_bytes(dir, &index)?;
    check_objects(dir, &index)?;
    safetensors::locate(dir, &mut index)?;
    Ok(index)
}

/// Reads the header of a single file of safetensors.
pub(crate) fn of_file(dir: &Dir, name: &str) -> Result<Index, Error> {
    let index = safetensors::read(dir, &[], &[name])?;
    check_bytes(dir, &index)?;
    Ok(index)
}

/// Checks that all tensors can exist together.
fn check_bytes(dir: &Dir, index: &Index) -> Result<(), Error> {
    // Shards may overlap: their bytes are no part of those of their tensor.
    check_total(index.tensors.values().flat_map(TensorEntry::bytes))
        .map_err(|detail| Error::Entry { path: dir.path(), fqn: "all tensors".to_owned(), detail })
}

/// Checks that every object has bytes of its own: one that thousands of keys refer
/// to would fill any memory.
fn check_objects(dir: &Dir, index: &Index) -> Result<(), Error> {
    let place = |(fqn, place): (_, &Place)| (place.file, place.offset, place.length, fqn);
    let mut places: Vec<(u32, u64, u64, &String)> = index.objects.iter().map(place).collect();
    places.sort_unstable();
    for pair in places.windows(2) {
        let ((file, offset, length, _), (other, start, _, fqn)) = (pair[0], pair[1]);
        if file == other && offset + length > start {
            let detail = "shares its bytes with another object".to_owned();
            return Err(Error::Entry { path: dir.path(), fqn: fqn.clone(), detail });
        }
    }
    Ok(())
}

/// Reads a `.metadata` of more than one piece.
fn large(dir: &Dir, wanted: Wanted<'_>) -> Result<Index, Error> {
    let (file, path, mut failure) = (dir.open(METADATA)?, dir.path_of(METADATA), None);
    let pieces = (0..file.len()).step_by(PIECE as usize).map_while(|at| {
        let mut piece = vec![0; PIECE.min(file.len() - at) as usize];
        file.read_at(at, &mut piece).map_err(|error| failure = Some(error)).ok().map(|()| piece)
    });
    let index = (file.len() <= INDEX_LIMIT).then(|| scan(&mut pieces.fuse(), wanted)).flatten();
    match (failure, index) {
        (Some(source), _) => Err(Error::Io { action: "read", path, source }),
        (None, Some(index)) => Ok(index),
        (None, None) => read::parse(&dir.read(METADATA, INDEX_LIMIT)?, &path),
    }
}

/// Prefers the copy in parts to the whole index.
fn part(dir: &Dir, wanted: Wanted<'_>) -> Result<Index, Error> {
    let Ok(file) = dir.open(INDEX_PARTS) else { return any(dir, wanted) };
    parts::read(dir, &*file, wanted).or_else(|error| {
        let path = dir.path_of(INDEX_PARTS);
        tracing::warn!(%error, "cannot use {}; reading the whole index", path.display());
        any(dir, wanted)
    })
}

fn any(dir: &Dir, wanted: Wanted<'_>) -> Result<Index, Error> {
    match dir.read(METADATA, PIECE) {
        Err(error) if error.is_not_found() => {}
        Err(Error::TooLarge { .. }) => return large(dir, wanted),
        bytes => {
            let bytes = bytes?;
            let index = scan(&mut std::iter::once(bytes.clone()), wanted);
            return index.map_or_else(|| read::parse(&bytes, &dir.path_of(METADATA)), Ok);
        }
    }
    let names = match dir.list() {
        Err(error) if error.is_not_found() => Vec::new(),
        names => names?,
    };
    let mut ranks: Vec<(u64, &String)> =
        names.iter().filter_map(|name| Some((rank(name)?, name))).collect();
    ranks.sort_unstable();
    if !ranks.is_empty() {
        let parse = |name: &String| read::parse(&dir.read(name, INDEX_LIMIT)?, &dir.path_of(name));
        return merge(dir, ranks.iter().map(|(_, name)| parse(name)));
    }
    let shards: Vec<&str> =
        names.iter().map(String::as_str).filter(|name| name.ends_with(".safetensors")).collect();
    if shards.is_empty() {
        return Err(Error::NoIndex(dir.path()));
    }
    safetensors::read(dir, &names, &shards)
}

/// The rank of an index that was saved without collectives.
fn rank(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("__")?.strip_suffix(METADATA)?;
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

/// Each rank's index tells its own shards, and what it holds like all others:
/// of an item that several ranks saved, that of the lowest rank counts.
pub(super) fn merge(
    dir: &Dir,
    indices: impl Iterator<Item = Result<Index, Error>>,
) -> Result<Index, Error> {
    let mut all = Index::default();
    let mut numbers: HashMap<String, u32> = HashMap::new();
    for index in indices {
        let index = index?;
        let number = |name: String| {
            let next = all.files.len() as u32;
            *numbers.entry(name).or_insert_with_key(|name| {
                all.files.push(name.clone());
                next
            })
        };
        let files: Vec<u32> = index.files.into_iter().map(number).collect();
        for (fqn, mut tensor) in index.tensors {
            tensor.chunks.iter_mut().for_each(|c| c.place.file = files[c.place.file as usize]);
            match all.tensors.get_mut(&fqn) {
                None => drop(all.tensors.insert(fqn, tensor)),
                Some(known) if known.shape == tensor.shape && known.dtype == tensor.dtype => {
                    let new = |offsets: &[u64]| {
                        known.chunks.iter().all(|chunk| chunk.region.offsets != offsets)
                    };
                    tensor.chunks.retain(|chunk| new(&chunk.region.offsets));
                    known.chunks.extend(tensor.chunks);
                }
                Some(known) => {
                    let detail = format!(
                        "is a {} of shape {:?} on one rank and a {} of shape {:?} on another",
                        known.dtype, known.shape, tensor.dtype, tensor.shape
                    );
                    return Err(Error::Entry { path: dir.path(), fqn, detail });
                }
            }
        }
        for (fqn, mut place) in index.objects {
            place.file = files[place.file as usize];
            all.objects.entry(fqn).or_insert(place);
        }
        for (fqn, path) in index.paths {
            all.paths.entry(fqn).or_insert(path);
        }
    }
    Ok(all)
}
