//! How long NCCL takes to replace a mesh. The times are the process's, which has one GPU.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

static TIMES: Mutex<SetupTimes> = Mutex::new(SetupTimes::ZERO);

/// The time that this process has spent on each part of NCCL's setup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetupTimes {
    /// Aborting and freeing earlier communicators.
    pub free: Duration,
    /// Creating communicators, also in the background.
    pub create: Duration,
    /// The first transfers, in which NCCL connects the peers.
    pub contact: Duration,
}

impl SetupTimes {
    const ZERO: Self =
        Self { free: Duration::ZERO, create: Duration::ZERO, contact: Duration::ZERO };

    /// Returns the times since the previous call.
    pub fn take() -> Self {
        std::mem::replace(&mut TIMES.lock(), Self::ZERO)
    }

    pub(super) fn add(change: impl FnOnce(&mut Self)) {
        change(&mut TIMES.lock());
    }
}

/// Times a mesh's first transfers, until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct FirstTransfer(Instant);

impl FirstTransfer {
    /// Starts the timer.
    pub fn begin() -> Self {
        Self(Instant::now())
    }
}

impl Drop for FirstTransfer {
    fn drop(&mut self) {
        SetupTimes::add(|times| times.contact += self.0.elapsed());
    }
}
