//! The bytes of an input: hashed as stored, then decompressed and decoded.

use std::{
    fs::File,
    io::{self, BufReader, Cursor, Read, Seek, Write},
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
};

use job_types::tokens::Source;
use sha2::{Digest, Sha256};

use super::{Error, input::Input, utf16::Utf16};

/// Bytes that format detection sees.
pub(super) const HEAD_BYTES: usize = 64 << 10;
/// A download is sometimes compressed once more.
const MAX_LAYERS: usize = 3;

/// Reads an input's raw bytes, and counts and hashes them.
pub(super) struct Stored<'a> {
    input: &'a Input,
    reader: Box<dyn Read>,
    bytes: u64,
    hash: Sha256,
    progress: &'a AtomicU64,
}

impl<'a> Stored<'a> {
    /// Opens an input. The bytes that are read are added to `progress`.
    pub(super) fn open(input: &'a Input, progress: &'a AtomicU64) -> Result<Self, Error> {
        let reader = input.open().map_err(Error::read(&input.path))?;
        // Ignore bytes that were appended after the file was listed.
        let reader = Box::new(reader.take(input.bytes.unwrap_or(u64::MAX)));
        Ok(Self { input, reader, bytes: 0, hash: Sha256::new(), progress })
    }

    /// Starts reading. Temporary files go into `scratch`.
    pub(super) fn content<'b>(&'b mut self, scratch: &'b Path) -> Result<Content<'b>, Error> {
        let Input { path, bytes, .. } = self.input;
        let mut content = Content::new(path, scratch, Box::new(self))?;
        content.len = *bytes;
        Ok(content)
    }

    /// Hashes the rest, and describes the input.
    pub(super) fn finish(mut self) -> Result<Source, Error> {
        let path = &self.input.path;
        io::copy(&mut self, &mut io::sink()).map_err(Error::read(path))?;
        Ok(Source {
            name: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            bytes: self.bytes,
            sha256: hex::encode(self.hash.finalize()),
        })
    }
}

impl Read for Stored<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = dcp::storage::retry_read(|| self.reader.read(into))?;
        if read == 0 && !into.is_empty() && self.input.bytes.is_some_and(|len| self.bytes < len) {
            return Err(io::Error::other("it was truncated while it was read"));
        }
        self.hash.update(&into[..read]);
        self.bytes += read as u64;
        self.progress.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
}

/// A stream with a copy of its first bytes, from which the format is detected.
pub(super) struct Content<'a> {
    pub(super) path: &'a Path,
    pub(super) head: Vec<u8>,
    pub(super) reader: Box<dyn Read + 'a>,
    /// Whether a UTF-8 byte order mark was removed.
    had_bom: bool,
    /// Known only if the stream is a whole stored file.
    len: Option<u64>,
    scratch: &'a Path,
}

impl<'a> Content<'a> {
    fn new(
        path: &'a Path,
        scratch: &'a Path,
        mut reader: Box<dyn Read + 'a>,
    ) -> Result<Self, Error> {
        let head = read_up_to(&mut reader, HEAD_BYTES, path)?;
        let reader = Box::new(Cursor::new(head.clone()).chain(reader));
        Ok(Self { path, head, reader, had_bom: false, len: None, scratch })
    }

    /// Removes gzip, zstd and xz compression.
    pub(super) fn decompress(mut self) -> Result<Self, Error> {
        for _ in 0..MAX_LAYERS {
            let (name, inner): (_, Box<dyn Read>) = match self.head[..] {
                [0x1f, 0x8b, 8, ..] => {
                    ("gzip", Box::new(flate2::read::MultiGzDecoder::new(self.reader)))
                }
                // pzstd starts with a skippable frame.
                [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                    let mut decoder =
                        zstd::Decoder::new(self.reader).map_err(Error::read(self.path))?;
                    // For files of `zstd --long=31`.
                    decoder.window_log_max(31).map_err(Error::read(self.path))?;
                    ("zstd", Box::new(decoder))
                }
                [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
                    ("xz", Box::new(lzma_rust2::XzReader::new(BufReader::new(self.reader), true)))
                }
                _ => break,
            };
            self = Self::new(self.path, self.scratch, Box::new(Decompressor { name, inner }))?;
        }
        Ok(self)
    }

    /// Converts UTF-16 to UTF-8, and removes a byte order mark.
    pub(super) fn decode(mut self) -> Result<Self, Error> {
        let encoding = match self.head[..] {
            // Without a byte order mark, UTF-16 shows as ASCII that alternates with zero bytes.
            [0xff, 0xfe, ..] | [1..=127, 0, 1..=127, 0, 1..=127, 0, ..] => encoding_rs::UTF_16LE,
            [0xfe, 0xff, ..] | [0, 1..=127, 0, 1..=127, 0, 1..=127, ..] => encoding_rs::UTF_16BE,
            [0xef, 0xbb, 0xbf, ..] => {
                read_up_to(&mut self.reader, 3, self.path)?;
                let rest = Self::new(self.path, self.scratch, self.reader)?;
                return Ok(Self { had_bom: true, ..rest });
            }
            _ => return Ok(self),
        };
        Self::new(self.path, self.scratch, Box::new(Utf16::new(self.reader, encoding)))
    }

    /// Restores a removed UTF-8 byte order mark, for the byte tokenizer, which keeps every byte.
    pub(super) fn with_bom(self) -> Self {
        let bom = if self.had_bom { "\u{feff}" } else { "" };
        Self { reader: Box::new(bom.as_bytes().chain(self.reader)), ..self }
    }

    /// The stream and its length, through a temporary file if need be.
    pub(super) fn sized(self) -> Result<(Box<dyn Read + 'a>, u64), Error> {
        if let Some(len) = self.len {
            return Ok((self.reader, len));
        }
        let (path, file) = (self.path, self.seekable()?);
        let len = file.metadata().map_err(Error::read(path))?.len();
        Ok((Box::new(file), len))
    }

    /// The input itself if it is a plain local file, or else a temporary copy.
    pub(super) fn seekable(mut self) -> Result<File, Error> {
        if self.len.is_some() && !dcp::storage::is_url(self.path) {
            return File::open(self.path).map_err(Error::read(self.path));
        }
        let failed = Error::write(self.scratch);
        let mut file = tempfile::tempfile_in(self.scratch).map_err(&failed)?;
        loop {
            let bytes = read_up_to(&mut self.reader, HEAD_BYTES, self.path)?;
            if bytes.is_empty() {
                return file.rewind().map(|()| file).map_err(&failed);
            }
            file.write_all(&bytes).map_err(&failed)?;
        }
    }
}

/// The next `count` bytes, or fewer at the end.
pub(super) fn read_up_to(
    reader: &mut dyn Read,
    count: usize,
    path: &Path,
) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::with_capacity(count);
    reader.take(count as u64).read_to_end(&mut bytes).map_err(Error::read(path))?;
    Ok(bytes)
}

/// Names the compression in errors.
struct Decompressor<'a> {
    name: &'static str,
    inner: Box<dyn Read + 'a>,
}

impl Read for Decompressor<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.inner.read(into).map_err(|error| match error.kind() {
            // Arrow would take this kind for the end of its stream.
            io::ErrorKind::UnexpectedEof => {
                io::Error::other(format!("its {} stream is truncated: copy it again", self.name))
            }
            kind => io::Error::new(kind, format!("{} decompression failed: {error}", self.name)),
        })
    }
}
