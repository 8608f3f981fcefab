//! Decides when the leader prunes the nodes' addresses.

use std::{
    collections::BTreeMap,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use dcp::Folder;
use job::{Incarnation, unstable::JobState};

use crate::clock;

/// The shortest time between two passes. The first waits too, until an era's nodes have joined.
const INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Pruner {
    due: Duration,
    /// The members at the latest pass.
    members: Vec<Incarnation>,
    /// That pass, which returns whether it succeeded.
    pass: Option<JoinHandle<bool>>,
}

impl Pruner {
    pub(crate) fn new() -> Self {
        Self { due: clock::now() + INTERVAL, members: Vec::new(), pass: None }
    }

    /// Starts a pass if the members have changed. It has its own thread, so that slow storage
    /// delays neither the storage heartbeat nor the agent's exit.
    pub(crate) fn poll(&mut self, folder: &Arc<Folder>, job: &JobState, now: Duration) {
        if now < self.due || self.pass.as_ref().is_some_and(|pass| !pass.is_finished()) {
            return;
        }
        self.due = now + INTERVAL;
        // An evicted node may still hold the newest state.
        let holders = job.sealed_members.iter().filter_map(|it| job.nodes.get_key_value(&it.node));
        let nodes: BTreeMap<_, _> = job.live_nodes().chain(holders).collect();
        let members: Vec<_> = nodes.values().map(|node| node.incarnation).collect();
        let has_failed = self.pass.take().is_some_and(|pass| !pass.join().unwrap_or(false));
        if members == self.members && !has_failed {
            return;
        }
        self.members = members;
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
