//! Slows a real trainer down, through one of the breakpoints of `elastic chaos`.
//!
//! A tiny model takes hundreds of steps a second. Without a pace, it would use all CPUs while a test
//! waits for a timeout, or finish before the test's fault.

use std::{
    fs,
    path::PathBuf,
    sync::mpsc::{self, RecvTimeoutError, Sender},
    thread,
    time::Duration,
};

/// Lets the workers pass a breakpoint once per period, until it is dropped.
#[derive(Debug)]
pub struct Pacer(Sender<Duration>);

impl Pacer {
    /// `breakpoint` is a file in the folder of [`actors::breakpoint::VARIABLE`]. The folder may be
    /// created later.
    #[must_use]
    pub fn start(breakpoint: PathBuf, mut period: Duration) -> Self {
        let (sender, periods) = mpsc::channel();
        // A worker appends to the file, and waits until it is empty or gone.
        _ = fs::write(&breakpoint, "");
        thread::spawn(move || {
            loop {
                match periods.recv_timeout(period) {
                    Ok(next) => period = next,
                    Err(RecvTimeoutError::Timeout) => _ = fs::write(&breakpoint, ""),
                    Err(RecvTimeoutError::Disconnected) => break,
                }
            }
            _ = fs::remove_file(&breakpoint);
        });
        Self(sender)
    }

    /// Changes the period.
    pub fn set(&self, period: Duration) {
        _ = self.0.send(period);
    }
}
