//! Progress on standard error: one updating line on a terminal, occasional lines in a log.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use common::{
    console,
    print::{bytes, grouped},
};
use indicatif::ProgressBar;

use super::input::Input;

const TERMINAL_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Progress<'a> {
    bytes_read: &'a AtomicU64,
    /// Unknown with a pipe.
    total: Option<u64>,
    line: ProgressBar,
    shown: Instant,
}

impl<'a> Progress<'a> {
    pub(super) fn new(inputs: &[Input], bytes_read: &'a AtomicU64) -> Self {
        let total = inputs.iter().map(|input| input.bytes).sum();
        Self { bytes_read, total, line: ProgressBar::new_spinner(), shown: Instant::now() }
    }

    pub(super) fn update(&mut self, tokens: u64) {
        let is_log = self.line.is_hidden();
        if self.shown.elapsed() < if is_log { LOG_INTERVAL } else { TERMINAL_INTERVAL } {
            return;
        }
        self.shown = Instant::now();
        let read = bytes(self.bytes_read.load(Ordering::Relaxed));
        let total = self.total.map(|total| format!(" of {}", bytes(total))).unwrap_or_default();
        let text = format!("preparing: {read}{total} read, {} tokens", grouped(tokens));
        if is_log {
            console::err(&format!("elastic: {text}"));
        } else {
            self.line.set_message(text);
        }
    }
}
