//! Counts the stop signals that a launcher (`--standalone` or `--restart`) has received.

use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

static COUNT: AtomicU32 = AtomicU32::new(0);

/// 1 after the first stop signal, and one more for each later SIGINT.
pub(super) fn count() -> u32 {
    COUNT.load(Ordering::Relaxed)
}

pub(super) fn listen() -> Result<()> {
    let action =
        SigAction::new(SigHandler::Handler(interrupted), SaFlags::SA_RESTART, SigSet::empty());
    for signal in super::stop_signals() {
        // SAFETY: the handler only adds to an atomic.
        unsafe { sigaction(signal, &action) }.context("cannot listen for signals")?;
    }
    Ok(())
}

extern "C" fn interrupted(signal: i32) {
    // Schedulers repeat SIGTERM, which must not cut the save short.
    match signal == Signal::SIGINT as i32 {
        true => COUNT.fetch_add(1, Ordering::Relaxed),
        false => COUNT.fetch_max(1, Ordering::Relaxed),
    };
}
