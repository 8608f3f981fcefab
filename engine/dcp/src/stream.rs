//! An item that is stored as one zstd stream, read as if it were not.
//!
//! What is held of it are its ends and the window of its decoder, so that memory
//! does not depend on what a stranger's stream says. Whoever reads forwards
//! decodes it once; to go back is to begin again.

use std::{
    fmt::Display,
    io::{self, BufRead, BufReader, Read},
    sync::Arc,
};

use parking_lot::Mutex;
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::{
    item::{EDGE, Edges, Slice, piece_of},
    storage::Object,
};

/// The window of streams that zstd's usual levels write; only `--ultra` and `--long`
/// take more.
const WINDOW: u64 = 8 << 20;
/// No block decodes to more.
const BLOCK: usize = 128 << 10;

/// A stream of known length.
pub(crate) struct Stream {
    slice: Arc<Slice>,
    len: u64,
    decoder: Mutex<Decoder>,
}

impl Stream {
    /// Decodes all of it once, which may be at most `limit` bytes.
    pub(crate) fn open(slice: Slice, limit: u64) -> io::Result<Edges<Self>> {
        let slice = Arc::new(slice);
        let mut decoder = Decoder::new(&slice);
        let (mut head, mut tail) = (Vec::new(), Vec::new());
        let mut piece = vec![0; BLOCK];
        loop {
            let bytes = decoder.read(&mut piece)?;
            if bytes == 0 {
                break;
            }
            if decoder.at > limit {
                return Err(damaged(&format_args!("it decodes to more than {limit} bytes")));
            }
            let missing = EDGE as usize - head.len();
            head.extend_from_slice(&piece[..missing.min(bytes)]);
            tail.extend_from_slice(&piece[..bytes]);
            tail.drain(..tail.len().saturating_sub(EDGE as usize));
        }
        let (len, decoder) = (decoder.at, Mutex::new(decoder));
        Ok(Edges { item: Self { slice, len, decoder }, head, tail })
    }

    /// What it decodes.
    pub(crate) fn slice(&self) -> &Slice {
        &self.slice
    }
}

impl Object for Stream {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let mut decoder = self.decoder.lock();
        if at < decoder.at {
            *decoder = Decoder::new(&self.slice);
        }
        let before = at - decoder.at;
        io::copy(&mut decoder.by_ref().take(before), &mut io::sink())?;
        decoder.read_exact(into)
    }
}

/// What a slice decodes to, front to back: one frame behind the other.
struct Decoder {
    frame: FrameDecoder,
    stored: BufReader<Stored>,
    /// Bytes that were read.
    at: u64,
}

impl Decoder {
    fn new(slice: &Arc<Slice>) -> Self {
        let mut frame = FrameDecoder::new();
        frame.set_max_window_size(WINDOW);
        let stored = Stored { slice: Arc::clone(slice), at: 0, failed: None };
        Self { frame, stored: BufReader::with_capacity(piece_of(&**slice), stored), at: 0 }
    }

    /// Decodes a block, or begins a frame.
    fn advance(&mut self) -> io::Result<()> {
        let advanced = if self.frame.is_finished() {
            self.frame.init(&mut self.stored)
        } else {
            let one = BlockDecodingStrategy::UptoBlocks(1);
            self.frame.decode_blocks(&mut self.stored, one).map(drop)
        };
        // A disk that fails says nothing about the stream.
        advanced
            .map_err(|error| self.stored.get_mut().failed.take().unwrap_or_else(|| damaged(&error)))
    }
}

impl Read for Decoder {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let bytes = self.frame.read(into)?;
            self.at += bytes as u64;
            if bytes > 0 || self.frame.is_finished() && self.stored.fill_buf()?.is_empty() {
                return Ok(bytes);
            }
            self.advance()?;
        }
    }
}

/// The bytes of a slice, front to back.
struct Stored {
    slice: Arc<Slice>,
    at: u64,
    /// The decoder tells no more of it than that there was an error.
    failed: Option<io::Error>,
}

impl Read for Stored {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let bytes = (self.slice.length - self.at).min(into.len() as u64) as usize;
        self.slice.read_at(self.at, &mut into[..bytes]).map_err(|error| {
            let kind = error.kind();
            self.failed = Some(error);
            kind
        })?;
        self.at += bytes as u64;
        Ok(bytes)
    }
}

fn damaged(why: &dyn Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("zstd stream is damaged: {why}"))
}
