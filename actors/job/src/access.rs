//! Which nodes can write to the job's checkpoint folder (STORE-2).
//!
//! Every agent probes the folder and reports the result. A node that keeps failing while another one
//! succeeds is a *non-writer*: it gets neither a rank nor a vote, if the job can do without it.

use std::{collections::BTreeMap, time::Duration};

use job_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    plan::{Plan, Purpose},
    planner::view::View,
    quorum::prober::is_stall,
    state::JobState,
};

/// The base of the timeouts for a node's storage: the step timeout, but at most a minute.
#[must_use]
pub fn patience(step_timeout: Duration) -> Duration {
    step_timeout.min(Duration::from_secs(60))
}

/// A node's current run of successful probes, or of failed ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The error of the latest probe, if the run is one of failures.
    pub error: Option<String>,
    /// When the run's first probe ended.
    pub since: Duration,
    /// When its latest probe began.
    pub began: Duration,
}

impl Access {
    /// Turns times into ages, or ages into times. Heartbeats carry ages, because clocks differ.
    #[must_use]
    pub fn relative_to(&self, now: Duration) -> Self {
        Self {
            error: self.error.clone(),
            since: now.saturating_sub(self.since),
            began: now.saturating_sub(self.began),
        }
    }

    /// For how long the probes have had this result.
    fn duration(&self) -> Duration {
        self.began.saturating_sub(self.since)
    }
}

/// How fast a node's storage has answered since the job began to wait for a save.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeTime {
    /// The age of the running probe, if none has succeeded or this one hangs.
    Pending(Duration),
    /// The time of its fastest probe.
    Fastest(Duration),
}

/// A successful probe.
#[derive(Clone, Copy, Debug)]
struct Success {
    began: Duration,
    /// When the leader noted the success. The probe had ended by then.
    heard: Duration,
}

/// A node's probes, on the leader's clock.
#[derive(Clone, Debug)]
pub(crate) struct Probes {
    access: Access,
    /// While this node fails: another node's successful probe that began after the first failure.
    other_success: Option<Success>,
}

impl Probes {
    /// Takes the `ages` in a heartbeat, and advances `latest_success`, the start of any node's
    /// newest successful probe. `margin` covers the delay of heartbeats.
    pub(crate) fn new(
        ages: &Access,
        before: Option<&Self>,
        latest_success: &mut Option<Duration>,
        margin: Duration,
        now: Duration,
    ) -> Self {
        let access = ages.relative_to(now);
        if access.error.is_none() {
            *latest_success = (*latest_success).max(Some(access.began));
            return Self { access, other_success: None };
        }
        let known = before.and_then(|before| before.other_success);
        let latest = latest_success.map(|began| Success { began, heard: now });
        let mut candidates = known.into_iter().chain(latest);
        let other_success = candidates.find(|success| success.began >= access.since + margin);
        Self { access, other_success }
    }
}

impl View {
    /// Whether the latest probe of any other node has succeeded.
    #[must_use]
    pub fn has_writer_besides(&self, node: &NodeId) -> bool {
        self.latest_probe_success.is_some()
            && self.probes().any(|(name, probes)| name != node && probes.access.error.is_none())
    }

    /// Whether the folder works for another node, and this one has yet to show that it can write.
    pub(crate) fn is_unproven_writer(&self, name: &NodeId) -> bool {
        !self.has_written_for(name, Duration::ZERO) && self.has_writer_besides(name)
    }

    pub(crate) fn has_written_for(&self, name: &NodeId, time: Duration) -> bool {
        let probes = self.heard.get(name).and_then(|heard| heard.probes.as_ref());
        probes.is_some_and(|Probes { access, .. }| {
            access.error.is_none() && access.duration() >= time
        })
    }

    /// The nodes whose probes have failed for this `time`, both before and after another node's
    /// success, with their errors. An outage of the whole storage never looks like that, in
    /// whatever order the nodes notice its start and its end.
    pub(crate) fn failing_alone(&self, time: Duration) -> impl Iterator<Item = (&NodeId, &String)> {
        self.probes().filter_map(move |(name, Probes { access, other_success })| {
            let failed_after_success = other_success.as_ref()?.heard <= access.began;
            let is_alone = failed_after_success && access.duration() >= time;
            is_alone.then_some((name, access.error.as_ref()?))
        })
    }

    /// Whether a node has shown that it can write since the job began to wait for a save.
    pub(crate) fn has_probed_for_save(&self, name: &NodeId) -> bool {
        let time = self.heartbeat(name).and_then(|beat| beat.probe_time);
        !matches!(time, Some(ProbeTime::Pending(_))) && self.has_written_for(name, Duration::ZERO)
    }

    /// STOP-3: the nodes whose probes lag so far behind the fastest that they would delay a save.
    pub(crate) fn much_slower_to_write<'a>(&self, state: &'a JobState) -> Vec<&'a NodeId> {
        let times = || {
            state
                .live_nodes()
                .filter_map(|(name, _)| Some((name, self.heartbeat(name)?.probe_time?)))
        };
        let finished = times().filter_map(|(_, time)| match time {
            ProbeTime::Pending(_) => None,
            ProbeTime::Fastest(time) => Some(time),
        });
        let Some(best) = finished.min() else { return Vec::new() };
        let slow = times().filter(|(_, ProbeTime::Pending(time) | ProbeTime::Fastest(time))| {
            is_stall(*time, best)
        });
        slow.map(|(name, _)| name).collect()
    }

    fn probes(&self) -> impl Iterator<Item = (&NodeId, &Probes)> {
        self.heard.iter().filter_map(|(name, heard)| Some((name, heard.probes.as_ref()?)))
    }
}

/// The replicated list of non-writers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NonWriters {
    nodes: BTreeMap<NodeId, String>,
    /// A plan copies the non-writers' shards to other nodes, and no generation has failed since.
    handed_over: bool,
}

impl NonWriters {
    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub(crate) fn remove(&mut self, name: &NodeId) {
        self.nodes.remove(name);
        self.handed_over &= !self.is_empty();
    }

    pub(crate) fn on_plan(&mut self, plan: &Plan) {
        let makes_copies = plan.purpose == Purpose::Train && !plan.members.is_empty();
        self.handed_over = !self.is_empty() && (makes_copies || self.handed_over && !plan.failure);
    }
}

impl JobState {
    /// The nodes that cannot write to the checkpoint folder although others can, and why.
    #[must_use]
    pub fn non_writers(&self) -> &BTreeMap<NodeId, String> {
        &self.non_writers.nodes
    }

    pub(crate) fn is_writer(&self, name: &NodeId) -> bool {
        !self.non_writers().contains_key(name)
    }

    pub(crate) fn non_writers_handed_over(&self) -> bool {
        self.non_writers.handed_over
    }

    /// Replaces the list, and returns whether it has changed.
    pub(crate) fn set_non_writers(&mut self, nodes: BTreeMap<NodeId, String>) -> bool {
        let is_new = nodes != *self.non_writers();
        if is_new {
            self.non_writers = NonWriters { nodes, handed_over: false };
        }
        is_new
    }

    /// Whether every live node that can write is leaving. Their state would be lost with them.
    #[must_use]
    pub fn all_writers_leave(&self) -> bool {
        let mut writers = self.live_nodes().filter(|(name, _)| self.is_writer(name));
        writers.all(|(_, node)| node.standing == crate::state::Standing::Leaving)
    }
}
