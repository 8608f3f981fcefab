//! Output that never blocks its producer.

use std::{
    io::{self, Write},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// Bytes that may be queued. Further writes are dropped whole.
const CAPACITY: usize = 4 << 20;

/// How long a flush waits for the destination.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Writes on a thread of its own, so that a full pipe or a stalled file system costs output
/// instead of heartbeats. Write errors are ignored for the same reason.
///
/// `flush` and `drop` wait for at most two seconds. After one timeout they do not wait at all
/// until the destination accepts data again.
#[derive(Debug)]
pub struct BackgroundWriter(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    bytes: Vec<u8>,
    dropped: u64,
    writing: bool,
    stalled: bool,
    closed: bool,
}

impl BackgroundWriter {
    /// Starts the thread. `name` identifies the destination in the log.
    ///
    /// # Errors
    /// When no thread can be started.
    pub fn new(name: &'static str, mut to: impl Write + Send + 'static) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let theirs = Arc::clone(&shared);
        std::thread::Builder::new().name(name.into()).spawn(move || {
            let mut failing = false;
            while let Some((bytes, dropped)) = theirs.next() {
                let written = to.write_all(&bytes).and_then(|()| to.flush());
                if let (Err(error), false) = (&written, failing) {
                    tracing::warn!(%error, "cannot write to {name}");
                }
                failing = written.is_err();
                if dropped > 0 {
                    tracing::warn!(dropped, "lines were dropped while {name} was blocked");
                }
            }
        })?;
        Ok(Self(shared))
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for bytes to write, and returns them with the number of dropped writes.
    fn next(&self) -> Option<(Vec<u8>, u64)> {
        let mut queue = self.lock();
        (queue.writing, queue.stalled) = (false, false);
        self.changed.notify_all();
        let woken = self.changed.wait_while(queue, |queue| queue.bytes.is_empty() && !queue.closed);
        let mut queue = woken.unwrap_or_else(PoisonError::into_inner);
        queue.writing = !queue.bytes.is_empty();
        queue
            .writing
            .then(|| (std::mem::take(&mut queue.bytes), std::mem::take(&mut queue.dropped)))
    }
}

impl Write for &BackgroundWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut queue = self.0.lock();
        if queue.bytes.len() < CAPACITY {
            queue.bytes.extend_from_slice(bytes);
            self.0.changed.notify_all();
        } else {
            queue.dropped += 1;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let busy = |queue: &mut Queue| !queue.stalled && (queue.writing || !queue.bytes.is_empty());
        let waited = self.0.changed.wait_timeout_while(self.0.lock(), FLUSH_TIMEOUT, busy);
        let (mut queue, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        queue.stalled |= wait.timed_out();
        if queue.stalled { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }
}

impl Drop for BackgroundWriter {
    fn drop(&mut self) {
        let _ = (&*self).flush();
        self.0.lock().closed = true;
        self.0.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_blocked_destination_costs_whole_lines_and_bounded_memory() {
        let (mut reader, pipe) = io::pipe().expect("a pipe");
        let writer = BackgroundWriter::new("pipe", pipe).expect("a thread");
        let line = "x".repeat(999) + "\n";
        for _ in 0..4 * CAPACITY / line.len() {
            (&writer).write_all(line.as_bytes()).expect("never fails");
        }
        let read = std::thread::spawn(move || {
            let mut text = String::new();
            reader.read_to_string(&mut text).expect("text");
            text
        });
        drop(writer);
        let text = read.join().expect("no panic");
        assert!((CAPACITY..3 * CAPACITY).contains(&text.len()), "{}", text.len());
        assert!(text.split_inclusive('\n').all(|found| found == line));
    }
}
