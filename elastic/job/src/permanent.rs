//! Permanent checkpoints, which retention neither deletes nor counts.

use std::collections::BTreeSet;

use crate::{Step, state::JobState};

impl JobState {
    /// The first regular checkpoint at or after each multiple of `interval`, unless it is 0.
    /// A save that is postponed or interrupted is repeated at a later step.
    pub(crate) fn permanent(&self, interval: u64) -> BTreeSet<Step> {
        if interval == 0 {
            return BTreeSet::new();
        }
        let regular = self.checkpoints.keys().filter(|step| !self.is_recovery_checkpoint(**step));
        let mut period = 0;
        regular
            .filter(|step| std::mem::replace(&mut period, step.0 / interval) < step.0 / interval)
            .copied()
            .collect()
    }
}
