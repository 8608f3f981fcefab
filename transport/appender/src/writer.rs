//! An [`Appender`] behind [`Write`].

use std::{
    io::{self, Write},
    path::Path,
};

use crate::{Appender, LogFile};

/// Writes on a thread of its own, so that a full pipe or a stalled file system costs output
/// instead of heartbeats. Each write is one record of an `Appender`.
///
/// `flush` and `drop` wait for at most two seconds. After one timeout they do not wait at all
/// until the destination accepts data again.
#[derive(Debug)]
pub struct BackgroundWriter(Appender);

impl BackgroundWriter {
    /// Starts the thread. `name` identifies the destination in the log. Fails if no thread can be
    /// started.
    pub fn new(name: &'static str, to: impl Write + Send + 'static) -> io::Result<Self> {
        Appender::stream(name, to).map(Self)
    }

    /// Appends lines to a file, which need not be writable yet. Fails if no thread can be started.
    pub fn to_file(path: &Path) -> io::Result<Self> {
        let mut file = LogFile::text(path);
        // If this fails, the first write tries again and reports the error.
        let _ = file.open();
        Appender::file(path, file, None).map(Self)
    }

    /// The bytes that were dropped or are still queued because the destination has blocked. It is
    /// 0 for one that fails, as a closed pipe does.
    #[must_use]
    pub fn unread_bytes(&self) -> usize {
        self.0.flush();
        let queue = self.0.0.lock();
        if queue.failing { 0 } else { queue.dropped_bytes + queue.bytes }
    }
}

impl Write for &BackgroundWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.append(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.0.flush() { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) }
    }
}
