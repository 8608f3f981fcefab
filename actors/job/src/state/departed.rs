//! Bounds the records of departed nodes. A spot fleet goes through thousands of host names.

use std::collections::BTreeSet;

use job_types::Incarnation;

use crate::state::{JobState, Standing};

/// Records of departed nodes that are kept, beside those of the latest meshes and of refused nodes.
const KEPT: usize = 1024;
/// Admissions between two passes over all nodes.
const INTERVAL: u64 = 64;

impl JobState {
    /// Drops the earliest incarnations. Call it after each admission.
    pub(crate) fn forget_departed(&mut self) {
        if self.nodes.len() <= KEPT || !self.incarnations.is_multiple_of(INTERVAL) {
            return;
        }
        let gone = self.nodes.values().filter(|node| matches!(node.standing, Standing::Gone(_)));
        let mut gone: BTreeSet<_> = gone.map(|node| node.incarnation).collect();
        self.latest_workers().for_each(|worker| _ = gone.remove(&worker.incarnation));
        let surplus: BTreeSet<_> = gone.into_iter().rev().skip(KEPT).collect();
        self.nodes.retain(|_, node| !surplus.contains(&node.incarnation));
    }

    /// Whether an incarnation has no record because it was dropped, and not because it is too new.
    pub(crate) fn has_forgotten(&self, incarnation: Incarnation) -> bool {
        self.nodes.len() > KEPT && incarnation.0 <= self.incarnations
    }
}
