//! Read-only views of the agent core, for `elastic status`, the console and the drivers.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use job::{
    incident::LastStep,
    overview::Condition,
    plan::Timestamp,
    report::WorkerReport,
    state::{JobState, Node, Standby},
    storage::StorageError,
};
use job_types::NodeId;

use super::{AgentCore, Identity, shutdown};
use crate::control_group::Status;

/// A sample of the job's status on one node. Events do not suffice: a stalled job has none.
#[derive(Clone, Debug)]
pub struct Vitals {
    /// The replicated state, which may be outdated until the job has admitted this process.
    pub state: Arc<JobState>,
    /// What the job is doing. `state` alone does not show a lost quorum.
    pub condition: Condition,
    /// Who leads.
    pub leader: Leader,
    /// The latest step of any node since this process started.
    pub last_step: Option<LastStep>,
    /// A console line on why no step has ended lately. `None` while the job keeps its usual pace.
    pub line: Option<String>,
    /// A write that keeps failing, on any node.
    pub storage_error: Option<StorageError>,
}

/// Who leads the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leader {
    /// This node.
    Here {
        /// The time since any rank was at work.
        idle: Duration,
    },
    /// Another node, which answers this one or writes heartbeats to the checkpoint folder.
    Elsewhere,
    /// There is no sign of a quorum.
    Missing {
        /// Whether this node's name sorts first among the nodes that it reaches.
        is_first: bool,
    },
}

impl Vitals {
    /// Whether this is the one node that reports on the job.
    #[must_use]
    pub fn speaks(&self) -> bool {
        self.leader.is_reporter()
    }
}

impl Leader {
    pub(crate) fn is_reporter(self) -> bool {
        matches!(self, Leader::Here { .. } | Leader::Missing { is_first: true })
    }
}

impl AgentCore {
    #[must_use]
    pub fn me(&self) -> &Identity {
        &self.cx.me
    }

    #[must_use]
    pub fn job(&self) -> &Arc<JobState> {
        &self.cx.job
    }

    #[must_use]
    pub fn raft(&self) -> &Status {
        &self.cx.raft
    }

    /// The job's entry for this node, once the job has admitted this process.
    #[must_use]
    pub fn member(&self) -> Option<&Node> {
        self.cx.myself()
    }

    #[must_use]
    pub fn leads(&self) -> bool {
        self.leadership.is_some()
    }

    /// The number of planner decisions since this agent became the leader.
    #[must_use]
    pub fn decisions(&self) -> u64 {
        self.leadership.as_ref().map_or(0, |leadership| leadership.decisions)
    }

    #[must_use]
    pub fn is_exiting(&self) -> bool {
        self.shutdown.has_begun()
    }

    /// A write that keeps failing, on this node or another.
    #[must_use]
    pub fn storage_error(&self) -> Option<&StorageError> {
        self.cx.errors.any(self.cx.now())
    }

    /// A dump of the main unreplicated state, with which tests check that the state stays bounded.
    #[must_use]
    pub fn soft_state(&self) -> String {
        let Self { cx, workers, leadership, quorum, verifier, requests, .. } = self;
        let peers = (&cx.links, &cx.declared_dead, &self.dead_peers);
        format!("{:?}", (peers, workers, leadership, quorum, verifier, requests))
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.quorum.unanswered_for(self.cx.now()) <= self.cx.timeouts.lease
    }

    /// Whether no leader has answered for longer than an election takes.
    #[must_use]
    pub fn has_lost_quorum(&self) -> bool {
        self.quorum.is_lost(self.cx.now())
    }

    pub(crate) fn lease_until(&self) -> Duration {
        self.quorum.lease_until()
    }

    /// What the job, or else a worker of this node, is waiting for.
    #[must_use]
    pub fn waiting(&self) -> Option<String> {
        self.quorum
            .describe(&self.cx.host(), self.shutdown.stops_job)
            .or_else(|| self.leadership.as_ref()?.waiting.clone())
            .or_else(|| self.workers.describe_slowest(&self.cx))
    }

    /// The nodes without a rank. Only the leader knows why they have none.
    pub(crate) fn standbys(&self) -> Vec<Standby> {
        let Some(leadership) = &self.leadership else { return Vec::new() };
        leadership.planner.standbys(&self.cx.job)
    }

    /// The failure domain of each node. Only the leader knows them.
    pub(crate) fn domains(&self) -> BTreeMap<NodeId, String> {
        let Some(leadership) = &self.leadership else { return BTreeMap::new() };
        let heartbeats = leadership.planner.view().heartbeats();
        heartbeats.filter_map(|(name, beat)| Some((name.clone(), beat.domain.clone()?))).collect()
    }

    /// The newest save that is being written. Only the leader knows of other nodes' ranks.
    pub(crate) fn upload(&self) -> Option<job::vocabulary::UploadPace> {
        let own = self.workers.upload_paces(&self.cx);
        let beats = self.leadership.iter().flat_map(|it| it.planner.view().heartbeats());
        let ranks = beats.flat_map(|(_, beat)| &beat.upload_paces).chain(&own);
        job::vocabulary::UploadPace::of_saves(ranks).into_values().rfind(|pace| pace.is_running)
    }

    /// Whether this node writes the job's record: the leader, or without a quorum one survivor.
    pub(crate) fn keeps_record(&self) -> bool {
        match self.leader() {
            Leader::Here { .. } => self.has_quorum(),
            Leader::Missing { is_first } => is_first && !self.quorum.is_overtaken(),
            Leader::Elsewhere => false,
        }
    }

    /// The job's clock.
    pub(crate) fn time(&self) -> Timestamp {
        self.cx.at.clock
    }

    /// Whether this node reports for the job: the node with rank 0, or else the leader.
    pub(crate) fn speaks(&self) -> bool {
        shutdown::prints_summary(&self.cx, self.leads())
    }

    pub(super) fn leader(&self) -> Leader {
        let cx = &self.cx;
        match &self.leadership {
            _ if self.quorum.silence(cx.now()) > cx.timeouts.reform => {
                Leader::Missing { is_first: cx.links.values().all(|peer| *peer >= cx.me.node) }
            }
            Some(leadership) if !self.quorum.is_overtaken() => {
                Leader::Here { idle: cx.since(leadership.last_work) }
            }
            _ => Leader::Elsewhere,
        }
    }

    pub(crate) fn sample_status(&self) -> Vitals {
        Vitals {
            state: Arc::clone(&self.cx.job),
            condition: self.overview().condition,
            leader: self.leader(),
            last_step: self.stall.last_step,
            line: self.stall_line(),
            storage_error: self.storage_error().cloned(),
        }
    }

    pub(crate) fn health(&self) -> job_types::health::NodeHealth {
        self.workers.health()
    }

    /// The running workers, each with its rank in the newest plan.
    pub(crate) fn workers(&self) -> impl Iterator<Item = (&WorkerReport, Option<u32>)> {
        self.workers.ranks(self.cx.job.generation())
    }
}
