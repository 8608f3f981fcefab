//! Reads a token file (see [`job_types::tokens`]), or the shards of a split as one file.
//!
//! Tokens are read by position, one system call per sample, not through a memory
//! map: a file that shrinks or a disk that fails under a map kills the process
//! with SIGBUS, here it is an error that names the file. The page cache serves
//! both alike.

use std::{
    fmt,
    io::{self, ErrorKind, Write},
    panic::{RefUnwindSafe, UnwindSafe},
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use dcp::storage::Object;
use job_types::tokens::{HEADER_BYTES, Header, HeaderError, Width};
use sha2::{Digest, Sha256};

use crate::{
    Folder, Split, examples,
    folder::open_local,
    manifest::{MANIFEST_FILE, Manifest},
};

/// Bytes per read of a whole shard.
const CHUNK_BYTES: u64 = 8 << 20;
/// Above this shard count, most samples come from a shard that the process has not opened yet.
const MANY_SHARDS: usize = 1024;
/// In a bucket, one in this many reads of unopened shards checks the header, for two more requests.
const HEADER_INTERVAL: u64 = 32;

/// Why tokens cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file does not open or read.
    #[error("cannot read the dataset {path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// The file is not a sound token file.
    #[error("{path}: {source}")]
    Header {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: HeaderError,
    },
    /// A token that the vocabulary does not have.
    #[error(
        "{path}: token {token} at position {position} is not below the vocabulary size \
         {vocab_size}: the file is damaged, prepare the data again"
    )]
    Token {
        /// The file.
        path: PathBuf,
        /// The token.
        token: i64,
        /// Its position in the file, in tokens.
        position: u64,
        /// What it should be below.
        vocab_size: u64,
    },
    /// The payload has another digest than the header says.
    #[error(
        "{path}: the tokens have SHA-256 {actual}, the header says {expected}: the file is \
         damaged, prepare the data again"
    )]
    Digest {
        /// The file.
        path: PathBuf,
        /// In the header, in hex.
        expected: String,
        /// Of the payload, in hex.
        actual: String,
    },
}

impl Error {
    /// Whether the file does not exist.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == ErrorKind::NotFound)
    }

    /// Whether a later attempt may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        use ErrorKind::{InvalidData, InvalidInput, NotFound, PermissionDenied, UnexpectedEof};
        let permanent = [InvalidData, InvalidInput, NotFound, PermissionDenied, UnexpectedEof];
        matches!(self, Self::Io { source, .. } if !permanent.contains(&source.kind()))
    }
}

/// An open token file or sharded split. Each file's header and length are checked before its
/// tokens are read. Of over 1,024 shards in a bucket, the headers are only spot-checked.
pub struct TokenFile {
    path: PathBuf,
    header: Header,
    seq_len: Option<u32>,
    pub(crate) folder: Folder,
    pub(crate) shards: Vec<Shard>,
    /// The folder of a [`crate::Cache`] that may have the shards.
    pub(crate) cache: OnceLock<PathBuf>,
    reads_of_new_shards: AtomicU64,
}

// Reads change it only through a counter and `OnceLock`s, which a panic leaves unset.
impl UnwindSafe for TokenFile {}
impl RefUnwindSafe for TokenFile {}

pub(crate) struct Shard {
    name: String,
    pub(crate) header: Header,
    /// The position of its first token in the split.
    start: u64,
    /// Unset for the local shards of a manifest: there may be more than a process can keep open.
    object: OnceLock<Arc<dyn Object>>,
}

impl Shard {
    pub(crate) fn path_in(&self, cache: &Path) -> PathBuf {
        cache.join(hex::encode(Sha256::digest(self.header.encode())) + ".cached")
    }
}

impl fmt::Debug for TokenFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TokenFile").field(&self.path).field(&self.header).finish()
    }
}

impl TokenFile {
    /// Opens a token file and checks its header against its length. Fails with [`Error::Io`] or
    /// [`Error::Header`].
    pub fn open(path: &Path) -> Result<Self, Error> {
        // The empty name refers to `path` itself.
        Self::single(Folder::at(path).map_err(failed(path))?, "")
    }

    /// Opens a split of the dataset at a path or URL. Fails with [`Error::Io`] or
    /// [`Error::Header`].
    pub fn open_split(dataset: &Path, split: Split) -> Result<Self, Error> {
        let folder = Folder::at(dataset).map_err(failed(dataset))?;
        let missing = match Self::single(folder.clone(), split.file()) {
            Err(error) if error.is_missing() => error,
            single => return single,
        };
        let path = folder.path(MANIFEST_FILE);
        let manifest: Manifest = match folder.read(MANIFEST_FILE) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(missing),
            read => {
                read.and_then(|json| Ok(serde_json::from_slice(&json)?)).map_err(failed(&path))?
            }
        };
        let mut shards = Vec::new();
        let mut start = 0;
        for (index, &header) in manifest.shards(split).iter().enumerate() {
            let name = split.shard_file(index);
            shards.push(Shard { name, header, start, object: OnceLock::new() });
            start += header.count;
        }
        let path = folder.path(&split.file().replace('.', "-*."));
        Ok(Self::new(path, manifest.header(split), folder, shards))
    }

    fn single(folder: Folder, name: &str) -> Result<Self, Error> {
        let (object, header, seq_len) = open_file(&folder, name)?;
        let shards = vec![Shard { name: name.into(), header, start: 0, object: object.into() }];
        Ok(Self { seq_len, ..Self::new(folder.path(name), header, folder, shards) })
    }

    fn new(path: PathBuf, header: Header, folder: Folder, shards: Vec<Shard>) -> Self {
        let cache = OnceLock::new();
        Self { path, header, seq_len: None, folder, shards, cache, reads_of_new_shards: 0.into() }
    }

    /// Whether it is in a bucket.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        self.folder.is_remote()
    }

    /// The size of all its shards.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.header.file_bytes() as u64).sum()
    }

    /// Checks that no shard is missing, with one listing of the folder.
    pub fn check_complete(&self) -> Result<(), Error> {
        if self.shards.iter().all(|shard| shard.object.get().is_some()) {
            return Ok(());
        }
        let names = self.folder.storage().list("").map_err(failed(&self.path))?;
        match self.shards.iter().find(|shard| names.binary_search(&shard.name).is_err()) {
            Some(shard) => Err(self.invalid(shard, "this shard is missing")),
            None => Ok(()),
        }
    }

    /// The file's header.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Identifies the tokens and their division into samples of `seq_len`, in 56 bits.
    #[must_use]
    pub fn fingerprint(&self, seq_len: u64) -> u64 {
        let digest = &self.header.payload_sha256[..7];
        digest.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)) ^ seq_len
    }

    /// The sequence length, if the file holds packed [`examples`], whose token ids carry flags.
    #[must_use]
    pub fn seq_len(&self) -> Option<u32> {
        self.seq_len
    }

    /// Checks that samples of `seq_len` tokens split no example.
    pub fn check_seq_len(&self, seq_len: usize) -> Result<(), Error> {
        let Some(own) = self.seq_len.filter(|own| *own as usize != seq_len) else { return Ok(()) };
        let why = format!("its examples are packed for training.seq_len = {own}, not {seq_len}");
        Err(failed(&self.path)(io::Error::new(ErrorKind::InvalidInput, why)))
    }

    /// The file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads `count` tokens from position `first` on: appends their ids to
    /// `ids` and their bytes, as they are in the file, to `hash`. Fails with [`Error::Io`] or
    /// [`Error::Token`]; `ids` is then as it was.
    ///
    /// # Panics
    /// When the range reaches beyond the file.
    pub fn read(
        &self,
        first: u64,
        count: usize,
        ids: &mut Vec<i64>,
        hash: &mut Sha256,
    ) -> Result<(), Error> {
        let bytes = self.read_bytes(first, count)?;
        self.decode(first, &bytes, ids)?;
        hash.update(&bytes);
        Ok(())
    }

    /// The stored bytes of `count` tokens from position `first` on. Fails with [`Error::Io`] or
    /// [`Error::Header`].
    ///
    /// # Panics
    /// When the range reaches beyond the file.
    pub fn read_bytes(&self, first: u64, count: usize) -> Result<Vec<u8>, Error> {
        let within = first.checked_add(count as u64).is_some_and(|end| end <= self.header.count);
        assert!(within, "tokens {first} + {count} of {}", self.header.count);
        let width = self.header.width.bytes();
        let mut bytes = vec![0; count * width];
        let mut done = 0;
        while done < count {
            let position = first + done as u64;
            let shard = &self.shards[self.shards.partition_point(|it| it.start <= position) - 1];
            let offset = position - shard.start;
            let tokens = (count - done).min((shard.header.count - offset) as usize);
            let into = &mut bytes[done * width..][..tokens * width];
            self.read_shard(shard, HEADER_BYTES as u64 + offset * width as u64, into)?;
            done += tokens;
        }
        Ok(bytes)
    }

    /// Appends the ids in `bytes`, which [`Self::read_bytes`] read from position `first` on. Fails
    /// with [`Error::Token`]; `ids` is then as it was.
    pub fn decode(&self, first: u64, bytes: &[u8], ids: &mut Vec<i64>) -> Result<(), Error> {
        let before = ids.len();
        decode(self.header.width, bytes, ids);
        if self.seq_len.is_some() {
            ids[before..].iter_mut().for_each(|id| *id = examples::widen(*id));
        }
        let vocab_size = self.header.vocab_size;
        let bare_id = |with_flags: i64| examples::split(with_flags).0;
        if let Some(at) = ids[before..].iter().position(|id| bare_id(*id) as u64 >= vocab_size) {
            let token = bare_id(ids[before + at]);
            let position = first + at as u64;
            ids.truncate(before);
            return Err(Error::Token { path: self.path.clone(), token, position, vocab_size });
        }
        Ok(())
    }

    /// Reads the whole payload and compares its digest with the header's. Fails with [`Error::Io`]
    /// or [`Error::Digest`].
    pub fn verify(&self) -> Result<(), Error> {
        self.shards.iter().try_for_each(|shard| self.copy_verified(shard, &mut io::sink()))
    }

    /// Copies a shard's payload, and compares its digest with the header's.
    pub(crate) fn copy_verified(&self, shard: &Shard, to: &mut dyn Write) -> Result<(), Error> {
        let (path, end) = (self.folder.path(&shard.name), shard.header.file_bytes() as u64);
        let (mut hash, mut buffer) = (Sha256::new(), Vec::new());
        for at in (HEADER_BYTES as u64..end).step_by(CHUNK_BYTES as usize) {
            buffer.resize(CHUNK_BYTES.min(end - at) as usize, 0);
            self.read_shard(shard, at, &mut buffer)?;
            hash.update(&buffer);
            to.write_all(&buffer).map_err(failed(&path))?;
        }
        let actual: [u8; 32] = hash.finalize().into();
        if actual == shard.header.payload_sha256 {
            return Ok(());
        }
        let expected = hex::encode(shard.header.payload_sha256);
        Err(Error::Digest { path, expected, actual: hex::encode(actual) })
    }

    fn read_shard(&self, shard: &Shard, at: u64, into: &mut [u8]) -> Result<(), Error> {
        if let Some(cache) = self.cache.get()
            && open_local(&shard.path_in(cache)).and_then(|copy| copy.read_at(at, into)).is_ok()
        {
            return Ok(());
        }
        if self.is_remote() && self.shards.len() > MANY_SHARDS && shard.object.get().is_none() {
            let count = self.reads_of_new_shards.fetch_add(1, Ordering::Relaxed);
            // After a failure or a wrong length, opening the shard finds the cause.
            if !count.is_multiple_of(HEADER_INTERVAL)
                && let Ok(file_bytes) = self.folder.storage().read_range(&shard.name, at, into)
                && file_bytes == shard.header.file_bytes() as u64
            {
                return Ok(());
            }
        }
        let read = self.open_shard(shard)?.read_at(at, into);
        read.map_err(|source| Error::Io { path: self.folder.path(&shard.name), source })
    }

    fn open_shard(&self, shard: &Shard) -> Result<Arc<dyn Object>, Error> {
        if let Some(object) = shard.object.get() {
            return Ok(Arc::clone(object));
        }
        let (object, header, seq_len) = open_file(&self.folder, &shard.name)?;
        if header != shard.header || seq_len != self.seq_len {
            return Err(self.invalid(shard, "this is not the shard that the manifest lists"));
        }
        if self.is_remote() {
            shard.object.get_or_init(|| Arc::clone(&object));
        }
        Ok(object)
    }

    fn invalid(&self, shard: &Shard, why: &str) -> Error {
        let why = format!("{why}: copy or prepare the dataset again");
        failed(&self.folder.path(&shard.name))(io::Error::new(ErrorKind::InvalidData, why))
    }
}

/// A token file, its header, and the sequence length if it holds packed examples.
type Opened = (Arc<dyn Object>, Header, Option<u32>);

fn open_file(folder: &Folder, name: &str) -> Result<Opened, Error> {
    let path = folder.path(name);
    let object = folder.open(name).map_err(failed(&path))?;
    let mut start = vec![0; object.len().min(HEADER_BYTES as u64) as usize];
    object.read_at(0, &mut start).map_err(failed(&path))?;
    let (header, seq_len) = examples::decode_header(&mut start, object.len())
        .map_err(|source| Error::Header { path, source })?;
    Ok((object.into(), header, seq_len))
}

fn failed(path: &Path) -> impl Fn(io::Error) -> Error {
    move |source| Error::Io { path: path.to_owned(), source }
}

fn decode(width: Width, bytes: &[u8], ids: &mut Vec<i64>) {
    match width {
        Width::One => ids.extend(bytes.iter().map(|byte| i64::from(*byte))),
        Width::Two => {
            ids.extend(bytes.as_chunks().0.iter().map(|b| i64::from(u16::from_le_bytes(*b))))
        }
        Width::Four => {
            ids.extend(bytes.as_chunks().0.iter().map(|b| i64::from(u32::from_le_bytes(*b))))
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Writes a token file of bytes-as-tokens for tests of this folder.
    pub(crate) fn write(path: &Path, width: Width, vocab_size: u64, tokens: &[u32]) {
        let bytes: Vec<u8> =
            tokens.iter().flat_map(|t| t.to_le_bytes()[..width.bytes()].to_vec()).collect();
        let payload_sha256 = Sha256::digest(&bytes).into();
        let header = Header { width, vocab_size, count: tokens.len() as u64, payload_sha256 };
        std::fs::write(path, [&header.encode()[..], &bytes].concat()).expect("a writable folder");
    }

    #[track_caller]
    fn check(width: Width, vocab_size: u64, tokens: &[u32], expected: Result<(), &str>) {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("train.tok");
        write(&path, width, vocab_size, tokens);
        let file = TokenFile::open(&path).expect("a sound file");
        file.verify().expect("a sound payload");
        for first in 0..tokens.len() {
            for count in 0..=tokens.len() - first {
                let (mut ids, mut hash) = (vec![-1], Sha256::new());
                match (file.read(first as u64, count, &mut ids, &mut hash), expected) {
                    (Ok(()), _) => {
                        let read = &tokens[first..first + count];
                        assert!(ids[1..].iter().copied().eq(read.iter().map(|t| i64::from(*t))));
                        let bytes = std::fs::read(&path).expect("readable");
                        let at = |t: usize| HEADER_BYTES + t * width.bytes();
                        let own = Sha256::digest(&bytes[at(first)..at(first + count)]);
                        assert_eq!(hash.finalize(), own);
                    }
                    (Err(error), Err(part)) => {
                        assert_eq!(ids, [-1]);
                        assert!(error.to_string().contains(part), "{error}");
                    }
                    (Err(error), Ok(())) => panic!("{error}"),
                }
            }
        }
    }

    #[test]
    fn tokens_of_every_width_are_read_at_any_position() {
        check(Width::One, 256, &[0, 255, 7, 128], Ok(()));
        check(Width::Two, 65_536, &[0, 65_535, 256, 4], Ok(()));
        check(Width::Four, 1 << 32, &[u32::MAX, 0, 70_000], Ok(()));
        check(Width::One, 200, &[3, 201, 4], Err("token 201 at position 1 is not below"));
    }

    #[test]
    fn of_many_shards_in_a_bucket_all_lengths_and_few_headers_are_checked() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = |index| folder.path().join(Split::Train.shard_file(index));
        (0..66).for_each(|index| write(&path(index), Width::One, 256, &[7]));
        let header = *TokenFile::open(&path(0)).expect("a shard").header();
        let manifest = Manifest::new(vec![header; MANY_SHARDS + 1], vec![header]);
        let json = serde_json::to_vec(&manifest).expect("JSON");
        std::fs::write(folder.path().join(MANIFEST_FILE), json).expect("writable");
        let bucket = dcp::storage::Metered::new(folder.path());
        let mut file = TokenFile::open_split(folder.path(), Split::Train).expect("a split");
        file.folder = Folder { storage: Arc::new(bucket.clone()), is_remote: true };
        (0..64).for_each(|at| assert_eq!(file.read_bytes(at, 1).expect("a token"), [7]));
        assert_eq!(bucket.take().bytes, 64 + 2 * HEADER_BYTES as u64);

        write(&path(64), Width::One, 256, &[8]);
        write(&path(65), Width::One, 256, &[7, 7]);
        for at in [64, 65] {
            let error = file.read_bytes(at, 1).expect_err("another shard").to_string();
            assert!(error.contains(&format!("{at}.tok: this is not the shard")), "{error}");
        }
    }

    #[test]
    fn damage_is_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("train.tok");
        #[track_caller]
        fn check(result: Result<(), Error>, part: &str) {
            let error = result.expect_err("damage").to_string();
            assert!(error.contains(part) && error.contains("train.tok"), "{error:?}: {part:?}?");
        }
        let open = || TokenFile::open(&path).map(drop);
        check(open(), "No such file");
        write(&path, Width::Two, 300, &[1, 2, 299]);
        let good = std::fs::read(&path).expect("readable");
        for length in 0..good.len() {
            std::fs::write(&path, &good[..length]).expect("writable");
            check(open(), &format!("{length}"));
        }
        let mut flipped = good.clone();
        flipped[HEADER_BYTES] ^= 1;
        std::fs::write(&path, &flipped).expect("writable");
        let file = TokenFile::open(&path).expect("the header is sound");
        check(file.verify(), "the header says");
        // The file shrinks while it is open.
        std::fs::write(&path, &good[..HEADER_BYTES + 1]).expect("writable");
        check(file.read(0, 3, &mut Vec::new(), &mut Sha256::new()), "cannot read");
    }
}
