//! Where checkpoints lie: a directory, or a prefix of an object store.
//!
//! [`Storage`] is what the reader, the writer and the checkpoint folder need of
//! it, no more; [`Local`] has it from the operating system, and [`Remote`]
//! from S3, GCS or Azure. A [`Dir`] is a folder in a storage,
//! and adds to every error what was tried on which file.
//!
//! Durability is explicit, so that a storage that drops what was not synced
//! finds the writer that forgot to (CKPT-1): bytes are durable when
//! [`Upload::finish`], [`Storage::claim`] or [`Storage::replace`] returns, and
//! *names* when [`Storage::sync`] of their folder does. An object store has no
//! names without bytes: there `sync` has nothing to do.
//!
//! Object stores cannot rename either. A checkpoint then stays under the name
//! of its stage: the ledger's commit record names the stage (LG-2), so that the
//! record alone makes the checkpoint exist, without a copy and without a moment
//! in between. [`Storage::renames`] tells the two kinds apart.
//!
//! ```
//! use dcp::Dir;
//! # let scratch = tempfile::tempdir()?;
//!
//! let dir = Dir::at(scratch.path())?;
//! assert!(dir.claim("it", b"mine")? && !dir.claim("it", b"yours")?);
//! assert_eq!(dir.read("it", 1 << 10)?, b"mine");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod beneath;
mod local;
mod metered;
mod remote;
pub mod stall;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::Error;

use appender::hide_passwords;
pub use local::Local;
pub use metered::{Metered, Traffic};
pub use remote::{Remote, outlast_outages, report_waits, take_outage};
use stall::Reading;

static TRANSFERRED: AtomicU64 = AtomicU64::new(0);
static WRITTEN: AtomicU64 = AtomicU64::new(0);

/// Bytes that this process has read from and written to folders and buckets. A watchdog can tell
/// a slow load or save from a hung one by it. A retried request counts as one byte, and so does each
/// sign that a slow request moves.
#[must_use]
pub fn bytes_transferred() -> u64 {
    TRANSFERRED.load(Ordering::Relaxed)
}

/// Whether a file system fails like this while its server fails over.
#[must_use]
pub fn is_transient(error: &io::Error) -> bool {
    use rustix::io::Errno;
    const TRANSIENT: [Errno; 7] = [
        Errno::IO,
        Errno::STALE,
        Errno::AGAIN,
        Errno::TIMEDOUT,
        Errno::NOTCONN,
        Errno::HOSTDOWN,
        Errno::SHUTDOWN,
    ];
    Errno::from_io_error(error).is_some_and(|errno| TRANSIENT.contains(&errno))
}

/// Retries a read for about 30 s while its error [`is_transient`].
///
/// # Errors
/// The last error, or the first one of another kind.
pub fn retry_read<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for attempt in 0..35 {
        match read() {
            Err(error) if is_transient(&error) => {
                tracing::warn!(%error, attempt, "retrying a read");
                std::thread::sleep(std::time::Duration::from_millis(1_000.min(20 << attempt)));
            }
            result => return result,
        }
    }
    read()
}

fn count_transfer(bytes: usize) {
    TRANSFERRED.fetch_add(bytes as u64, Ordering::Relaxed);
}

/// Unlike [`bytes_transferred`], it counts neither reads nor retried requests.
#[must_use]
pub fn write_count() -> u64 {
    WRITTEN.load(Ordering::Relaxed)
}

fn count_write(bytes: usize) {
    count_transfer(bytes);
    WRITTEN.fetch_add(bytes as u64, Ordering::Relaxed);
}

/// A tree of files. Keys are relative, with `/` between their parts and
/// without `.` and `..`; the empty key is the root. All methods block.
pub trait Storage: fmt::Debug + Send + Sync {
    /// The path or URL of a key, for messages.
    fn path(&self, key: &str) -> PathBuf;

    /// Opens a file for reading at any position.
    ///
    /// # Errors
    /// `NotFound`; `InvalidData` when the key leads out of the root by a link.
    fn open(&self, key: &str) -> io::Result<Box<dyn Object>>;

    /// Reads a small file of at most `limit` bytes with one request, where that is cheaper than
    /// opening it. `None` asks the caller to open it.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    fn read_small(&self, _key: &str, _limit: u64) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    /// Fills `into` from a file that is not open, and returns the file's length. In a bucket,
    /// that is one request.
    fn read_range(&self, key: &str, at: u64, into: &mut [u8]) -> io::Result<u64> {
        let object = self.open(key)?;
        object.read_at(at, into).map(|()| object.len())
    }

    /// Requests that are worth making at the same time.
    fn parallelism(&self) -> usize {
        crate::threads::cores()
    }

    /// The names of the files and folders directly in a folder, sorted; none
    /// for a folder that does not exist.
    ///
    /// # Errors
    /// When the storage refuses.
    fn list(&self, folder: &str) -> io::Result<Vec<String>>;

    /// Whether a file or a folder that is not empty has this key.
    ///
    /// # Errors
    /// When the storage refuses.
    fn exists(&self, key: &str) -> io::Result<bool>;

    /// [`exists`](Self::exists) for a key that is never a folder, which saves a bucket a listing.
    ///
    /// # Errors
    /// When the storage refuses.
    fn file_exists(&self, key: &str) -> io::Result<bool> {
        self.exists(key)
    }

    /// Creates a folder and those above it; fine when it exists.
    ///
    /// # Errors
    /// When the storage refuses.
    fn make_folder(&self, folder: &str) -> io::Result<()>;

    /// Starts a new file, of which others may see parts, or nothing, until it
    /// is finished.
    ///
    /// # Errors
    /// `AlreadyExists` when there is a file of this key.
    fn create(&self, key: &str) -> io::Result<Box<dyn Upload>>;

    /// Creates a file of these bytes, whole or not at all; of many that try,
    /// one succeeds (LG-1). After another error than `AlreadyExists`, the file
    /// may exist or not.
    ///
    /// # Errors
    /// `AlreadyExists` when there is a file of this key.
    fn claim(&self, key: &str, bytes: &[u8]) -> io::Result<()>;

    /// Creates or replaces a file of these bytes: at any moment it is the old
    /// one or the new one.
    ///
    /// # Errors
    /// When the storage refuses.
    fn replace(&self, key: &str, bytes: &[u8]) -> io::Result<()>;

    /// Makes the names in a folder durable.
    ///
    /// # Errors
    /// When the storage refuses.
    fn sync(&self, folder: &str) -> io::Result<()>;

    /// Whether [`rename`](Self::rename) is possible.
    fn renames(&self) -> bool;

    /// Renames a folder to a name that must be free, in one step.
    ///
    /// # Errors
    /// `NotFound`; `AlreadyExists`, `DirectoryNotEmpty` or `NotADirectory` when
    /// the name is taken; `Unsupported` where names cannot change.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file, or a folder with all that is in it; fine when it is gone
    /// already. A folder's `.metadata` goes first: what is left of a folder
    /// when this is interrupted is no checkpoint.
    ///
    /// # Errors
    /// When the storage refuses.
    fn remove(&self, key: &str) -> io::Result<()>;

    /// [`remove`](Self::remove) for a key that is never a folder, which saves a bucket a listing.
    ///
    /// # Errors
    /// When the storage refuses.
    fn remove_file(&self, key: &str) -> io::Result<()> {
        self.remove(key)
    }
}

/// A file open for reading; threads may share it.
#[allow(clippy::len_without_is_empty, reason = "a file, not a collection")]
pub trait Object: Send + Sync {
    /// Its length when it was opened.
    fn len(&self) -> u64;

    /// Its ETag, if the storage has one.
    fn version(&self) -> Option<String> {
        None
    }

    /// Fills `into` from position `at`.
    ///
    /// # Errors
    /// `UnexpectedEof` when that reaches beyond the end.
    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()>;

    /// Bytes that are read in the time that one more request takes: shorter
    /// gaps are read, and much longer pieces at once.
    fn request_cost(&self) -> u64 {
        512
    }
}

/// A file that is being written, front to back. Dropped unfinished, it may
/// leave an incomplete file behind, never one that [`Storage::claim`] made.
pub trait Upload: Send {
    /// Appends bytes. They need not be durable yet.
    ///
    /// # Errors
    /// When the storage refuses; the file is then incomplete.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Allows so many requests at once, each with a buffer, for a file that is written alone.
    fn set_parallelism(&mut self, _requests: usize) {}

    /// Returns when all bytes are durable.
    ///
    /// # Errors
    /// When the storage refuses; the file may then be incomplete.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// A folder in a storage.
#[derive(Clone, Debug)]
pub struct Dir {
    storage: Arc<dyn Storage>,
    key: String,
}

impl Dir {
    /// The folder of a path, or of a URL such as `s3://bucket/prefix`. It need not exist.
    ///
    /// In a bucket, `FOLDER/step-N` stands for the checkpoint that the folder's ledger has
    /// committed for that step, unless there are objects under that very name.
    ///
    /// # Errors
    /// For a URL that is not one of a known store, or whose store is not
    /// configured in the environment.
    pub fn at(path: &Path) -> Result<Self, Error> {
        let Some(url) = url_in(path) else { return Ok(Self::new(Arc::new(Local::new(path)), "")) };
        let dir = of_url(url)?;
        if let Some((folder, step)) = url.trim_end_matches('/').rsplit_once("/step-")
            && let Ok(step) = step.parse()
            && is_url(Path::new(folder))
            && dir.list()?.is_empty()
        {
            return Ok(crate::Folder::look(of_url(folder)?).locate(step)?.unwrap_or(dir));
        }
        Ok(dir)
    }

    /// The folder that a path or URL lies in, and its name there; `None` when it
    /// ends in no name.
    ///
    /// # Errors
    /// As [`at`](Self::at).
    pub(crate) fn above(path: &Path) -> Result<Option<(Self, &str)>, Error> {
        let (Some(above), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
        // Above a bucket there is nothing.
        let Some(name) =
            name.to_str().filter(|_| url_in(path).is_some() == url_in(above).is_some())
        else {
            return Ok(None);
        };
        let above = if above.as_os_str().is_empty() { Path::new(".") } else { above };
        Ok(Some((Self::at(above)?, name)))
    }

    /// The folder of a path or URL, known together with the one above it, whose
    /// names include its own.
    ///
    /// # Errors
    /// As [`at`](Self::at).
    pub(crate) fn beside(path: &Path) -> Result<Self, Error> {
        match if url_in(path).is_none() { Self::above(path)? } else { None } {
            Some((above, name)) => Ok(above.join(name)),
            None => Self::at(path),
        }
    }

    /// The folder of a key.
    #[must_use]
    pub fn new(storage: Arc<dyn Storage>, key: &str) -> Self {
        Self { storage, key: key.to_owned() }
    }

    /// The storage.
    #[must_use]
    pub fn storage(&self) -> &Arc<dyn Storage> {
        &self.storage
    }

    /// The path or URL of the folder, which [`Dir::at`] takes again.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.storage.path(&self.key)
    }

    /// The path or URL of a name in the folder.
    #[must_use]
    pub fn path_of(&self, name: &str) -> PathBuf {
        self.storage.path(&self.key_of(name))
    }

    /// A folder in this one.
    #[must_use]
    pub fn join(&self, name: &str) -> Self {
        Self { storage: Arc::clone(&self.storage), key: self.key_of(name) }
    }

    /// The folder that this one lies in; `None` for the root of the storage.
    #[must_use]
    pub fn parent(&self) -> Option<Self> {
        let (above, _) = self.key.rsplit_once('/').unwrap_or(("", &self.key));
        (!self.key.is_empty()).then(|| Self::new(Arc::clone(&self.storage), above))
    }

    /// See [`Storage::open`].
    ///
    /// # Errors
    /// [`Error::Io`], as of all methods below.
    pub fn open(&self, name: &str) -> Result<Box<dyn Object>, Error> {
        let _reading = Reading::begin();
        self.told("open", name, self.storage.open(&self.key_of(name)))
    }

    /// Reads a whole file of at most `limit` bytes.
    ///
    /// # Errors
    /// [`Error::TooLarge`] for a larger file.
    pub fn read(&self, name: &str, limit: u64) -> Result<Vec<u8>, Error> {
        let _reading = Reading::begin();
        let small = self.storage.read_small(&self.key_of(name), limit);
        if let Some(bytes) = self.told("open", name, small)? {
            return Ok(bytes);
        }
        let object = self.open(name)?;
        let bytes = object.len();
        if bytes > limit {
            return Err(Error::TooLarge { path: self.path_of(name), bytes, limit });
        }
        let mut into = vec![0; bytes as usize];
        self.told("read", name, object.read_at(0, &mut into))?;
        Ok(into)
    }

    /// See [`Storage::list`].
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn list(&self) -> Result<Vec<String>, Error> {
        let _reading = Reading::begin();
        self.told("list", "", self.storage.list(&self.key))
    }

    /// See [`Storage::exists`].
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn exists(&self, name: &str) -> Result<bool, Error> {
        let _reading = Reading::begin();
        self.told("find", name, self.storage.exists(&self.key_of(name)))
    }

    /// See [`Storage::file_exists`].
    pub(crate) fn file_exists(&self, name: &str) -> Result<bool, Error> {
        let _reading = Reading::begin();
        self.told("find", name, self.storage.file_exists(&self.key_of(name)))
    }

    /// See [`Storage::make_folder`].
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn make(&self) -> Result<(), Error> {
        self.told("create directory", "", self.storage.make_folder(&self.key))
    }

    /// See [`Storage::create`].
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn create(&self, name: &str) -> Result<Box<dyn Upload>, Error> {
        self.told("create", name, self.storage.create(&self.key_of(name)))
    }

    /// See [`Storage::claim`]; false when someone else has.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn claim(&self, name: &str, bytes: &[u8]) -> Result<bool, Error> {
        match self.storage.claim(&self.key_of(name), bytes) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            claimed => self.told("create", name, claimed).map(|()| true),
        }
    }

    /// See [`Storage::replace`].
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        self.told("write", name, self.storage.replace(&self.key_of(name), bytes))
    }

    /// See [`Storage::sync`].
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn sync(&self) -> Result<(), Error> {
        self.told("sync directory", "", self.storage.sync(&self.key))
    }

    /// See [`Storage::rename`]: of two names in this folder. The caller tells
    /// the kinds of refusal apart.
    ///
    /// # Errors
    /// As the storage's.
    pub fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.storage.rename(&self.key_of(from), &self.key_of(to))
    }

    /// See [`Storage::remove`].
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn remove(&self, name: &str) -> Result<(), Error> {
        self.told("remove", name, self.storage.remove(&self.key_of(name)))
    }

    /// See [`Storage::remove_file`].
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn remove_file(&self, name: &str) -> Result<(), Error> {
        self.told("remove", name, self.storage.remove_file(&self.key_of(name)))
    }

    fn key_of(&self, name: &str) -> String {
        match (self.key.as_str(), name) {
            ("", name) => name.to_owned(),
            (key, "") => key.to_owned(),
            (key, name) => format!("{key}/{name}"),
        }
    }

    /// Adds what was tried, and on what, to an I/O error.
    fn told<T>(&self, action: &'static str, name: &str, done: io::Result<T>) -> Result<T, Error> {
        done.map_err(|source| Error::Io { action, path: self.path_of(name), source })
    }
}

fn url_in(path: &Path) -> Option<&str> {
    path.to_str().filter(|text| text.contains("://"))
}

/// Whether [`Dir::at`] takes it for a URL.
#[must_use]
pub fn is_url(path: &Path) -> bool {
    url_in(path).is_some()
}

fn of_url(url: &str) -> Result<Dir, Error> {
    let storage = Remote::from_environment(url);
    let failed = |source| Error::Io { action: "open", path: hide_passwords(url).into(), source };
    Ok(Dir::new(Arc::new(storage.map_err(failed)?), ""))
}

#[cfg(test)]
mod retry_tests {
    use rustix::io::Errno;

    #[test]
    fn only_transient_read_errors_are_retried() {
        let mut results =
            [Err(Errno::IO), Err(Errno::STALE), Ok(7), Err(Errno::ISDIR), Ok(8)].into_iter();
        let mut read = || super::retry_read(|| Ok(results.next().unwrap()?)).ok();
        assert_eq!([read(), read(), read()], [Some(7), None, Some(8)]);
    }
}
