//! A file that becomes tokens: read once from start to end, hashed on the way.

use std::{
    ffi::OsStr,
    fs::File,
    io::{self, Read},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use job::tokens::Source;
use sha2::{Digest, Sha256};

use super::Error;

/// What a file holds, by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// One document.
    Text,
    /// A document in each line, as an object; packed by gzip or not.
    JsonLines { packed: bool },
    /// Tokens that somebody else made.
    Tokens,
}

impl Format {
    fn of(path: &Path) -> Self {
        let (path, packed) = match path.extension().and_then(OsStr::to_str) {
            Some("gz") => (Path::new(path.file_stem().unwrap_or_default()), true),
            _ => (path, false),
        };
        match path.extension().and_then(OsStr::to_str) {
            Some("json" | "jsonl" | "ndjson") => Self::JsonLines { packed },
            Some("npy" | "bin" | "tok") => Self::Tokens,
            _ => Self::Text,
        }
    }
}

/// An open file.
pub(super) struct Input {
    pub(super) path: PathBuf,
    pub(super) format: Format,
    /// Its length.
    pub(super) bytes: u64,
    file: File,
    read: u64,
    hash: Sha256,
}

impl Input {
    /// Opens a file that can become tokens.
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        let path = path.to_owned();
        let read = |error| Error::Read { path: path.clone(), error };
        let file = File::open(&path).map_err(read)?;
        let facts = file.metadata().map_err(read)?;
        let no_text = |what| Err(Error::NoText { path: path.clone(), what });
        if facts.is_dir() {
            return no_text("a folder: pass the files in it");
        }
        if !facts.is_file() {
            return no_text("not a regular file: save it to one first");
        }
        if facts.len() == 0 {
            return no_text("empty: leave it out");
        }
        let format = Format::of(&path);
        Ok(Self { format, bytes: facts.len(), file, read: 0, hash: Sha256::new(), path })
    }

    /// Some bytes of it, out of turn; fewer at its end.
    pub(super) fn peek(&self, at: u64, count: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; count];
        let mut read = 0;
        while read < count {
            match self.file.read_at(&mut bytes[read..], at + read as u64) {
                Ok(0) => break,
                Ok(more) => read += more,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(Error::Read { path: self.path.clone(), error }),
            }
        }
        bytes.truncate(read);
        Ok(bytes)
    }

    /// What a dataset says of it, once it is read.
    pub(super) fn source(self) -> Source {
        Source {
            name: self.path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            bytes: self.bytes,
            sha256: hex::encode(self.hash.finalize()),
        }
    }
}

/// Ends where the file ended when it was opened.
impl Read for Input {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.bytes - self.read).unwrap_or(usize::MAX);
        let want = into.len().min(left);
        let read = self.file.read(&mut into[..want])?;
        if read == 0 && want > 0 {
            let why =
                format!("it changed while it was read: {} bytes became {}", self.bytes, self.read);
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, why));
        }
        self.hash.update(&into[..read]);
        self.read += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_say_what_files_hold() {
        let of = |name: &str| Format::of(Path::new(name));
        assert_eq!(of("a.txt"), Format::Text);
        assert_eq!(of("README"), Format::Text);
        assert_eq!(of("c4/data.json"), Format::JsonLines { packed: false });
        assert_eq!(of("c4-train.00000-of-01024.json.gz"), Format::JsonLines { packed: true });
        assert_eq!(of("train.bin"), Format::Tokens);
    }
}
