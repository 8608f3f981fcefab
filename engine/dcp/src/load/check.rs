//! Compares a checkpoint's files with their committed digests while a load reads them (LOAD-1).
//!
//! The CRC-32 of a shard lies beside it, so it cannot reveal a sound file of another save. Only the
//! digest of the whole file can. Each file is hashed by one rank, from the bytes that its load reads
//! anyway, and the rest of the file is read for the digest alone. Trainers open checkpoints
//! themselves, so the files to hash are registered process-wide.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::prefetch::MAX_BATCH_BYTES;
use crate::digest::{Digester, FileDigest, read_pieces};
use crate::error::Error;
use crate::storage::{Dir, Object};

/// The most bytes that wait for earlier ones. The reads of a batch may end in any order.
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
}

impl LoadCheck {
    /// Starts to hash what this process reads of its share of `files`. On the mesh that saved them,
    /// that is the file that `rank` wrote. `abort` is polled between the check's own reads.
    #[must_use]
    pub fn start(
        dir: &Dir,
        files: &[FileDigest],
        rank: usize,
        ranks: usize,
        abort: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        let (share, abort) = (files.iter().skip(rank).step_by(ranks.max(1)), Arc::new(abort));
        let data_files = share.clone().filter(|file| file.name != crate::index::METADATA).count();
        let file = |committed: &FileDigest| File {
            dir: dir.clone(),
            committed: committed.clone(),
            max_waiting: MAX_WAITING / data_files.max(1) as u64,
            abort: abort.clone(),
            hashed: Mutex::default(),
        };
        let share = Vec::from_iter(share.map(file).map(Arc::new));
        lock(&FILES).extend(share.iter().cloned());
        Self(share)
    }

    /// Reads what the load has left out, and compares the digests.
    ///
    /// # Errors
    /// Names a file that is damaged or cannot be read. An abort is not [damage](Error::is_damage).
    pub fn finish(self) -> Result<(), Error> {
        for file in &self.0 {
            let FileDigest { name, bytes, xxh128 } = &file.committed;
            let (object, path) = (file.dir.open(name)?, file.dir.path_of(name));
            if object.len() != *bytes {
                return Err(Error::FileSize { path, stored: *bytes, found: object.len() });
            }
            let mut hashed = lock(&file.hashed);
            while hashed.end < *bytes {
                let failed = |source| Error::Io { action: "read", path: path.clone(), source };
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
        lock(&FILES).retain(|file| !self.0.iter().any(|own| Arc::ptr_eq(own, file)));
    }
}

/// Opens a data file. If a [`LoadCheck`] has it, its reads are hashed.
pub(crate) fn open(dir: &Dir, name: &str) -> Result<Arc<dyn Object>, Error> {
    let (object, path) = (dir.open(name)?, dir.path_of(name));
    let is_it = |file: &&Arc<File>| file.dir.path_of(&file.committed.name) == path;
    Ok(match lock(&FILES).iter().find(is_it) {
        Some(file) => Arc::new(Hashing { object, file: Arc::clone(file) }),
        None => object.into(),
    })
}

impl File {
    /// Reads and hashes the bytes up to the first waiting ones, or to the end.
    fn fill_gap(&self, object: &dyn Object, hashed: &mut Hashed) -> io::Result<()> {
        let next = hashed.waiting.keys().next().map_or(object.len(), |(at, _)| *at);
        let requests = self.dir.storage().parallelism();
        read_pieces(&self.dir, object, hashed.end..next, requests, |piece| {
            hashed.add(hashed.end, piece);
            if (self.abort)() { Err(io::Error::other("the load was aborted")) } else { Ok(()) }
        })
    }
}

impl Hashed {
    fn add(&mut self, at: u64, bytes: &[u8]) {
        if at > self.end {
            let length = bytes.len() as u64;
            if self.waiting.insert((at, length), bytes.to_vec()).is_none() {
                self.waiting_bytes += length;
            }
            return;
        }
        self.hash_new(at, bytes);
        while let Some(first) = self.waiting.first_entry().filter(|it| it.key().0 <= self.end) {
            let ((at, length), bytes) = first.remove_entry();
            self.waiting_bytes -= length;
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
        let mut hashed = lock(&self.file.hashed);
        hashed.add(at, into);
        while hashed.waiting_bytes > self.file.max_waiting {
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
