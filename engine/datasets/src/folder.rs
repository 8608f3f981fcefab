//! A local folder or a prefix in a bucket.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use dcp::storage::{Object, Storage, is_url, retry_read};

const MAX_READ_BYTES: u64 = 1 << 30;

/// Where a dataset's files are. Unlike a checkpoint folder, it may contain symlinks.
#[derive(Clone, Debug)]
pub struct Folder {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) is_remote: bool,
}

impl Folder {
    /// The folder at a path or URL. It need not exist. Fails for a URL of an unknown or
    /// unconfigured store.
    pub fn at(path: &Path) -> io::Result<Self> {
        let dir = dcp::Dir::at(path)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        Ok(Self { storage: Arc::clone(dir.storage()), is_remote: is_url(path) })
    }

    /// The storage whose root is this folder.
    #[must_use]
    pub fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    /// Whether it is in a bucket.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        self.is_remote
    }

    /// The path or URL of a file.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.storage.path(name)
    }

    /// Opens a file.
    pub fn open(&self, name: &str) -> io::Result<Box<dyn Object>> {
        if self.is_remote { self.storage.open(name) } else { open_local(&self.path(name)) }
    }

    /// Reads a whole file. Fails with `FileTooLarge` above 1 GiB.
    pub fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let object = self.open(name)?;
        if object.len() > MAX_READ_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let mut bytes = vec![0; object.len() as usize];
        object.read_at(0, &mut bytes)?;
        Ok(bytes)
    }
}

pub(crate) fn open_local(path: &Path) -> io::Result<Box<dyn Object>> {
    let file = retry_read(|| File::open(path))?;
    Ok(Box::new(LocalFile { len: file.metadata()?.len(), file }))
}

struct LocalFile {
    file: File,
    len: u64,
}

impl Object for LocalFile {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        retry_read(|| self.file.read_exact_at(into, at))
    }
}
