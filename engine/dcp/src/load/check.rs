//! Compares a checkpoint's files with their committed digests while a load reads them (LOAD-1).
//!
//! The CRC-32 of a shard lies beside it, so it cannot reveal a sound file of another save. Only the
//! digest of the whole file can. Each file is hashed by one rank, from the bytes that its load reads
//! anyway, and the rest of the file is read for the digest alone. Trainers open checkpoints
//! themselves, so the files to hash are registered process-wide.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;

use super::prefetch::MAX_BATCH_BYTES;
use crate::{
    digest::{Digester, FileDigest, read_pieces},
    error::Error,
    storage::{Dir, Object},
};

/// The reads of a batch may end in any order, and all be of one file. So a gap is filled only once
/// more bytes than this wait in all of a rank's files, and only in a file that has more than its part.
const MAX_WAITING: u64 = MAX_BATCH_BYTES * 3 / 2;

static FILES: Mutex<Vec<Arc<File>>> = Mutex::new(Vec::new());

/// One rank's share of the check. The loaded state is good only if the checks of all ranks pass.
pub struct LoadCheck(Vec<Arc<File>>);

struct File {
    dir: Dir,
    committed: FileDigest,
    max_waiting: u64,
    abort: Arc<dyn Fn() -> bool + Send + Sync>,
    hashed: Mutex<Hashed>,
}

#[derive(Default)]
struct Hashed {
    hash: Digester,
    /// The bytes before this position are in `hash`.
    end: u64,
    /// Bytes that were read beyond `end`, by their position and length.
    waiting: BTreeMap<(u64, u64), Vec<u8>>,
    waiting_bytes: u64,
    /// The sum of `waiting_bytes` over the files of the rank.
    all_waiting: Arc<AtomicU64>,
}

impl LoadCheck {
    /// Starts to hash what this process reads of its share of the `files`: those that it loads most
    /// of, and for rank 0 also the index. `abort` is polled between the check's reads.
    #[must_use]
    pub fn start(
        dir: &Dir,
        files: &[FileDigest],
        rank: usize,
        ranks: usize,
        abort: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        let (data, index): (Vec<_>, Vec<_>) =
            files.iter().partition(|file| file.name.ends_with(".distcp"));
        // File `i` of `n` belongs to rank `i * ranks / n`.
        let first_of = |rank: usize| (rank * data.len()).div_ceil(ranks.max(1)).min(data.len());
        let share = &data[first_of(rank)..first_of(rank + 1)];
        let (abort, all_waiting) = (Arc::new(abort), Arc::default());
        let file = |&committed: &&FileDigest| File {
            dir: dir.clone(),
            committed: committed.clone(),
            max_waiting: MAX_WAITING / share.len().max(1) as u64,
            abort: abort.clone(),
            hashed: Hashed { all_waiting: Arc::clone(&all_waiting), ..Hashed::default() }.into(),
        };
        let index = if rank == 0 { &index[..] } else { &[] };
        let share = Vec::from_iter(index.iter().chain(share).map(file).map(Arc::new));
        FILES.lock().extend(share.iter().cloned());
        Self(share)
    }

    /// Reads what the load has left out, and compares the digests.
    ///
    /// # Errors
    /// Names a file that is damaged or cannot be read. An abort is not [damage](Error::is_damage).
    pub fn finish(self) -> Result<(), Error> {
        for file in &self.0 {
            let FileDigest { name, bytes, xxh128 } = &file.committed;
            let path = file.dir.path_of(name);
            let failed = |source| Error::Io { action: "read", path: path.clone(), source };
            file.poll_abort().map_err(failed)?;
            let object = file.dir.open(name)?;
            if object.len() != *bytes {
                return Err(Error::FileSize { path, stored: *bytes, found: object.len() });
            }
            let mut hashed = file.hashed.lock();
            while hashed.end < *bytes {
                file.fill_gap(&*object, &mut hashed).map_err(failed)?;
            }
            if hashed.hash.digest() != *xxh128 {
                return Err(Error::Digest { path, stored: *xxh128 });
            }
        }
        Ok(())
    }
}

impl Drop for LoadCheck {
    fn drop(&mut self) {
        FILES.lock().retain(|file| !self.0.iter().any(|own| Arc::ptr_eq(own, file)));
    }
}

/// Opens a data file. If a [`LoadCheck`] has it, its reads are hashed.
pub(crate) fn open(dir: &Dir, name: &str) -> Result<Arc<dyn Object>, Error> {
    let (object, path) = (dir.open(name)?, dir.path_of(name));
    let is_it = |file: &&Arc<File>| file.dir.path_of(&file.committed.name) == path;
    Ok(match FILES.lock().iter().find(is_it) {
        Some(file) => Arc::new(Hashing { object, file: Arc::clone(file) }),
        None => object.into(),
    })
}

impl File {
    /// Reads and hashes the bytes up to the first waiting ones, or to the end.
    fn fill_gap(&self, object: &dyn Object, hashed: &mut Hashed) -> io::Result<()> {
        self.poll_abort()?;
        let next = hashed.waiting.keys().next().map_or(object.len(), |(at, _)| *at);
        let requests = self.dir.storage().parallelism();
        read_pieces(&self.dir, object, hashed.end..next, requests, |piece| {
            hashed.add(hashed.end, piece.into());
            self.poll_abort()
        })
    }

    fn poll_abort(&self) -> io::Result<()> {
        if (self.abort)() { Err(io::Error::other("the load was aborted")) } else { Ok(()) }
    }
}

impl Hashed {
    fn add(&mut self, at: u64, bytes: Cow<'_, [u8]>) {
        if at > self.end {
            let length = bytes.len() as u64;
            if self.waiting.insert((at, length), bytes.into_owned()).is_none() {
                self.waiting_bytes += length;
                self.all_waiting.fetch_add(length, Ordering::Relaxed);
            }
            return;
        }
        self.hash_new(at, &bytes);
        while let Some(first) = self.waiting.first_entry().filter(|it| it.key().0 <= self.end) {
            let ((at, length), bytes) = first.remove_entry();
            self.waiting_bytes -= length;
            self.all_waiting.fetch_sub(length, Ordering::Relaxed);
            self.hash_new(at, &bytes);
        }
    }

    /// Hashes the part of `bytes` that lies beyond `end`. They begin at or before it.
    fn hash_new(&mut self, at: u64, bytes: &[u8]) {
        let new = bytes.get((self.end - at) as usize..).unwrap_or_default();
        self.hash.update(new);
        self.end += new.len() as u64;
    }
}

struct Hashing {
    object: Box<dyn Object>,
    file: Arc<File>,
}

impl Object for Hashing {
    fn len(&self) -> u64 {
        self.object.len()
    }

    fn version(&self) -> Option<String> {
        self.object.version()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.object.read_at(at, into)?;
        // Copied without the lock, which the other reads of the file need.
        let must_wait = at > self.file.hashed.lock().end;
        let bytes = if must_wait { Cow::Owned(into.to_vec()) } else { Cow::Borrowed(&*into) };
        let mut hashed = self.file.hashed.lock();
        hashed.add(at, bytes);
        while hashed.waiting_bytes > self.file.max_waiting
            && hashed.all_waiting.load(Ordering::Relaxed) > MAX_WAITING
        {
            match self.file.fill_gap(&*self.object, &mut hashed) {
                // The trainer polls for an abort itself, and must not take it for a failed read.
                Err(_) if (self.file.abort)() => break,
                filled => filled?,
            }
        }
        Ok(())
    }

    fn request_cost(&self) -> u64 {
        self.object.request_cost()
    }
}

#[cfg(test)]
mod tests;
