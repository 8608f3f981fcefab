//! Nodes that an operator or a scheduler has declared dead, with `elastic evict`.
//!
//! A declaration must work without a quorum, so it is sent to all peers instead of being committed.
//! It only ends waits for silent nodes. A wrong one can cost a rollback, but fences nothing.

use std::{collections::BTreeMap, time::Duration};

use job::{
    NodeId,
    unstable::{JobState, era},
};

/// When each node was declared dead.
#[derive(Debug, Default)]
pub(super) struct Declared(BTreeMap<NodeId, Duration>);

impl Declared {
    pub(super) fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.0.keys()
    }

    pub(super) fn insert(&mut self, node: NodeId, now: Duration) {
        self.0.insert(node, now);
    }

    /// Forgets nodes that no longer matter, and members that a leader has not evicted although they
    /// were declared before `refuted`.
    pub(super) fn prune(&mut self, job: &JobState, refuted: Duration) {
        self.0.retain(|node, at| {
            let answers = *at < refuted && job.nodes.get(node).is_some_and(|of| of.is_live());
            era::counts_on(job, node) && !answers
        });
    }
}
