//! Which nodes had a preemption notice, and why a job stopped (OBS-2).

use job_types::{Incarnation, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    plan::Timestamp,
    state::{JobState, Phase},
    vocabulary::Event,
};

/// Why a job saved and stopped before its last step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopCause {
    /// `elastic stop`.
    Request,
    /// All nodes were drained, or got a signal.
    Departure,
    /// All nodes were leaving, and at least one had a preemption notice, or the job was waiting to
    /// replace preempted nodes (STOP-4).
    Preemption,
}

impl StopCause {
    /// The reason of the plan that saves the state.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            Self::Request | Self::Departure => "a stop was requested",
            Self::Preemption => "all nodes were preempted",
        }
    }
}

impl JobState {
    pub(crate) fn has_notice(&self) -> bool {
        self.live_nodes().any(|(name, _)| self.is_preempted(name))
    }

    /// Whether the newest process start of this node has had a preemption notice.
    #[must_use]
    pub fn is_preempted(&self, name: &NodeId) -> bool {
        self.nodes.get(name).is_some_and(|node| node.preempted == Some(node.incarnation))
    }

    /// The cause of the latest stop, until the job has taken another step.
    #[must_use]
    pub fn stop_cause(&self) -> Option<StopCause> {
        self.incidents.stop
    }

    /// The cause of the latest stop, until a node has started the job again.
    #[must_use]
    pub fn stop_in_force(&self) -> Option<StopCause> {
        let timeline = &self.incidents;
        if timeline.restarted_by.is_some() { None } else { timeline.stop }
    }

    /// Whether the admission of this incarnation has started a stopped job again.
    #[must_use]
    pub fn is_restarted_by(&self, incarnation: Incarnation) -> bool {
        self.incidents.restarted_by == Some((self.era, incarnation))
    }

    pub(crate) fn record_preemption(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        at: Timestamp,
    ) -> Option<Vec<Event>> {
        let record = self.live_incarnation(&node, incarnation)?;
        if record.preempted == Some(incarnation) {
            return None;
        }
        record.preempted = Some(incarnation);
        // The node's signal came first, and has begun the stop.
        if self.phase == Phase::Stopping && self.stop_cause() == Some(StopCause::Departure) {
            self.incidents.add_cause(StopCause::Preemption.reason());
            self.incidents.stop = Some(StopCause::Preemption);
        }
        Some(vec![Event::NodePreempted { node, incarnation, at }])
    }

    /// After a plan without ranks, records whether the job waits to replace preempted nodes.
    pub(crate) fn record_wait(&mut self) {
        let open = self.incidents().last().filter(|last| last.resumed.is_none());
        let mut ranks = open.into_iter().flat_map(|open| &open.mesh_before);
        self.incidents.awaits_replacements |= ranks.any(|name| self.is_preempted(name));
    }

    pub(crate) fn record_stop(&mut self) {
        let all_left = self.all_writers_leave();
        let was_preempted = std::mem::take(&mut self.incidents.awaits_replacements)
            || self.stop_cause() == Some(StopCause::Preemption);
        let cause = if !all_left {
            StopCause::Request
        } else if was_preempted || self.has_notice() {
            StopCause::Preemption
        } else {
            StopCause::Departure
        };
        if cause == StopCause::Preemption {
            // Notices arrive a moment apart, so the first one may have begun an incident.
            self.incidents.add_cause(cause.reason());
        }
        self.all_left = all_left;
        self.incidents.stop = Some(cause);
        self.incidents.restarted_by = None;
    }

    /// Records whether this newly admitted incarnation is the one that resumes a stopped job.
    pub(crate) fn record_arrival(&mut self, incarnation: Incarnation) {
        let restarts = match self.phase {
            // A new era has started the job before it admits the first node. Only one that survivors
            // have begun has a plan by then.
            Phase::Running => self.incidents.is_starting() || self.plan.is_none(),
            _ => self.can_start(),
        };
        let era = self.era;
        let timeline = &mut self.incidents;
        if restarts && timeline.stop.is_some() {
            timeline.restarted_by.get_or_insert((era, incarnation));
        }
    }
}

#[cfg(test)]
mod tests;
