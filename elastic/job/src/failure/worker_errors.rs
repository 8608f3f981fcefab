//! The nodes whose workers had a fatal error at one step (BLAME-1). Such a node exits, so the job
//! has to remember this across restarts of nodes, and across eras.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Incarnation, NodeId, Step, state::JobState};

/// Bounds the record of a fleet whose nodes keep coming with new names.
const MAX_NODES: usize = 1024;

/// How often each node has exited for a fatal error at the step of the latest such error.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct WorkerErrors {
    step: Step,
    counts: BTreeMap<NodeId, u32>,
}

impl WorkerErrors {
    pub(crate) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    pub(crate) fn counts(&self) -> &BTreeMap<NodeId, u32> {
        &self.counts
    }

    /// Counts an error. One at another step starts a new record.
    pub(crate) fn add(&mut self, node: NodeId, step: Step) {
        if step != self.step {
            *self = Self { step, counts: BTreeMap::new() };
        }
        if self.counts.len() < MAX_NODES || self.counts.contains_key(&node) {
            let count = self.counts.entry(node).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// Whether an error at `step` would repeat an earlier one.
    pub(crate) fn has_error_at(&self, step: Step) -> bool {
        self.step == step && !self.is_empty()
    }
}

impl JobState {
    /// The node with the most errors at a step that the job has yet to get past, and their number.
    pub(crate) fn most_failing_node(&self) -> Option<(&NodeId, u32)> {
        let WorkerErrors { step, counts } = &self.ext().worker_errors;
        if self.committed > *step {
            return None;
        }
        counts.iter().map(|(node, count)| (node, *count)).max_by_key(|(_, count)| *count)
    }

    /// Returns whether the command fits. The node's removal follows it, so it applies only once.
    pub(crate) fn record_worker_error(
        &mut self,
        name: NodeId,
        incarnation: Incarnation,
        step: Step,
    ) -> bool {
        let node = self.nodes.get(&name);
        let fits = node.is_some_and(|node| node.is_live() && node.incarnation == incarnation);
        if fits {
            self.ext_mut().worker_errors.add(name, step);
        }
        fits
    }
}
