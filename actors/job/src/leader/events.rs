//! Updates the leader's unreplicated state with each event that the Raft log commits.
//! The wait for old leases and the grace for unheard nodes count from `evicted_at`.

use std::collections::BTreeSet;

use job_types::NodeId;

use super::{Leader, Moment, heartbeats::ready_workers, news::Awaited};
use crate::{failure::FailureKind, vocabulary::Event};

impl Leader {
    /// Takes a committed event, and its [`Event::failure_kind`].
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn on_event(&mut self, event: &Event, kind: Option<FailureKind>, at: Moment) {
        match event {
            Event::NodeEvicted { node, .. } | Event::NodeRefused { node, .. } => {
                self.on_removal(node, kind, at);
            }
            Event::NodeAdmitted { .. } => {
                self.view.evicted_at = at.now; // The node may replace an earlier process.
                self.view.quiet_since = at.now; // The set of ready workers is about to change.
            }
            Event::Planned { generation, mesh, failure, .. } => {
                let before = std::mem::replace(&mut self.mesh, mesh.clone());
                // Await each rank's answer to the plan. Some answers may have arrived already.
                self.awaited = Awaited::new(*generation, mesh);
                self.view.heard.values().for_each(|heard| self.awaited.hear(&heard.heartbeat));
                if *failure {
                    self.record_losses(before, at);
                }
            }
            // Forgives the mesh's nodes their broken links, and notes at which step each entered.
            Event::Resumed { step, .. } => self.reputation.hold(&self.mesh, *step),
            Event::CheckpointCommitted { step, .. } => {
                self.assembled.retain(|(saved_step, ..)| saved_step > step);
                self.view.verified.remove(step);
            }
            Event::CheckpointRetired { step } | Event::CheckpointDistrusted { step, .. } => {
                self.view.verified.remove(step);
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
            | Event::NodeLeaving { .. }
            | Event::Sealed { .. }
            | Event::JobStopping { .. }
            | Event::JobStopped { .. }
            | Event::JobStarted { .. }
            | Event::JobFinished { .. }
            | Event::JobFailed { .. }
            | Event::LossExploded { .. }
            | Event::NodePreempted { .. }
            | Event::LossRecovered { .. } => {}
        }
    }

    fn on_removal(&mut self, node: &NodeId, kind: Option<FailureKind>, at: Moment) {
        self.view.evicted_at = at.now;
        if kind == Some(FailureKind::BrokenLinks) {
            self.reputation.broke(node, at.now);
            // `planned` is the generation that the planner last ran in. No event sets it.
            if let Some(diagnosis) = &self.view.diagnosis
                && diagnosis.generation == self.planned
                && diagnosis.broken.iter().any(|link| link.contains(node))
            {
                self.reputation.diagnosed(node, at.now);
            }
        }
        // The next process with this name starts with a new record.
        let heard = self.view.heard.remove(node);
        if heard.is_some_and(|heard| !ready_workers(&heard).is_empty()) {
            self.view.quiet_since = at.now;
        }
    }

    /// Lowers the reputation of nodes that a failure has left without a rank and a ready worker.
    fn record_losses(&mut self, before: Vec<NodeId>, at: Moment) {
        let remaining: BTreeSet<&NodeId> = self.mesh.iter().collect();
        for node in before.iter().filter(|node| !remaining.contains(node)) {
            let heard = self.view.heard.get(node);
            if heard.is_none_or(|heard| ready_workers(heard).is_empty()) {
                self.reputation.lost(node, self.newest_step, at.now);
            }
        }
    }
}
