//! A local folder that is read as a bucket would be, and counts the requests. For benchmarks.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

use super::{
    Dir, Local, Object, Storage, Upload,
    remote::{REQUEST_COST, REQUESTS},
};

/// What was read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Listings, opened files and reads.
    pub requests: u64,
    /// Bytes of the reads.
    pub bytes: u64,
}

/// A storage that counts reads. Written zeros become holes, so files may be larger than the disk.
#[derive(Clone, Debug)]
pub struct Metered {
    local: Local,
    traffic: Arc<Mutex<Traffic>>,
}

impl Metered {
    /// The files below `root`.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        Self { local: Local::new(root), traffic: Arc::default() }
    }

    /// The root.
    #[must_use]
    pub fn dir(&self) -> Dir {
        Dir::new(Arc::new(self.clone()), "")
    }

    /// The traffic since the previous call.
    #[must_use]
    pub fn take(&self) -> Traffic {
        std::mem::take(&mut self.traffic.lock())
    }

    fn count_request(&self, bytes: usize) {
        let mut traffic = self.traffic.lock();
        traffic.requests += 1;
        traffic.bytes += bytes as u64;
    }
}

impl Storage for Metered {
    fn path(&self, key: &str) -> PathBuf {
        format!("metered://{}", self.local.path(key).display()).into()
    }

    fn parallelism(&self) -> usize {
        REQUESTS
    }

    fn open(&self, key: &str) -> io::Result<Box<dyn Object>> {
        self.count_request(/* bytes */ 0);
        Ok(Box::new(Opened(self.local.open(key)?, self.clone())))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.count_request(/* bytes */ 0);
        self.local.list(folder)
    }

    fn exists(&self, key: &str) -> io::Result<bool> {
        self.count_request(/* bytes */ 0);
        self.local.exists(key)
    }

    fn make_folder(&self, folder: &str) -> io::Result<()> {
        self.local.make_folder(folder)
    }

    fn create(&self, key: &str) -> io::Result<Box<dyn Upload>> {
        super::beneath::check_key(key)?;
        Ok(Box::new(Sparse { file: File::create_new(self.local.path(key))?, len: 0 }))
    }

    fn claim(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        self.local.claim(key, bytes)
    }

    fn replace(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        self.local.replace(key, bytes)
    }

    fn sync(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn renames(&self) -> bool {
        false
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn remove(&self, key: &str) -> io::Result<()> {
        self.local.remove(key)
    }
}

struct Opened(Box<dyn Object>, Metered);

impl Object for Opened {
    fn len(&self) -> u64 {
        self.0.len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.1.count_request(into.len());
        self.0.read_at(at, into)
    }

    fn request_cost(&self) -> u64 {
        REQUEST_COST
    }
}

struct Sparse {
    file: File,
    len: u64,
}

impl Upload for Sparse {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let is_zero = bytes.split_first().is_none_or(|(first, rest)| {
            // A slice that equals itself shifted by one has only one value.
            *first == 0 && *rest == bytes[..rest.len()]
        });
        if !is_zero {
            self.file.write_all_at(bytes, self.len)?;
        }
        self.len += bytes.len() as u64;
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        self.file.set_len(self.len)
    }
}
