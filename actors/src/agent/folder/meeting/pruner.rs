//! Decides when the leader deletes the addresses of former members from the checkpoint folder.

use std::{
    collections::BTreeMap,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use dcp::Folder;
use job::state::JobState;
use job_types::Incarnation;

use crate::clock;

/// The least time between two passes. The first pass waits too, so that an era's nodes can join.
const INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Pruner {
    due: Duration,
    /// The members at the latest pass.
    members: Vec<Incarnation>,
    /// How many nodes had been admitted by then. Some may come and go between two passes.
    admissions: u64,
    /// The thread of the latest pass, which returns whether it succeeded.
    pass: Option<JoinHandle<bool>>,
}

impl Pruner {
    pub(crate) fn new() -> Self {
        Self { due: clock::now() + INTERVAL, members: Vec::new(), admissions: 0, pass: None }
    }

    /// Starts a pass if a node has come or gone. It has its own thread, so that slow storage
    /// delays neither the storage heartbeat nor the agent's exit.
    pub(crate) fn poll(&mut self, folder: &Arc<Folder>, job: &JobState, now: Duration) {
        if now < self.due || self.pass.as_ref().is_some_and(|pass| !pass.is_finished()) {
            return;
        }
        self.due = now + INTERVAL;
        // Keep the nodes of the last sealed mesh: even an evicted one may hold the newest state.
        let holders = job.sealed_members.iter().filter_map(|it| job.nodes.get_key_value(&it.node));
        let nodes: BTreeMap<_, _> = job.live_nodes().chain(holders).collect();
        let members: Vec<_> = nodes.values().map(|node| node.incarnation).collect();
        let has_failed = self.pass.take().is_some_and(|pass| !pass.join().unwrap_or(false));
        if members == self.members && job.incarnations == self.admissions && !has_failed {
            return;
        }
        self.members = members;
        self.admissions = job.incarnations;
        let addresses =
            nodes.into_iter().map(|(name, node)| (name.clone(), node.address)).collect();
        let folder = Arc::clone(folder);
        let pass = move || {
            super::prune(&folder, &addresses)
                .inspect_err(|error| tracing::debug!(%error, "cannot prune the nodes' addresses"))
                .is_ok()
        };
        self.pass = thread::Builder::new().name("prune-addresses".into()).spawn(pass).ok();
    }
}

#[cfg(test)]
mod tests {
    use job::plan::Timestamp;
    use job_types::{Era, NodeId};

    use super::*;
    use crate::agent::folder::{
        ledger::tests::spec,
        meeting::{SPARE, entries, leave},
    };

    #[test]
    fn nodes_that_come_and_go_between_two_passes_are_pruned() {
        let root = tempfile::tempdir().unwrap();
        let folder = Arc::new(Folder::open(root.path()).unwrap());
        let mut job = JobState::found(spec(), Era(0), Timestamp(0));
        for port in 1..30 {
            let node = NodeId::new(format!("n{port}")).unwrap();
            leave(&folder, &node, ([10, 0, 0, 1], port).into()).unwrap();
            job.incarnations += 1;
        }

        let mut pruner = Pruner::new();
        pruner.poll(&folder, &job, pruner.due);
        assert!(pruner.pass.expect("a pass has started").join().unwrap());
        assert_eq!(entries(&folder).unwrap().len(), SPARE);
    }
}
