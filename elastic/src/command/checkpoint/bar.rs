//! How far a long read or write is: a bar on a terminal, and lines in a log.

use std::{
    io::IsTerminal,
    time::{Duration, Instant},
};

use common::{console, print::bytes};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;

/// What is over sooner is not worth a line.
const BLINK: Duration = Duration::from_millis(300);
/// Times a second that the line is drawn.
const RATE: u8 = 10;
/// Between two lines in a log.
const INTERVAL: Duration = Duration::from_secs(30);

/// Threads may share it. Dropped, it leaves nothing behind.
pub(super) struct Bar(ProgressBar, Option<Lines>);

impl Bar {
    pub(super) fn new(what: &'static str) -> Self {
        let bar = ProgressBar::hidden().with_message(what);
        let parts = "{msg} {wide_bar} {decimal_bytes} of {decimal_total_bytes}, {decimal_bytes_per_sec}, {eta} left";
        if let Ok(style) = ProgressStyle::with_template(parts) {
            bar.set_style(style);
        }
        Self(bar, (!std::io::stderr().is_terminal()).then(|| Lines::new(what)))
    }

    /// So many bytes are done, of so many.
    pub(super) fn set(&self, done: u64, total: u64) {
        if let Some(lines) = &self.1 {
            return lines.set(done, total);
        }
        self.0.set_length(total);
        self.0.set_position(done);
        if self.0.is_hidden() && self.0.elapsed() > BLINK {
            self.0.set_draw_target(ProgressDrawTarget::stderr_with_hz(RATE));
        }
    }
}

/// A line on standard error from time to time, for logs. Threads may share it.
pub(in crate::command) struct Lines {
    what: &'static str,
    last: Mutex<Instant>,
}

impl Lines {
    pub(in crate::command) fn new(what: &'static str) -> Self {
        Self { what, last: Mutex::new(Instant::now()) }
    }

    /// So many bytes are done, of so many.
    pub(in crate::command) fn set(&self, done: u64, total: u64) {
        if let Some(line) = self.due(done, total, Instant::now()) {
            console::err(&line);
        }
    }

    fn due(&self, done: u64, total: u64, now: Instant) -> Option<String> {
        let mut last = self.last.lock();
        (now.duration_since(*last) >= INTERVAL).then(|| {
            *last = now;
            format!("elastic: {}: {} of {}", self.what, bytes(done), bytes(total))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_gets_one_line_in_each_interval() {
        let (lines, later) = (Lines::new("writing"), Instant::now() + INTERVAL);
        let expected = format!("elastic: writing: {} of {}", bytes(5), bytes(9));
        assert_eq!(lines.due(5, 9, later), Some(expected));
        assert_eq!(lines.due(6, 9, later + INTERVAL / 2), None);
        assert!(lines.due(7, 9, later + INTERVAL).is_some());
    }
}
