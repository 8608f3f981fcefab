//! XXH128 of files, in the form that `xxhsum --check XXH128SUMS` checks. It finds
//! damage, at the speed of memory; a cryptographic digest would cost half as much again
//! as writing the bytes does, and would guard against nobody who can write here.

use std::ops::Range;
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use crate::error::Error;
use crate::item::piece_of;
use crate::storage::{Dir, Object, is_url};
use crate::threads::{in_order, look_up};

/// The list of digests beside DCP's own files, which PyTorch does not look at.
pub const SUMS: &str = "XXH128SUMS";

/// An XXH128 digest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest([u8; 16]);

/// The digest of bytes that come in pieces.
#[derive(Clone, Default)]
pub struct Digester(XxHash3_128);

/// A file that cannot change unnoticed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileDigest {
    /// The name within the checkpoint's directory.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// The digest of all of its bytes.
    pub xxh128: Digest,
}

impl Digest {
    /// The digest of bytes in memory.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(XxHash3_128::oneshot(bytes).to_be_bytes())
    }

    pub(crate) fn to_bytes(self) -> [u8; 16] {
        self.0
    }
}

impl Digester {
    /// Takes the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.write(bytes);
    }

    /// Of all bytes so far.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest(self.0.finish_128().to_be_bytes())
    }
}

impl FileDigest {
    /// Reads a whole file.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn of(dir: &Dir, name: &str) -> Result<Self, Error> {
        Self::of_watched(dir, name, dir.storage().parallelism(), &|_| ())
    }

    /// [`of`](Self::of) with so many requests to a bucket at once. It tells the bytes of every read.
    pub(crate) fn of_watched(
        dir: &Dir,
        name: &str,
        requests: usize,
        progress: &dyn Fn(u64),
    ) -> Result<Self, Error> {
        let object = dir.open(name)?;
        let (mut hash, bytes) = (Digester::default(), object.len());
        let read = read_pieces(dir, &*object, 0..bytes, requests, |piece| {
            hash.update(piece);
            progress(piece.len() as u64);
            Ok(())
        });
        read.map_err(|source| Error::Io { action: "read", path: dir.path_of(name), source })?;
        Ok(Self { name: name.to_owned(), bytes, xxh128: hash.digest() })
    }

    /// Reads the file again and compares.
    ///
    /// # Errors
    /// When the file is missing, shorter, longer or changed.
    pub fn check(&self, dir: &Dir) -> Result<(), Error> {
        self.check_with(dir, dir.storage().parallelism())
    }

    /// [`check`](Self::check) with so many requests to a bucket at once.
    pub(crate) fn check_with(&self, dir: &Dir, requests: usize) -> Result<(), Error> {
        self.check_size(dir)?;
        let found = Self::of_watched(dir, &self.name, requests, &|_| ())?;
        if found == *self {
            return Ok(());
        }
        Err(Error::Digest { path: dir.path_of(&self.name), stored: self.xxh128 })
    }

    /// Compares the size alone, which costs nothing.
    ///
    /// # Errors
    /// When the file is missing, shorter or longer.
    pub fn check_size(&self, dir: &Dir) -> Result<(), Error> {
        let found = dir.open(&self.name)?.len();
        if found == self.bytes {
            return Ok(());
        }
        Err(Error::FileSize { path: dir.path_of(&self.name), stored: self.bytes, found })
    }
}

/// Gives `consume` a range of a file of `dir` in order, with so many requests to a bucket at once.
pub(crate) fn read_pieces(
    dir: &Dir,
    object: &dyn Object,
    Range { start, end }: Range<u64>,
    requests: usize,
    mut consume: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let piece = piece_of(object);
    let read = |at: u64| {
        let mut buffer = vec![0; (end - at).min(piece as u64) as usize];
        object.read_at(at, &mut buffer).map(|()| buffer)
    };
    // A file system reads ahead by itself.
    let threads = if end - start > piece as u64 && is_url(&dir.path()) { requests } else { 1 };
    in_order(threads, (start..end).step_by(piece), read, |mut pieces| {
        Iterator::try_for_each(&mut pieces, |piece| consume(&piece?))
    })
}

/// [`FileDigest::check_size`] of many files at once.
pub(crate) fn check_sizes<'a>(
    dir: &Dir,
    files: impl IntoIterator<Item = &'a FileDigest>,
) -> Result<(), Error> {
    look_up(dir, files.into_iter().collect(), |file| file.check_size(dir)).map(drop)
}

/// The text of a `XXH128SUMS` file.
pub(crate) fn to_sums(files: &[FileDigest]) -> String {
    files.iter().map(|file| format!("{}  {}\n", file.xxh128, file.name)).collect()
}

/// The digests and names of a `XXH128SUMS` file; `None` for a malformed one.
pub(crate) fn from_sums(text: &str) -> Option<Vec<(Digest, &str)>> {
    let parse = |line| {
        let (sum, name) = str::split_once(line, "  ")?;
        Some((Digest::try_from(sum.to_owned()).ok()?, name))
    };
    text.lines().map(parse).collect()
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.to_string()
    }
}

/// Text that is not 32 hexadecimal digits.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a digest of 32 hexadecimal digits")]
pub struct InvalidDigest(String);

impl TryFrom<String> for Digest {
    type Error = InvalidDigest;

    fn try_from(text: String) -> Result<Self, InvalidDigest> {
        let is_whole = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match u128::from_str_radix(&text, 16) {
            Ok(digest) if is_whole => Ok(Self(digest.to_be_bytes())),
            _ => Err(InvalidDigest(text)),
        }
    }
}
