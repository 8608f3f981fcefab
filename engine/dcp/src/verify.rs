//! Checks everything that can be checked about a checkpoint.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;

use crate::{
    checkpoint::Checkpoint,
    digest::{Digest, FileDigest, SUMS, from_sums},
    dtype::Dtype,
    error::Error,
    index::{Chunk, Form, METADATA, Place, TensorEntry},
    item::Edges,
    load::check_tensor,
    payload::Tensor,
    region::Region,
    storage::Object as _,
    threads::{in_parallel, look_up},
};

/// How many different problems are told; the rest is counted.
const TOLD: usize = 4;
/// A line for each data file.
const SUMS_LIMIT: u64 = 64 << 20;
/// Small requests that take the place of a large one.
const SMALL_REQUESTS: usize = 4;

/// What a verification looked at, and found good.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Data files.
    pub files: usize,
    /// Tensors.
    pub tensors: usize,
    /// Shards of tensors.
    pub shards: usize,
    /// Objects.
    pub objects: usize,
    /// Payload bytes of all shards.
    pub bytes: u64,
    /// True when there was a digest for every file. PyTorch writes none: then
    /// only the CRC-32 of every slice vouches.
    pub digests: bool,
}

impl Checkpoint {
    /// Reads everything: that every shard is where the index says and is what
    /// it says, that shards cover every tensor exactly once, that objects can be
    /// read, and that bytes are what was written: by the digests of whole files
    /// in `XXH128SUMS`, which we write, or by the CRC-32 of every slice.
    ///
    /// # Errors
    /// [`Error::Damaged`], which names the damaged places. If the storage does not answer or
    /// refuses, its own error, which is not [damage](Error::is_damage).
    pub fn verify(&self) -> Result<VerifyReport, Error> {
        self.verify_against(&[], &|_, _| ())
    }

    /// [`verify`](Self::verify) also against digests that are known from
    /// elsewhere, such as those of a [`Commit`](crate::folder::Commit).
    /// `progress` is told the bytes read so far, and those to read in all.
    ///
    /// # Errors
    /// The same.
    pub fn verify_against(
        &self,
        recorded: &[FileDigest],
        progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<VerifyReport, Error> {
        let problems = Mutex::default();
        let known = self.digests(recorded);
        let known = known.or_else(|problem| add(&problems, problem).map(|()| Digests::new()))?;
        let (read, total) = (AtomicU64::new(0), self.bytes_to_read(&known)?);
        let progress = |bytes| {
            let read = read.fetch_add(bytes, Ordering::Relaxed) + bytes;
            progress(read.min(total), total);
        };
        let check = Check { checkpoint: self, problems: &problems, progress: &progress };
        let vouched = check.files(&known)?;
        check.items(&vouched)?;
        let Problems { count, first } = problems.into_inner();
        if count > 0 {
            return Err(Error::Damaged { path: self.dir().path(), count, first });
        }
        let tensors = &self.index.tensors;
        let bytes = |entry: &TensorEntry| -> u64 {
            entry.chunks.iter().map(|chunk| chunk.bytes(entry.dtype)).sum()
        };
        Ok(VerifyReport {
            files: self.index.files.len(),
            tensors: tensors.len(),
            shards: tensors.values().map(|entry| entry.chunks.len()).sum(),
            objects: self.index.objects.len(),
            bytes: tensors.values().map(bytes).sum(),
            digests: !known.is_empty(),
        })
    }

    /// Compares the index with its digest in `XXH128SUMS`, if there is that file. It suffices
    /// before a [conversion](crate::convert), which checks the CRC-32 of the shards that it reads.
    ///
    /// # Errors
    /// When the index or the list of digests is damaged.
    pub fn verify_index(&self) -> Result<(), Error> {
        let Some(stored) = self.digests(&[])?.remove(METADATA) else { return Ok(()) };
        let found = FileDigest::of(self.dir(), METADATA)?.xxh128;
        match stored.into_iter().find(|&stored| stored != found) {
            None => Ok(()),
            Some(stored) => Err(Error::Digest { path: self.dir().path_of(METADATA), stored }),
        }
    }

    /// The digests that are known of every file, or of none.
    fn digests(&self, recorded: &[FileDigest]) -> Result<Digests, Error> {
        let dir = self.dir();
        let bad = |name: &str, detail: &str| Error::Entry {
            path: dir.path_of(SUMS),
            fqn: name.to_owned(),
            detail: detail.to_owned(),
        };
        let text = dir.exists(SUMS)?.then(|| dir.read(SUMS, SUMS_LIMIT)).transpose()?;
        if text.is_none() && recorded.is_empty() {
            return Ok(Digests::new());
        }
        let listed = str::from_utf8(text.as_deref().unwrap_or_default()).ok().and_then(from_sums);
        let listed =
            listed.ok_or_else(|| bad("all of it", "is not a list of digests and file names"))?;
        // Other names are not ours to open.
        let names = self.files().chain([METADATA]).map(|name| (name.to_owned(), Vec::new()));
        let mut known: Digests = names.collect();
        let recorded = recorded.iter().map(|file| (file.xxh128, file.name.as_str()));
        for (digest, name) in recorded.chain(listed) {
            known.get_mut(name).into_iter().for_each(|digests| digests.push(digest));
        }
        match known.iter().find(|(_, digests)| digests.is_empty()) {
            None => Ok(known),
            Some((name, _)) => Err(bad(name, "has no digest, here or in the ledger")),
        }
    }

    /// Files with digests are read whole, of others the shards.
    fn bytes_to_read(&self, known: &Digests) -> Result<u64, Error> {
        let length = |name: &String| match self.dir().open(name) {
            Err(error) if error.is_damage() => Ok(0),
            opened => Ok(opened?.len()),
        };
        let lengths = look_up(self.dir(), known.keys().collect(), length)?;
        let shards = |entry: &TensorEntry| -> u64 {
            let unknown = |chunk: &&Chunk| !known.contains_key(self.file_of(chunk.place));
            entry.chunks.iter().filter(unknown).map(|chunk| chunk.bytes(entry.dtype)).sum()
        };
        let shards = self.index.tensors.values().map(shards);
        Ok(lengths.into_iter().chain(shards).fold(0, u64::saturating_add))
    }

    fn file_of(&self, place: Place) -> &str {
        &self.index.files[place.file as usize]
    }
}

/// What the bytes of each file must be, by all who wrote it down.
type Digests = BTreeMap<String, Vec<Digest>>;

/// A verification in progress; threads share it.
struct Check<'a> {
    checkpoint: &'a Checkpoint,
    problems: &'a Mutex<Problems>,
    /// Told the bytes of every read.
    progress: &'a (dyn Fn(u64) + Sync),
}

impl Check<'_> {
    /// The files that have their digests.
    fn files<'k>(&self, known: &'k Digests) -> Result<BTreeSet<&'k str>, Error> {
        let (dir, good) = (self.checkpoint.dir(), Mutex::new(BTreeSet::new()));
        let threads = self.checkpoint.threads();
        let each = threads.div_ceil(self.checkpoint.files().count().max(1));
        in_parallel(threads, known.iter().collect(), |(name, stored)| {
            match FileDigest::of_watched(dir, name, each, self.progress) {
                Err(problem) => add(self.problems, problem)?,
                Ok(found) => match stored.iter().find(|&&stored| stored != found.xxh128) {
                    None => drop(good.lock().insert(name.as_str())),
                    Some(&stored) => {
                        add(self.problems, Error::Digest { path: dir.path_of(name), stored })?;
                    }
                },
            }
            Ok(())
        })?;
        Ok(good.into_inner())
    }

    /// Looks at every shard and object; reads the elements of those that lie in
    /// no good file.
    fn items(&self, good: &BTreeSet<&str>) -> Result<(), Error> {
        let Checkpoint { index, .. } = self.checkpoint;
        let mut items: Vec<_> = index.objects.keys().map(|fqn| (fqn, None)).collect();
        for (fqn, entry) in &index.tensors {
            if let Err(detail) = entry.check_cover(&Region::whole(&entry.shape)) {
                add(self.problems, self.checkpoint.bad_cover(fqn, detail))?;
            }
            items.extend(entry.chunks.iter().map(|chunk| (fqn, Some((entry.dtype, chunk)))));
        }
        // Of a shard in a good file only the edges are read, which takes latency and no memory.
        let are_small = self.checkpoint.is_remote() && good.len() > index.files.len();
        let threads = self.checkpoint.threads() * if are_small { SMALL_REQUESTS } else { 1 };
        in_parallel(threads, items, |(fqn, tensor)| {
            let checked = match tensor {
                None => self.checkpoint.object(fqn).map(drop),
                Some((dtype, chunk)) => {
                    let good = good.contains(self.checkpoint.file_of(chunk.place));
                    self.shard(fqn, dtype, chunk, good)
                }
            };
            checked.or_else(|problem| add(self.problems, problem))
        })
    }

    fn shard(&self, fqn: &str, dtype: Dtype, chunk: &Chunk, good: bool) -> Result<(), Error> {
        let (place, sizes) = (chunk.place, &chunk.region.sizes);
        let item = self.checkpoint.item(fqn, place, chunk.bytes(dtype))?;
        let tensor = match place.form {
            Form::Raw => Tensor::raw(dtype, sizes, item.len()),
            _ => Edges::of(&item).and_then(|item| check_tensor(&item, dtype, sizes)),
        };
        let read = |Tensor { storage, at, .. }: Tensor| match good {
            true => Ok(()),
            false => Ok(storage.read_through(&item, at, self.progress)?),
        };
        tensor.and_then(read).map_err(|source| self.checkpoint.bad_slice(fqn, place, source))
    }
}

#[derive(Default)]
struct Problems {
    count: usize,
    first: Vec<Error>,
}

/// Records damage. Any other error says nothing about the checkpoint, and is returned (STORE-6).
fn add(problems: &Mutex<Problems>, problem: Error) -> Result<(), Error> {
    if !problem.is_damage() {
        return Err(problem);
    }
    let mut problems = problems.lock();
    problems.count += 1;
    // A missing file is missed by each of its shards.
    let new = |told: &Error| told.to_string() != problem.to_string();
    if problems.first.len() < TOLD && problems.first.iter().all(new) {
        problems.first.push(problem);
    }
    Ok(())
}
