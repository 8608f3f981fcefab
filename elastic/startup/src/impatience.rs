//! Bounds the waits for buckets in a command that only estimates. A job would retry for minutes.

use std::{
    sync::{
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::Duration,
};

/// How long one read may take.
pub const TIMEOUT: Duration = Duration::from_secs(5);

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static HAS_TIMED_OUT: AtomicBool = AtomicBool::new(false);

/// Makes [`promptly`] give up, for the rest of this process.
pub fn enable() {
    IS_ENABLED.store(true, Relaxed);
}

/// `None` if `read` takes too long, or an earlier one has. It then goes on in the background, until
/// the command exits.
pub fn promptly<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    if !IS_ENABLED.load(Relaxed) {
        return Some(read());
    }
    if HAS_TIMED_OUT.load(Relaxed) {
        return None;
    }
    let (done, result) = mpsc::channel();
    thread::Builder::new().spawn(move || _ = done.send(read())).ok()?;
    let result = result.recv_timeout(TIMEOUT).ok();
    if result.is_none() {
        HAS_TIMED_OUT.store(true, Relaxed);
        // Nobody waits for that read any more.
        dcp::storage::report_waits(None);
    }
    result
}
