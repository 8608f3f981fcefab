//! Log output that never stalls or fails its producer.
//!
//! An [`Appender`] queues records and writes them on a thread of its own. While the destination
//! fails or hangs, records wait in a bounded queue, and further ones are dropped whole and
//! counted. Each such outage is reported once when it starts and once when it ends.

mod file;
mod passwords;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, Weak},
    thread,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};

pub use file::LogFile;
pub use passwords::{hide_in_urls, hide_passwords, hide_values};
pub use writer::BackgroundWriter;

/// Bytes that may be queued.
const CAPACITY: usize = 4 << 20;
/// Records are joined into writes of about this size.
const BATCH: usize = 64 << 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long [`Appender::flush`] and `drop` wait.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long [`Appender::append_and_wait`] waits.
const SLOW_WRITE: Duration = Duration::from_millis(500);
/// A write that takes longer is an outage.
const HANG: Duration = Duration::from_secs(10);

static ECHO: OnceLock<fn(&str)> = OnceLock::new();

static OPEN: Mutex<Vec<Weak<Shared>>> = Mutex::new(Vec::new());

/// Makes a last attempt to write what each [`Appender`] has queued, and waits for at most two
/// seconds in all. For a process that exits without dropping them: a destination may have
/// recovered since the last retry.
pub fn flush_all() {
    let open = OPEN.lock().clone();
    let open: Vec<_> = open.iter().filter_map(Weak::upgrade).collect();
    for shared in &open {
        let mut queue = shared.lock();
        (queue.retry_now, queue.failing) = (true, false);
        shared.changed.notify_all();
    }
    let began = Instant::now();
    for shared in open {
        shared.wait_until_written(FLUSH_TIMEOUT.saturating_sub(began.elapsed()));
    }
}

/// Also passes the warnings about files to `echo`: the process's log may be on the failing disk.
pub fn echo_warnings(echo: fn(&str)) {
    let _ = ECHO.set(echo);
}

/// A line for a JSON log, in place of `count` dropped ones.
#[must_use]
pub fn gap_line(count: u64) -> Vec<u8> {
    format!("{{\"kind\":\"{GAP}\",\"count\":{count}}}\n").into_bytes()
}

/// The `kind` of a [`gap_line`].
pub const GAP: &str = "lines_dropped";

/// Writes records in order, each whole and at most once. Dropping it makes a last attempt, and
/// waits for at most two seconds.
#[derive(Debug)]
pub struct Appender(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    name: String,
    echoes: bool,
    gap: Option<fn(u64) -> Vec<u8>>,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    batches: VecDeque<Vec<u8>>,
    /// The size of the queued batches, plus the batch that is being written.
    bytes: usize,
    /// Records dropped since the last one that was queued.
    gap: u64,
    /// The size of all records that were dropped.
    dropped_bytes: usize,
    /// The start of the write in progress.
    writing: Option<Instant>,
    was_slow: bool,
    failing: bool,
    /// [`flush_all`] has asked for an immediate attempt, which has not started yet.
    retry_now: bool,
    /// Records dropped in the current outage, if there is one.
    outage: Option<u64>,
    closed: bool,
    finished: bool,
}

impl Appender {
    /// Appends to a pipe or a terminal. `name` identifies it in warnings. Fails if no thread can be
    /// started.
    pub fn stream(name: &str, to: impl Write + Send + 'static) -> io::Result<Self> {
        let echoes = false;
        Self::start(name.into(), echoes, None, None, to)
    }

    /// Appends to a [`LogFile`], or a wrapper of one. `gap` makes the record that takes the place
    /// of dropped ones. Fails if no thread can be started.
    pub fn file(
        path: &Path,
        to: impl Write + Send + 'static,
        gap: Option<fn(u64) -> Vec<u8>>,
    ) -> io::Result<Self> {
        Self::start(path.display().to_string(), true, gap, None, to)
    }

    /// Like [`Self::file`], for JSON lines whose reader must know whether any are missing. An empty
    /// file with the extension `incomplete` exists from a failed write until the queue is empty.
    /// It needs no data block, so a full disk usually has room for it. Fails if no thread can be
    /// started.
    pub fn audited(path: &Path, to: impl Write + Send + 'static) -> io::Result<Self> {
        let marker = Some(path.with_extension("incomplete"));
        Self::start(path.display().to_string(), true, Some(gap_line), marker, to)
    }

    fn start(
        name: String,
        echoes: bool,
        gap: Option<fn(u64) -> Vec<u8>>,
        marker: Option<PathBuf>,
        to: impl Write + Send + 'static,
    ) -> io::Result<Self> {
        let (queue, changed) = Default::default();
        let shared = Arc::new(Shared { name, echoes, gap, queue, changed });
        let writer = Arc::clone(&shared);
        let mut open = OPEN.lock();
        open.retain(|other| other.strong_count() > 0);
        open.push(Arc::downgrade(&shared));
        thread::Builder::new().name("appender".into()).spawn(move || {
            writer.drain(to, marker.as_deref());
            writer.lock().finished = true;
            writer.changed.notify_all();
        })?;
        Ok(Self(shared))
    }

    /// Queues a record, or drops it if the queue is full. Never blocks.
    pub fn append(&self, record: &[u8]) {
        let mut queue = self.0.lock();
        let is_full = queue.gap > 0 || queue.bytes >= CAPACITY; // A gap lasts until half is free.
        let hangs = queue.writing.is_some_and(|since| since.elapsed() > HANG);
        let is_new_outage = (is_full || hangs) && queue.begin_outage();
        if is_full {
            queue.gap += 1;
            queue.dropped_bytes += record.len();
            queue.outage = queue.outage.map(|dropped| dropped + 1);
        } else {
            queue.push(record);
            self.0.changed.notify_all();
        }
        drop(queue);
        if is_new_outage {
            // The warning may block, or come back to this appender.
            let shared = Arc::clone(&self.0);
            let _ =
                thread::Builder::new().spawn(move || shared.warn_of_outage("writes are blocked"));
        }
    }

    /// Like [`Self::append`], but the record survives a kill right after the call, unless the
    /// destination is failing or slow. It waits for at most half a second, and not again until a
    /// write has been faster than that.
    pub fn append_and_wait(&self, record: &[u8]) {
        self.append(record);
        if !self.0.lock().was_slow {
            self.0.wait_until_written(SLOW_WRITE);
        }
    }

    /// Waits for at most two seconds, and returns whether everything was written. It does not
    /// wait for a destination that is failing or has been blocked for that long.
    pub fn flush(&self) -> bool {
        self.0.wait_until_written(FLUSH_TIMEOUT)
    }
}

impl Drop for Appender {
    fn drop(&mut self) {
        let mut queue = self.0.lock();
        queue.closed = true;
        self.0.changed.notify_all();
        if queue.writing.is_none_or(|since| since.elapsed() < FLUSH_TIMEOUT) {
            self.0.changed.wait_while_for(&mut queue, |queue| !queue.finished, FLUSH_TIMEOUT);
        }
    }
}

impl Queue {
    fn push(&mut self, record: &[u8]) {
        self.bytes += record.len();
        match self.batches.back_mut().filter(|batch| batch.len() < BATCH) {
            Some(batch) => batch.extend_from_slice(record),
            None => self.batches.push_back(record.to_vec()),
        }
    }

    /// Returns `false` if an outage was already in progress.
    fn begin_outage(&mut self) -> bool {
        let is_new = self.outage.is_none();
        self.outage.get_or_insert(0);
        is_new
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    fn wait_until_written(&self, timeout: Duration) -> bool {
        let busy = |queue: &mut Queue| {
            let is_blocked = queue.writing.is_some_and(|since| since.elapsed() >= timeout);
            queue.bytes > 0 && !queue.failing && !is_blocked
        };
        let mut queue = self.lock();
        self.changed.wait_while_for(&mut queue, busy, timeout);
        queue.bytes == 0
    }

    /// The writer thread. It retries each batch until it is written or the appender is dropped.
    fn drain(&self, mut to: impl Write, marker: Option<&Path>) {
        let mut created_marker = None;
        while let Some(batch) = self.next_batch() {
            let mut rest = &batch[..];
            loop {
                let is_last_attempt = {
                    let mut queue = self.lock();
                    (queue.writing, queue.retry_now) = (Some(Instant::now()), false);
                    queue.closed
                };
                let written = write_rest(&mut to, &mut rest);
                created_marker = match (&written, created_marker) {
                    (Err(_), None) => marker.filter(|path| File::create(path).is_ok()),
                    (Ok(()), Some(path)) if self.has_recovered() => {
                        fs::remove_file(path).is_err().then_some(path)
                    }
                    _ => created_marker,
                };
                match written {
                    Ok(()) => break self.on_written(batch.len()),
                    Err(error) if is_last_attempt => {
                        let (name, bytes) = (&self.name, self.lock().bytes);
                        return self
                            .warn(&format!("the last {bytes} bytes of {name} are lost: {error}"));
                    }
                    Err(error) => self.on_failed(&error),
                }
            }
        }
    }

    /// After a successful write: whether nothing else is queued or dropped. From here on,
    /// [`Appender::append_and_wait`] waits again.
    fn has_recovered(&self) -> bool {
        let mut queue = self.lock();
        queue.failing = false;
        queue.batches.is_empty() && queue.gap == 0
    }

    fn next_batch(&self) -> Option<Vec<u8>> {
        let idle = |queue: &mut Queue| queue.batches.is_empty() && !queue.closed;
        let mut queue = self.lock();
        self.changed.wait_while(&mut queue, idle);
        queue.batches.pop_front()
    }

    fn on_written(&self, bytes: usize) {
        let mut queue = self.lock();
        queue.bytes -= bytes;
        queue.failing = false;
        queue.was_slow = queue.writing.take().is_some_and(|since| since.elapsed() >= SLOW_WRITE);
        if queue.gap > 0 && queue.bytes < CAPACITY / 2 {
            let count = std::mem::take(&mut queue.gap);
            self.gap.into_iter().for_each(|record| queue.push(&record(count)));
        }
        let has_caught_up = queue.gap == 0 && queue.bytes < BATCH && !queue.was_slow;
        let ended = if has_caught_up { queue.outage.take() } else { None };
        drop(queue);
        self.changed.notify_all();
        if let Some(dropped) = ended {
            self.warn(&format!("writing {} again; records dropped: {dropped}", self.name));
        }
    }

    /// Reports a failed write, and sleeps until the next attempt is due.
    fn on_failed(&self, error: &io::Error) {
        let mut queue = self.lock();
        (queue.failing, queue.writing) = (!queue.retry_now, None);
        let is_new_outage = queue.begin_outage();
        drop(queue);
        self.changed.notify_all();
        if is_new_outage {
            self.warn_of_outage(&error.to_string());
        }
        let should_wait = |queue: &mut Queue| !queue.closed && !queue.retry_now;
        self.changed.wait_while_for(&mut self.lock(), should_wait, RETRY_INTERVAL);
    }

    fn warn_of_outage(&self, cause: &str) {
        let (name, mib) = (&self.name, CAPACITY >> 20);
        self.warn(&format!("cannot write {name}: {cause}; keeping up to {mib} MiB in memory"));
    }

    fn warn(&self, line: &str) {
        tracing::warn!("{line}");
        if let Some(echo) = ECHO.get().filter(|_| self.echoes) {
            echo(line);
        }
    }
}

/// Like `write_all`, but leaves what was not written in `rest`.
fn write_rest(to: &mut impl Write, rest: &mut &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        match to.write(rest) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => *rest = &rest[written..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    to.flush()
}
