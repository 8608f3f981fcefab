//! Builds the page's timeline of when each node trained, stood by or was absent.

use std::collections::{BTreeMap, BTreeSet};

use job::{incident::History, stored::without_layout, vocabulary::Event};
use job_types::{Incarnation, NodeId};
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Training,
    Standby,
    Absent,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Nodes<'a> {
    #[serde(skip)]
    era: u32,
    /// The node of each rank in the newest plan.
    #[serde(skip)]
    mesh: &'a [NodeId],
    #[serde(skip)]
    incarnations: BTreeMap<&'a NodeId, Incarnation>,
    /// Each node's state changes, as (time, new state, cause).
    changes: BTreeMap<&'a NodeId, Vec<(u64, State, String)>>,
}

impl<'a> Nodes<'a> {
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) fn event(&mut self, era: u32, event: &'a Event) {
        match event {
            Event::NodeAdmitted { node, incarnation, at, .. } => {
                if std::mem::replace(&mut self.era, era) != era {
                    self.remove_all(at.0, "the job restarted");
                    self.incarnations.clear();
                }
                // A silent node may return to a mesh that has waited for it.
                let returns = self.incarnations.insert(node, *incarnation) == Some(*incarnation);
                let trains = returns && self.mesh.contains(node);
                self.set(node, at.0, if trains { State::Training } else { State::Standby }, "");
            }
            Event::NodeEvicted { node, cause, at, .. }
            | Event::NodeRefused { node, cause, at, .. } => {
                self.set(node, at.0, State::Absent, cause)
            }
            Event::Planned { mesh, reason, at, .. } => {
                self.mesh = mesh;
                let mesh: BTreeSet<_> = mesh.iter().collect();
                for (node, changes) in &mut self.changes {
                    let trained = changes.last().is_some_and(|last| last.1 == State::Training);
                    if trained && !mesh.contains(node) {
                        changes.push((at.0, State::Standby, without_layout(reason)));
                    }
                }
                mesh.into_iter().for_each(|node| self.set(node, at.0, State::Training, ""));
            }
            Event::JobStopped { at }
            | Event::JobFinished { at, .. }
            | Event::JobFailed { at, .. } => {
                self.remove_all(at.0, "");
            }
            Event::DigestsRecorded { .. }
            | Event::NodeTolerated { .. }
            | Event::ReformingSet(_)
            | Event::TokenAdded { .. }
            | Event::TokenRevoked { .. }
            | Event::NodeHeldBack { .. }
            | Event::NodeExcluded { .. }
            | Event::NodeReadmitted { .. }
            | Event::LayoutChosen { .. }
            | Event::NodePreempted { .. }
            | Event::NodeLeaving { .. }
            | Event::Sealed { .. }
            | Event::Resumed { .. }
            | Event::CheckpointCommitted { .. }
            | Event::CheckpointRetired { .. }
            | Event::CheckpointDistrusted { .. }
            | Event::JobStopping { .. }
            | Event::JobStarted { .. }
            | Event::LossExploded { .. }
            | Event::LossRecovered { .. } => {}
        }
    }

    /// If there were no logs, derives the timeline from the meshes before and after each incident.
    pub(super) fn fill_from(&mut self, history: &'a History, end: Option<u64>) {
        if !self.changes.is_empty() {
            return;
        }
        let incidents = history.incidents.list();
        let latest_mesh = history.incidents.ranks();
        let first = incidents.first().map_or(latest_mesh, |first| &first.mesh_before);
        first.iter().for_each(|node| self.set(node, history.founded.0, State::Training, ""));
        for incident in incidents {
            let after = BTreeSet::from_iter(&incident.mesh_after);
            let cause = if incident.failure { incident.cause.as_str() } else { "" };
            for node in incident.mesh_before.iter().filter(|node| !after.contains(node)) {
                self.set(node, incident.noticed.0, State::Absent, cause);
            }
            for node in after {
                self.set(node, incident.planned.0, State::Training, "");
            }
        }
        if let Some(end) = end {
            self.remove_all(end, "");
        }
    }

    fn remove_all(&mut self, at: u64, cause: &'a str) {
        for node in self.changes.keys().copied().collect::<Vec<_>>() {
            self.set(node, at, State::Absent, cause);
        }
    }

    fn set(&mut self, node: &'a NodeId, at: u64, state: State, cause: &'a str) {
        let changes = self.changes.entry(node).or_default();
        if changes.last().is_none_or(|last| last.1 != state) {
            changes.push((at, state, without_layout(cause)));
        }
    }
}
