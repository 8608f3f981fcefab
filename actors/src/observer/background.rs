//! Writes a worker's log on a background thread. A slow disk delays a write by at most 0.5 s.

use std::{
    io::{self, Write},
    sync::OnceLock,
};

use appender::Appender;

/// A worker's standard error, which is its log file. Lines reach a healthy disk before the write
/// returns, so the last ones before a crash are there.
#[must_use]
pub fn worker_log() -> impl Write {
    WorkerLog
}

struct WorkerLog;

impl Write for WorkerLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        static STDERR: OnceLock<io::Result<Appender>> = OnceLock::new();
        match STDERR.get_or_init(|| Appender::stream("the worker's log", io::stderr())) {
            Ok(appender) => appender.append_and_wait(bytes),
            Err(_) => return io::stderr().write(bytes),
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
