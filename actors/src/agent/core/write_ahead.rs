//! Delays a seal that leaves out silent ranks until the storage heartbeat names the seal (GRAY-1).
//!
//! If the leader pauses right after sealing, the silent ranks still learn that they are behind, and
//! start no era from their old state. A failing folder delays the seal only briefly (STORE-1).

use std::time::Duration;

use job::{deadlines::Deadline, era::SealId};

use super::Context;

#[derive(Default)]
pub(super) struct WriteAhead {
    delayed: SealId,
    delayed_since: Duration,
    /// The newest seal in a storage heartbeat whose write has ended.
    pub(super) written: SealId,
}

impl Context {
    /// The seal that the next storage heartbeat names.
    pub(super) fn next_seal(&self) -> SealId {
        job::era::newest_seal(&self.job).max(self.write_ahead.delayed)
    }

    /// Whether the newest plan may be sealed now. If not, the next storage heartbeat names it.
    pub(super) fn may_seal(&mut self) -> bool {
        let seal = (self.job.era, self.job.generation());
        if !self.job.has_silent_ranks() {
            return true;
        }
        if self.write_ahead.delayed != seal {
            self.write_ahead.delayed = seal;
            self.write_ahead.delayed_since = self.now();
        }
        self.write_ahead.written >= seal
            || self.since(self.write_ahead.delayed_since) > Deadline::WriteAhead.of(&self.timeouts)
    }
}
