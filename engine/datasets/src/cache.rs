//! Local copies of shards from a bucket, shared by the workers of a node.
//!
//! A copy is named by its header's digest, and gets that name only after it has been verified.
//! Readers fall back to the bucket, so copies may be deleted at any time.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    path::PathBuf,
    thread,
    time::Duration,
};

use crate::{Corpus, TokenFile, tokens::Shard};

const ATTEMPTS: u32 = 12;
const PARTIAL_FILE: &str = ".partial";

/// A folder of bounded size.
#[derive(Clone, Debug)]
pub struct Cache {
    folder: PathBuf,
    max_bytes: u64,
}

impl Cache {
    /// A cache in `folder`, which is created when it is needed.
    #[must_use]
    pub fn new(folder: PathBuf, max_bytes: u64) -> Self {
        Self { folder, max_bytes }
    }

    /// Downloads the remote splits that fit, smallest first, on a background thread. Reads use
    /// each shard as soon as it is there. Failures are only logged.
    pub fn fill_in_background(self, corpus: Corpus) {
        if self.select(&corpus).is_empty() {
            return;
        }
        let spawned = thread::Builder::new().name("data-cache".into()).spawn(move || {
            for attempt in 0..ATTEMPTS {
                let Err(error) = self.fill(&self.select(&corpus)) else { return };
                tracing::warn!(%error, folder = %self.folder.display(), "cannot cache the dataset");
                let pause = job_types::backoff(Duration::from_secs(1), Duration::MAX, attempt);
                thread::sleep(pause);
            }
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start caching the dataset");
        }
    }

    /// Chooses the splits to cache, and points their reads at the cache.
    fn select<'a>(&self, corpus: &'a Corpus) -> Vec<&'a TokenFile> {
        let mut files: Vec<_> = corpus.files().filter(|file| file.is_remote()).collect();
        files.sort_by_cached_key(|file| file.bytes());
        let mut total = 0u64;
        files.retain(|file| {
            total = total.saturating_add(file.bytes());
            total <= self.max_bytes
        });
        for file in &files {
            file.cache.get_or_init(|| self.folder.clone());
        }
        files
    }

    fn fill(&self, files: &[&TokenFile]) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        let lock = File::create(self.folder.join(".lock"))?;
        lock.lock()?;
        self.evict(files)?;
        for file in files {
            for shard in &file.shards {
                if !shard.path_in(&self.folder).exists() {
                    self.download(file, shard)
                        .inspect_err(|_| _ = fs::remove_file(self.folder.join(PARTIAL_FILE)))?;
                }
            }
        }
        Ok(())
    }

    /// Deletes the oldest other shards until `files` fit.
    fn evict(&self, files: &[&TokenFile]) -> io::Result<()> {
        let shards = files.iter().flat_map(|file| &file.shards);
        let wanted: BTreeSet<_> = shards.map(|shard| shard.path_in(&self.folder)).collect();
        let mut others = BTreeSet::new();
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|it| it == "cached") && !wanted.contains(&path) {
                let metadata = path.metadata()?;
                others.insert((metadata.modified()?, metadata.len(), path));
            }
        }
        let mut total: u64 = files.iter().map(|file| file.bytes()).sum();
        for (_, bytes, path) in others.into_iter().rev() {
            total += bytes;
            if total > self.max_bytes {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    fn download(&self, file: &TokenFile, shard: &Shard) -> io::Result<()> {
        let partial = self.folder.join(PARTIAL_FILE);
        let mut copy = File::create(&partial)?;
        copy.write_all(&shard.header.encode())?;
        file.copy_verified(shard, &mut copy).map_err(io::Error::other)?;
        copy.sync_all()?;
        fs::rename(partial, shard.path_in(&self.folder))
    }
}

#[cfg(test)]
mod tests {
    use job_types::tokens::Width;

    use super::*;
    use crate::tokens::tests::write;

    #[test]
    fn the_cache_holds_verified_splits_that_fit_and_stays_within_its_limit() {
        let root = tempfile::tempdir().expect("a folder");
        let cache = Cache::new(root.path().join("cache"), 1000);
        // A local folder stands in for the bucket. Returns whether reads survive its loss.
        let caches = |token: u8, count: usize, damage: bool| {
            let path = root.path().join("train.tok");
            write(&path, Width::One, 256, &vec![token.into(); count]);
            let mut bytes = fs::read(&path).expect("written");
            bytes[70] ^= u8::from(damage);
            fs::write(&path, bytes).expect("writable");
            let mut file = TokenFile::open(&path).expect("a token file");
            file.folder.is_remote = true;
            let corpus = Corpus { train: file.into(), validation: None };
            assert_eq!(cache.fill(&cache.select(&corpus)).is_err(), damage);
            fs::write(&path, "").expect("writable");
            corpus.train.files()[0].read_bytes(0, 2).is_ok_and(|bytes| bytes == [token; 2])
        };
        let used = || -> u64 {
            let entries = fs::read_dir(&cache.folder).expect("the cache").flatten();
            entries.map(|entry| entry.metadata().expect("a file").len()).sum()
        };
        assert_eq!((caches(1, 336, false), used()), (true, 400));
        assert_eq!((caches(2, 336, true), used()), (false, 400));
        assert_eq!((caches(3, 336, false), used()), (true, 800));
        assert_eq!((caches(4, 937, false), used()), (false, 800));
        assert_eq!((caches(5, 436, false), used()), (true, 900));
    }
}
