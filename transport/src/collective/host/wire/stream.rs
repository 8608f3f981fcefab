//! The bytes between two ranks: a TCP connection, encrypted where the job asks for it.
//!
//! An encrypted stream is a sequence of records. Each begins with the length of what
//! follows in four bytes, little-endian; then comes text under AES-256-GCM, its tag last. A
//! key serves one direction of one connection and the nonce counts its records, so that none
//! can be changed, left out, repeated or taken from elsewhere.

use std::{
    fmt,
    io::{IoSlice, IoSliceMut},
    net::TcpStream,
    ops::Range,
    os::fd::{AsFd, BorrowedFd},
};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use rustix::{
    io::{Errno, read, readv},
    net::{SendAncillaryBuffer, SendFlags, Shutdown, send, sendmsg, shutdown},
};

use crate::collective::Error;

const LENGTH: usize = 4;
const TAG: usize = 16;

/// Plain bytes of a record, at most: it is still in the caches when it is sent.
const RECORD: usize = 64 << 10;

/// Read beyond the end of a record: what follows is often small, and whole then.
const AHEAD: usize = 4 << 10;

/// One end of a connection that was authenticated.
pub(crate) struct Stream {
    socket: TcpStream,
    cipher: Option<Box<Cipher>>,
}

struct Cipher {
    sealer: Sealer,
    opener: Opener,
}

/// The key of one direction, and how many records it has seen.
struct Counted {
    key: LessSafeKey,
    records: u64,
}

struct Sealer {
    key: Counted,
    /// On its way out, so far as it is written.
    record: Vec<u8>,
    written: usize,
}

struct Opener {
    key: Counted,
    bytes: Box<[u8]>,
    /// Decrypted, and taken by nobody yet.
    plain: Range<usize>,
    /// Where records begin that were not opened, and where what was read ends.
    next: usize,
    filled: usize,
}

impl Stream {
    /// Encrypted if there are keys: for what this end sends, and for what the other one does.
    pub(crate) fn new(socket: TcpStream, keys: Option<[[u8; 32]; 2]>) -> Result<Self, Error> {
        let cipher = keys.map(|[own, other]| {
            let sealer = Sealer { key: Counted::new(own)?, record: Vec::new(), written: 0 };
            let bytes = vec![0; LENGTH + RECORD + TAG + AHEAD].into_boxed_slice();
            let key = Counted::new(other)?;
            let opener = Opener { key, bytes, plain: 0..0, next: 0, filled: 0 };
            Ok(Box::new(Cipher { sealer, opener }))
        });
        Ok(Self { socket, cipher: cipher.transpose()? })
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    pub(crate) fn into_socket(self) -> TcpStream {
        self.socket
    }

    /// Hands over what the connection takes, and says how much that was. After an error
    /// like [`Errno::AGAIN`] the same bytes have to come again: a part of them may be gone.
    pub(crate) fn write(&mut self, parts: &[IoSlice]) -> Result<usize, Errno> {
        match &mut self.cipher {
            None => {
                let mut control = SendAncillaryBuffer::default();
                sendmsg(&self.socket, parts, &mut control, SendFlags::NOSIGNAL)
            }
            Some(cipher) => cipher.sealer.write(&self.socket, parts),
        }
    }

    /// Whether a record is gone in part, so that nothing else can follow.
    pub(crate) fn is_halfway(&self) -> bool {
        self.cipher.as_ref().is_some_and(|cipher| !cipher.sealer.record.is_empty())
    }

    /// Reads what there is, as far as it fits; 0 at the end of the stream.
    pub(crate) fn read(&mut self, into: &mut [IoSliceMut]) -> Result<usize, Errno> {
        match &mut self.cipher {
            None => readv(&self.socket, into),
            Some(cipher) => cipher.opener.read(&self.socket, into),
        }
    }

    /// Whether there is something to read of which the socket knows nothing any more.
    pub(crate) fn has_unread(&self) -> bool {
        self.cipher.as_ref().is_some_and(|cipher| cipher.opener.has_unread())
    }

    /// Sends no more.
    pub(crate) fn finish(&self) {
        // Fails when the connection is gone, and then it is finished.
        let _ = shutdown(&self.socket, Shutdown::Write);
    }
}

impl Counted {
    fn new(key: [u8; 32]) -> Result<Self, Error> {
        let key = UnboundKey::new(&AES_256_GCM, &key)
            .map_err(|_| Error::system("AES-256-GCM", "a key that it does not take"))?;
        Ok(Self { key: LessSafeKey::new(key), records: 0 })
    }

    fn nonce(&mut self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&self.records.to_le_bytes());
        self.records += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

impl Sealer {
    fn write(&mut self, socket: &TcpStream, parts: &[IoSlice]) -> Result<usize, Errno> {
        let mut gone = 0;
        loop {
            if self.record.is_empty() && !self.seal(parts, gone)? {
                return Ok(gone);
            }
            while self.written < self.record.len() {
                match send(socket, &self.record[self.written..], SendFlags::NOSIGNAL) {
                    Ok(bytes) => self.written += bytes,
                    Err(_) if gone > 0 => return Ok(gone),
                    Err(errno) => return Err(errno),
                }
            }
            gone += self.record.len() - LENGTH - TAG;
            self.record.clear();
            self.written = 0;
        }
    }

    /// Makes a record of these parts from that byte on; false when nothing is left.
    fn seal(&mut self, parts: &[IoSlice], mut from: usize) -> Result<bool, Errno> {
        self.record.resize(LENGTH, 0);
        for part in parts {
            let skipped = from.min(part.len());
            from -= skipped;
            let room = LENGTH + RECORD - self.record.len();
            let rest = &part[skipped..];
            self.record.extend_from_slice(&rest[..rest.len().min(room)]);
        }
        if self.record.len() == LENGTH {
            self.record.clear();
            return Ok(false);
        }
        let length = ((self.record.len() - LENGTH + TAG) as u32).to_le_bytes();
        let (head, text) = self.record.split_at_mut(LENGTH);
        head.copy_from_slice(&length);
        let nonce = self.key.nonce();
        let tag = self.key.key.seal_in_place_separate_tag(nonce, Aad::from(length), text);
        self.record.extend_from_slice(tag.map_err(|_| Errno::MSGSIZE)?.as_ref());
        Ok(true)
    }
}

impl Opener {
    fn has_unread(&self) -> bool {
        !self.plain.is_empty() || !matches!(self.whole(), Ok(None))
    }

    fn read(&mut self, socket: &TcpStream, into: &mut [IoSliceMut]) -> Result<usize, Errno> {
        let mut got = 0;
        for part in into {
            let mut filled = 0;
            while filled < part.len() {
                if self.plain.is_empty() {
                    match self.open(socket) {
                        Ok(true) => {}
                        Ok(false) => return Ok(got),
                        Err(_) if got > 0 => return Ok(got),
                        Err(errno) => return Err(errno),
                    }
                }
                let length = self.plain.len().min(part.len() - filled);
                let from = self.plain.start..self.plain.start + length;
                part[filled..filled + length].copy_from_slice(&self.bytes[from]);
                self.plain.start += length;
                filled += length;
                got += length;
            }
        }
        Ok(got)
    }

    /// Opens the next record, reading on for it; false at the end of the stream.
    fn open(&mut self, socket: &TcpStream) -> Result<bool, Errno> {
        loop {
            if let Some(text) = self.whole()? {
                let length = (text.len() as u32).to_le_bytes();
                let (nonce, Range { start, end }) = (self.key.nonce(), text.clone());
                let opened =
                    self.key.key.open_in_place(nonce, Aad::from(length), &mut self.bytes[text]);
                // A record that does not open stays the next one, and never does.
                self.plain = start..start + opened.map_err(|_| Errno::BADMSG)?.len();
                self.next = end;
                return Ok(true);
            }
            self.bytes.copy_within(self.next..self.filled, 0);
            self.filled -= self.next;
            self.next = 0;
            let end = self.text()?.map_or(0, |text| text.end) + AHEAD;
            match read(socket, &mut self.bytes[self.filled..end])? {
                0 => return Ok(false),
                got => self.filled += got,
            }
        }
    }

    /// The next record's text, once it was read to its end.
    fn whole(&self) -> Result<Option<Range<usize>>, Errno> {
        Ok(self.text()?.filter(|text| text.end <= self.filled))
    }

    /// Where the next record's text will lie, once its length was read.
    fn text(&self) -> Result<Option<Range<usize>>, Errno> {
        let Some(length) = self.bytes[self.next..self.filled].first_chunk() else {
            return Ok(None);
        };
        match u32::from_le_bytes(*length) as usize {
            length if (TAG + 1..=TAG + RECORD).contains(&length) => {
                let start = self.next + LENGTH;
                Ok(Some(start..start + length))
            }
            _ => Err(Errno::BADMSG),
        }
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = if self.cipher.is_some() { "encrypted" } else { "plain" };
        write!(f, "Stream({:?}, {how})", self.socket)
    }
}
