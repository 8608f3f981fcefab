//! Detects a *storm*: machines are lost faster than a new mesh reaches its first step.
//!
//! A storm is not the job's failure. The job warns the user, and keeps new nodes on standby.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    failure::FailureKind,
    plan::{Plan, Stop, Timestamp},
    state::{JobState, Node, suspicion::among},
};

/// The fewest meshes that a storm ends without a step between them.
const STORM_MESHES: u32 = 5;
/// The shortest storm, in microseconds. A single wave of preemptions is shorter.
const STORM_LENGTH: u64 = 5 * 60 * 1_000_000;
/// For so many microseconds after a storm, a new node must last for [`PROBATION`] before it trains.
const AFTERMATH: u64 = 30 * 60 * 1_000_000;
const PROBATION: Duration = Duration::from_secs(10 * 60);

/// Counts the plans whose cause is a lost machine. It is stored as JSON.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Churn {
    /// How many of [`JobState::failures_in_a_row`] were lost machines.
    pub(crate) failures: u32,
    /// The boot id of the latest of those machines.
    last_lost: Option<u64>,
    /// The meshes that have lost a machine since the last step, start or wait for nodes.
    pub(crate) meshes: u32,
    /// When the first of those meshes lost its machine, in microseconds.
    since: u64,
    /// The time of the latest loss during a storm, in microseconds.
    storm: Option<u64>,
}

impl Churn {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// A silent node that returns was not taken away, so its failure counts.
    pub(crate) fn on_return(&mut self, boot: u64) {
        if self.last_lost.take_if(|lost| *lost == boot).is_some() {
            self.failures = self.failures.saturating_sub(1);
        }
    }

    /// How long a new node stands by. Until a storm lets a step through, that has no limit.
    pub(crate) fn probation(&self, now: Timestamp) -> Option<Duration> {
        let storm = self.storm.filter(|storm| now.0.saturating_sub(*storm) < AFTERMATH)?;
        Some(if self.meshes > 0 && storm >= self.since { Duration::MAX } else { PROBATION })
    }
}

impl JobState {
    /// A node that the `next` plan drops because it is preempted or has fallen silent. An agent
    /// that dies on a machine that still answers does not count: the job may have killed it.
    pub(crate) fn lost_machine(&self, next: &Plan) -> Option<&Node> {
        let plan = self.plan.as_ref()?;
        // While a plan waits for the step boundary, the previous mesh can still lose a rank.
        let is_in_step = next.failure && plan.stop == Stop::AtStepBoundary && !self.is_sealed();
        let outgoing = if is_in_step { &self.sealed_members[..] } else { &[] };
        let stays = among(next.members.iter().map(|member| &member.worker));
        let ranks = plan.members.iter().map(|member| &member.worker).chain(outgoing);
        let mut dropped = ranks.filter(|worker| !stays(worker)).map(|worker| &worker.node);
        let is_silent = |name| self.removal(name) == Some(FailureKind::Silent);
        self.nodes.get(dropped.find(|name| self.is_preempted(name) || is_silent(name))?)
    }

    /// Counts a plan that drops a lost machine, before it replaces the current plan.
    pub(crate) fn count_lost_machine(&mut self, plan: &Plan) {
        if self.counts_as_failure(plan) {
            self.incidents.churn.failures += 1;
            self.incidents.churn.last_lost = self.lost_machine(plan).map(|node| node.boot);
        }
        let could_step = !plan.members.is_empty() && self.committed < self.spec.total_steps;
        let churn = &mut self.incidents.churn;
        if churn.meshes == 0 {
            churn.since = plan.at.0;
        }
        churn.meshes = if could_step { churn.meshes + 1 } else { 0 };
        if churn.meshes >= STORM_MESHES && plan.at.0.saturating_sub(churn.since) >= STORM_LENGTH {
            churn.storm = Some(plan.at.0);
        }
    }

    /// The warning for the user while a storm keeps the job from training.
    pub(crate) fn churn_warning(&self, now: Timestamp) -> Option<String> {
        let churn = &self.incidents.churn;
        let what = "nodes are lost faster than the job recovers";
        let count = churn.meshes;
        (churn.probation(now) == Some(Duration::MAX))
            .then(|| format!("{what}: {count} losses without a step. Use fewer or steadier nodes"))
    }
}
