//! The hidden folder in which one process at a time builds a dataset.
//!
//! A dataset exists once its `train.tok` or manifest does. So that file is removed first and
//! published last.

use std::{
    fs::{self, File, TryLockError},
    io::{self, BufRead, BufReader, ErrorKind},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use datasets::{
    Folder, Split,
    manifest::{MANIFEST_FILE, Manifest},
};
use job_types::tokens::{DATASET_FILE, Dataset, TOKENIZER_FILE};
use settings::Config;
use sha2::{Digest, Sha256};
use startup::dataset::cache_folder;

use super::{Error, journal::JOURNAL_FILE, note};

const LOCK_FILE: &str = "lock";

/// A locked work folder for the dataset `out`. Dropping removes it, unless it has a journal.
pub(super) struct Staging {
    path: PathBuf,
    out: Folder,
    created_out: bool,
    /// `None` on a file system without locks.
    lock: Option<File>,
}

impl Staging {
    /// Waits until no other process is preparing `out`.
    pub(super) fn lock(out: &Path) -> Result<Self, Error> {
        let failed = |error| Error::Folder { path: out.to_owned(), error };
        let folder = Folder::at(out).map_err(failed)?;
        let created_out = !folder.is_remote() && !out.exists();
        let mut path = out.join(".preparing");
        if folder.is_remote() {
            // Check the credentials now, instead of after hours of work.
            folder.storage().list("").map_err(failed)?;
            let name = hex::encode(&Sha256::digest(out.as_os_str().as_encoded_bytes())[..16]);
            path = cache_folder(&Config::default()).join("uploads").join(name);
        }
        let lock = acquire(&path, out).map_err(failed)?;
        Ok(Self { path, out: folder, created_out, lock })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    pub(super) fn remove_old_dataset(&self) -> Result<(), Error> {
        let storage = self.out.storage();
        let remove = || {
            let names = storage.list("")?;
            let entries = [MANIFEST_FILE].into_iter().chain(Split::ALL.map(Split::file));
            let entries = entries.filter(|entry| names.iter().any(|name| name == entry));
            let shards = names.iter().map(String::as_str).filter(|name| {
                let index = name.trim_matches(|c: char| !c.is_ascii_digit()).parse();
                index.is_ok_and(|index| Split::ALL.iter().any(|it| it.shard_file(index) == *name))
            });
            entries.chain(shards).try_for_each(|name| storage.remove(name))?;
            storage.sync("")
        };
        remove().map_err(Error::write(&self.out.path("")))
    }

    /// Moves the dataset to its destination. It can be repeated after an interruption.
    pub(super) fn publish(
        self,
        manifest: &Manifest,
        dataset: &Dataset,
        tokenizer: Option<&[u8]>,
    ) -> Result<(), Error> {
        let storage = self.out.storage();
        let is_sharded = Split::ALL.iter().any(|split| manifest.shards(*split).len() > 1);
        let publish = || {
            if let Some(json) = tokenizer {
                storage.replace(TOKENIZER_FILE, json)?;
            }
            let json = serde_json::to_string_pretty(dataset)? + "\n";
            storage.replace(DATASET_FILE, json.as_bytes())?;
            for split in [Split::Validation, Split::Train] {
                for name in (0..manifest.shards(split).len()).map(|index| split.shard_file(index)) {
                    self.move_out(&name, if is_sharded { &name } else { split.file() })?;
                }
                storage.sync("")?;
            }
            if is_sharded {
                let json = serde_json::to_string(manifest)? + "\n";
                storage.replace(MANIFEST_FILE, json.as_bytes())?;
                storage.sync("")?;
            }
            fs::remove_file(self.path.join(JOURNAL_FILE))
        };
        publish().map_err(Error::write(&self.out.path("")))
    }

    fn move_out(&self, from: &str, to: &str) -> io::Result<()> {
        if self.out.storage().exists(to)? {
            return Ok(());
        }
        if !self.out.is_remote() {
            return fs::rename(self.path.join(from), self.out.path(to));
        }
        note(&format!("uploading {}", self.out.path(to).display()));
        let mut file = BufReader::with_capacity(1 << 20, File::open(self.path.join(from))?);
        let mut upload = self.out.storage().create(to)?;
        while !file.fill_buf()?.is_empty() {
            upload.write(file.buffer())?;
            file.consume(file.buffer().len());
        }
        upload.finish()
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.path.join(JOURNAL_FILE).exists() {
            note(&format!("the same command resumes from the work in {}", self.path.display()));
            return;
        }
        // Remove the lock file last: another process may take over as soon as it is gone.
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_name() != LOCK_FILE) {
            let _ = fs::remove_file(entry.path());
        }
        let _ = fs::remove_file(self.path.join(LOCK_FILE));
        // NFS keeps a deleted file while it is open.
        self.lock = None;
        let _ = fs::remove_dir(&self.path);
        if self.created_out {
            let _ = fs::remove_dir(self.out.path(""));
        }
    }
}

/// Locks the folder. Each holder deletes it when it is done, so a waiter has to start again.
fn acquire(folder: &Path, out: &Path) -> io::Result<Option<File>> {
    /// Far more than the processes that can finish while one waits.
    const ATTEMPTS: u32 = 100_000;
    let (path, mut has_waited) = (folder.join(LOCK_FILE), false);
    let mut attempt = || {
        fs::create_dir_all(folder)?;
        let file = File::create(&path)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                if !std::mem::replace(&mut has_waited, true) {
                    note(&format!("waiting for another process that prepares {}", out.display()));
                }
                file.lock()?;
            }
            Err(TryLockError::Error(error)) if is_gone(&error) => return Err(error),
            Err(TryLockError::Error(_)) => return Ok(None),
        }
        // The previous holder may have deleted the file while this process waited for its lock.
        let is_current = file.metadata()?.ino() == path.metadata()?.ino();
        if is_current { Ok(Some(file)) } else { Err(ErrorKind::NotFound.into()) }
    };
    let mut results = (0..ATTEMPTS).map(|_| attempt());
    let outcome = results.find(|result| !result.as_ref().is_err_and(is_gone));
    outcome.unwrap_or(Err(ErrorKind::NotFound.into()))
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle)
}
