//! Tells a read that hangs from a process that is busy with something else.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

static READS: Mutex<Reads> = Mutex::new(Reads { in_flight: 0, moved_at: None });

struct Reads {
    in_flight: usize,
    /// `None` while no read is in flight.
    moved_at: Option<Instant>,
}

/// For how long this process has waited for reads of folders and buckets without getting a byte.
/// Zero while it waits for none. A retry does not reset it.
#[must_use]
pub fn read_stall() -> Duration {
    reads().moved_at.map_or(Duration::ZERO, |at| at.elapsed())
}

/// A read in flight, until it is dropped.
pub(super) struct Reading(());

impl Reading {
    pub(super) fn begin() -> Self {
        let mut reads = reads();
        reads.in_flight += 1;
        reads.moved_at.get_or_insert_with(Instant::now);
        Self(())
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        reads().in_flight -= 1;
        note_received();
    }
}

pub(super) fn note_received() {
    let mut reads = reads();
    reads.moved_at = (reads.in_flight > 0).then(Instant::now);
}

fn reads() -> MutexGuard<'static, Reads> {
    READS.lock()
}
