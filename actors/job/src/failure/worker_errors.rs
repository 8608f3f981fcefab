//! The nodes whose workers failed at one step (BLAME-1). A node exits after a fatal error, so the
//! job has to remember this across restarts of nodes, and across eras.

use std::collections::BTreeMap;

use job_types::{Generation, Incarnation, NodeId, Step};
use serde::{Deserialize, Serialize};

use crate::state::JobState;

/// Bounds the record of a fleet whose nodes keep coming with new names.
const MAX_NODES: usize = 1024;

/// A worker's fatal error or crash.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WorkerFailure {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) generation: Generation,
    /// The steps that the worker had applied.
    pub(crate) step: Step,
    /// Its node exits. After a crash, only the worker is replaced.
    pub(crate) is_fatal: bool,
}

/// How often each node's workers have failed at the step of the latest failure.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct WorkerErrors {
    step: Step,
    nodes: BTreeMap<NodeId, Counts>,
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Counts {
    /// Fatal errors and crashes.
    all: u32,
    has_fatal: bool,
    /// The latest failure, with its `is_fatal`. Workers of a node that fail together count once.
    latest: Option<(Incarnation, Generation, bool)>,
}

impl WorkerErrors {
    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns false for a repeat, or if the record is full. Another step starts a new record.
    pub(crate) fn add(&mut self, failure: &WorkerFailure) -> bool {
        let id = Some((failure.incarnation, failure.generation, failure.is_fatal));
        if self.nodes.get(&failure.node).is_some_and(|counts| counts.latest == id) {
            return false;
        }
        if failure.step != self.step {
            *self = Self { step: failure.step, nodes: BTreeMap::new() };
        }
        if self.nodes.len() >= MAX_NODES && !self.nodes.contains_key(&failure.node) {
            return false;
        }
        let counts = self.nodes.entry(failure.node.clone()).or_default();
        counts.all = counts.all.saturating_add(1);
        counts.has_fatal |= failure.is_fatal;
        counts.latest = id;
        true
    }

    /// Forgets failures that the job has got past by completing `step`.
    pub(crate) fn on_step(&mut self, step: Step) {
        if step > self.step {
            *self = Self::default();
        }
    }

    /// Forgets the IDs of the latest failures: a new era reuses incarnations and generations.
    pub(crate) fn on_new_era(&mut self) {
        self.nodes.values_mut().for_each(|counts| counts.latest = None);
    }

    pub(crate) fn with_fatal_errors(&self) -> Vec<&NodeId> {
        self.nodes.iter().filter(|(_, counts)| counts.has_fatal).map(|(node, _)| node).collect()
    }

    pub(crate) fn nodes_beyond(&self, limit: u32) -> usize {
        self.nodes.values().filter(|counts| counts.all > limit).count()
    }

    pub(crate) fn has_fatal_error_at(&self, step: Step) -> bool {
        self.step == step && !self.with_fatal_errors().is_empty()
    }

    /// How many more failures a node has than any other.
    pub(crate) fn excess(&self, node: &NodeId) -> u32 {
        let own = self.nodes.get(node).map_or(0, |counts| counts.all);
        let others = self.nodes.iter().filter(|(other, _)| *other != node);
        own.saturating_sub(others.map(|(_, counts)| counts.all).max().unwrap_or(0))
    }
}

impl JobState {
    /// The node that has failed most at a step that the job has yet to get past, and how often.
    pub(crate) fn most_failing_node(&self) -> Option<(&NodeId, u32)> {
        let WorkerErrors { step, nodes } = &self.worker_errors;
        if self.committed > *step {
            return None;
        }
        nodes.iter().map(|(node, counts)| (node, counts.all)).max_by_key(|(_, count)| *count)
    }

    /// Forgets a node's failures when it is readmitted, or another machine takes its ID. An excess
    /// of at most `max_failures` stays, because the job and not the node may have caused it.
    pub(crate) fn forget_worker_failures(&mut self, node: &NodeId) {
        let excess = self.worker_errors.excess(node);
        if excess <= self.spec.max_failures {
            return;
        }
        self.worker_errors.nodes.remove(node);
        self.failures_in_a_row = self.failures_in_a_row.saturating_sub(excess);
        self.trim_excused(); // Counts that are part of `failures_in_a_row` must not exceed it.
    }

    /// Counts a failure, unless it is stale or already counted. Returns whether it did.
    pub(crate) fn record_worker_failure(&mut self, failure: &WorkerFailure) -> bool {
        let node = self.nodes.get(&failure.node);
        node.is_some_and(|node| node.is_live() && node.incarnation == failure.incarnation)
            && failure.generation == self.generation()
            && self.worker_errors.add(failure)
    }
}
