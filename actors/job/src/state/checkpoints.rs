//! The committed checkpoints, and the commands that add and remove them. *Recovery* checkpoints
//! rotate outside `checkpoint.keep_latest_k`. A step is *official* if no rollback has undone it.

use std::collections::BTreeSet;

use job_types::Step;

use super::CheckpointRecord;
use crate::{plan::Timestamp, state::JobState, vocabulary::Event};

/// The bytes of file lists that the state holds. One list of 4,096 ranks has about 220 kB.
const MAX_LIST_BYTES: usize = 1 << 20;

impl JobState {
    /// Leaves the file lists of older checkpoints to the ledger, because every joining node gets
    /// the state in one message. The newest two always keep theirs.
    pub(super) fn trim_file_lists(&mut self) {
        let mut bytes = 0;
        for (age, record) in self.checkpoints.values_mut().rev().enumerate() {
            bytes += record.files.len();
            if age >= 2 && bytes > MAX_LIST_BYTES {
                record.files = Vec::new();
            }
        }
    }

    pub(crate) fn saved_step(&self) -> Step {
        self.checkpoints.keys().next_back().copied().unwrap_or_default()
    }

    /// The first regular checkpoint at or after each multiple of `interval`, unless it is 0.
    /// Retention neither deletes nor counts them. A save that is postponed or interrupted is
    /// repeated at a later step.
    pub(crate) fn permanent(&self, interval: u64) -> BTreeSet<Step> {
        if interval == 0 {
            return BTreeSet::new();
        }
        let regular = self.checkpoints.keys().filter(|step| !self.is_recovery_checkpoint(**step));
        let mut seen_periods = BTreeSet::from([0]);
        let begins_period = |step: &Step| seen_periods.insert(step.0 / interval);
        regular.copied().filter(begins_period).collect()
    }

    pub(super) fn commit_checkpoint(
        &mut self,
        step: Step,
        record: CheckpointRecord,
        is_recovery: bool,
        stall_micros: u64,
        at: Timestamp,
    ) -> Option<Vec<Event>> {
        // The files of a save that a newer one has overtaken may already be deleted.
        let is_overtaken = self.checkpoints.keys().next_back() >= Some(&step);
        if is_overtaken || !self.is_official(record.era, record.generation, step) {
            return None;
        }
        self.committed = self.committed.max(step);
        self.worker_errors.on_step(step);
        self.incidents.stall(at, stall_micros);
        let stage = record.stage.clone();
        self.checkpoints.insert(step, record);
        self.trim_file_lists();
        self.saved = Some((step, at));
        if is_recovery {
            self.mark_for_recovery(&stage);
        }
        Some(vec![Event::CheckpointCommitted { step, stage, at }])
    }

    pub(super) fn retire(&mut self, step: Step) -> Option<Vec<Event>> {
        self.checkpoints.remove(&step)?;
        Some(vec![Event::CheckpointRetired { step }])
    }

    pub(super) fn distrust(&mut self, step: Step, why: String) -> Option<Vec<Event>> {
        self.checkpoints.remove(&step)?;
        self.distrusted = self.distrusted.max(Some(step));
        Some(vec![Event::CheckpointDistrusted { step, why }])
    }
}
