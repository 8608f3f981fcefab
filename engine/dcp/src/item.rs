//! One item of a data file: a slice of it, or what it decodes to.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::SliceError;
use crate::load::prefetch::Fetched;
use crate::storage::Object;
use crate::stream::Stream;
use crate::zip;

/// Bytes of an item's beginning and end that are read ahead: they hold all of
/// an archive but its large record.
pub(crate) const EDGE: u64 = 4096;

/// Bytes to read at once: few enough to stay in the cache for the CRC, and so
/// many that a slow store's requests are worth it.
pub(crate) fn piece_of(object: &dyn Object) -> usize {
    (256 << 10).max(4 * object.request_cost() as usize)
}

/// The bytes of an item.
pub(crate) enum Item {
    /// As they are in the file.
    Slice(Slice),
    /// Decoded while they are read.
    Stream(Box<Edges<Stream>>),
}

/// A slice of a data file; known to lie in it.
pub(crate) struct Slice {
    pub(crate) file: Arc<dyn Object>,
    /// Ranges of the file that are in memory.
    pub(crate) fetched: Vec<Arc<Fetched>>,
    pub(crate) offset: u64,
    pub(crate) length: u64,
    /// Bytes that were read of it.
    pub(crate) read: AtomicU64,
}

impl Item {
    /// All of it.
    pub(crate) fn read(&self) -> Result<Vec<u8>, SliceError> {
        let mut bytes = vec![0; self.len() as usize];
        self.read_at(0, &mut bytes).map_err(zip::Error::Io)?;
        Ok(bytes)
    }

    /// Bytes that were read in the file since this was asked last.
    pub(crate) fn take_read(&self) -> u64 {
        let slice = match self {
            Self::Slice(slice) => slice,
            Self::Stream(stream) => stream.item.slice(),
        };
        slice.read.swap(0, Ordering::Relaxed)
    }

    fn object(&self) -> &dyn Object {
        match self {
            Self::Slice(slice) => slice,
            Self::Stream(stream) => &**stream,
        }
    }
}

impl Object for Item {
    fn len(&self) -> u64 {
        self.object().len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.object().read_at(at, into)
    }

    fn request_cost(&self) -> u64 {
        self.object().request_cost()
    }
}

impl Object for Slice {
    fn len(&self) -> u64 {
        self.length
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        if at.checked_add(into.len() as u64).is_none_or(|end| end > self.length) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.read.fetch_add(into.len() as u64, Ordering::Relaxed);
        let at = self.offset + at;
        let mut ranges = self.fetched.iter().filter(|range| range.start <= at);
        if ranges.any(|range| range.bytes.read_at(at - range.start, into).is_ok()) {
            return Ok(());
        }
        self.file.read_at(at, into)
    }

    fn request_cost(&self) -> u64 {
        self.file.request_cost()
    }
}

impl Object for Vec<u8> {
    fn len(&self) -> u64 {
        self.len() as u64
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let from = usize::try_from(at).ok().and_then(|at| self.get(at..)?.get(..into.len()));
        into.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

impl<O: Object + ?Sized> Object for &O {
    fn len(&self) -> u64 {
        (**self).len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        (**self).read_at(at, into)
    }

    fn request_cost(&self) -> u64 {
        (**self).request_cost()
    }
}

/// An item whose edges were read: what an archive needs besides its large
/// record then costs two requests, and small archives one.
pub(crate) struct Edges<I> {
    pub(crate) item: I,
    pub(crate) head: Vec<u8>,
    pub(crate) tail: Vec<u8>,
}

impl<I: Object> Edges<I> {
    /// Reads the edges.
    pub(crate) fn of(item: I) -> Result<Self, SliceError> {
        let edge = |at: u64, length: u64| {
            let mut bytes = vec![0; length as usize];
            item.read_at(at, &mut bytes).map_err(zip::Error::Io)?;
            Ok::<_, SliceError>(bytes)
        };
        let len = item.len();
        let (head, tail) = if len <= 2 * EDGE {
            (edge(0, len)?, Vec::new())
        } else {
            (edge(0, EDGE)?, edge(len - EDGE, EDGE)?)
        };
        Ok(Self { item, head, tail })
    }
}

impl<I: Object> Object for Edges<I> {
    fn len(&self) -> u64 {
        self.item.len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let tail = self.len() - self.tail.len() as u64;
        let held = self.head.read_at(at, into).or_else(|_| {
            let at = at.checked_sub(tail).ok_or(io::ErrorKind::UnexpectedEof)?;
            self.tail.read_at(at, into)
        });
        held.or_else(|_| self.item.read_at(at, into))
    }
}
