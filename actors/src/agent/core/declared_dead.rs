//! Nodes that an operator or a scheduler has declared dead, with `elastic evict`.
//!
//! A declaration must work without a quorum, so it is sent to all peers instead of being committed.
//! It only ends waits for silent nodes. A wrong declaration can cost a rollback, but fences nobody.

use std::{collections::BTreeMap, time::Duration};

use job::state::JobState;
use job_types::NodeId;

/// When each node was declared dead.
#[derive(Debug, Default)]
pub(super) struct DeclaredDead(BTreeMap<NodeId, Duration>);

impl DeclaredDead {
    pub(super) fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.0.keys()
    }

    pub(super) fn insert(&mut self, node: NodeId, now: Duration) {
        self.0.insert(node, now);
    }

    /// Forgets the nodes that the job no longer waits for, and the wrong declarations: those from
    /// before `cutoff` whose node the leader has still not evicted.
    pub(super) fn prune(&mut self, job: &JobState, cutoff: Duration) {
        self.0.retain(|node, at| {
            let is_wrong = *at < cutoff && job.nodes.get(node).is_some_and(|node| node.is_live());
            job::era::counts_on(job, node) && !is_wrong
        });
    }
}
