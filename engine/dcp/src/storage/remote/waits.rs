//! Tells the user that a command waits for a bucket, which would otherwise look like a hang.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const FIRST_REPORT: Duration = Duration::from_secs(6);
const INTERVAL: Duration = Duration::from_secs(8);

static REPORTER: Mutex<Option<Reporter>> = Mutex::new(None);

struct Reporter {
    print: fn(&str),
    due: Instant,
}

/// Passes a line to `print` every few seconds while a bucket does not answer. `None` ends that.
pub fn report_waits(print: Option<fn(&str)>) {
    *REPORTER.lock() = print.map(|print| Reporter { print, due: Instant::now() });
}

/// A request to `bucket` has `waited` so long for an answer.
pub(super) fn note(bucket: &str, waited: Duration) {
    if waited >= FIRST_REPORT
        && let Some(reporter) = REPORTER.lock().as_mut().filter(|it| it.due <= Instant::now())
    {
        reporter.due = Instant::now() + INTERVAL;
        (reporter.print)(&format!("{bucket} does not answer; retrying"));
    }
}
