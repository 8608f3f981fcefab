//! The leader's unreplicated knowledge, which a new leader rebuilds from heartbeats.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use job_types::{Era, Generation, NodeId, Step, Token, health::Health, integrity::Corruption};
use settings::Config;

use super::pricing::Pricing;
use crate::{
    access::Probes,
    failure::FailureKind,
    leader::Moment,
    plan::{Timestamp, WorkerRef},
    probe::Diagnosis,
    report::{WorkerReport, WorkerState},
    state::{JobState, Node},
    trust::Trust,
    vocabulary::Heartbeat,
};

/// The planner's input beside the replicated state.
#[derive(Clone, Debug)]
pub struct View {
    pub(crate) me: NodeId,
    pub(crate) settings: Config,
    /// One record for each node, until the node is evicted or refused.
    pub(crate) heard: BTreeMap<NodeId, Heard>,
    pub(crate) leader_since: Duration,
    /// When the leader first saw the newest plan, or last restarted its seal timeout.
    pub(crate) planned_since: Duration,
    /// When the set of ready workers last changed.
    pub(crate) quiet_since: Duration,
    /// When a node was last evicted, refused or admitted.
    pub(crate) evicted_at: Duration,
    /// The number of nodes with a preemption notice.
    pub(crate) warned: usize,
    /// When `warned` last rose.
    pub(crate) warned_at: Option<Duration>,
    /// Generations after this one belong to the current evacuation (STOP-3). It advances with each
    /// plan to train, and with each new preemption notice.
    pub(crate) evacuates_after: Generation,
    /// When a rank first reported a broken connection in the newest generation.
    pub(crate) accused_since: Option<Duration>,
    /// The distrusted nodes, whose links or departures kept ending generations (LS-2).
    pub(crate) trust: BTreeMap<NodeId, Trust>,
    /// When the leader last heard of a new step.
    pub(crate) last_step: Timestamp,
    pub(crate) verified: BTreeMap<Step, Result<(), String>>,
    pub(crate) verifying: BTreeSet<Step>,
    /// The checkpoint that the newest plan may load unverified, because its ranks check the files.
    pub(crate) loadable: Option<Step>,
    /// The latest checkpoint that a rank could not load. Unlike its report, this outlasts a plan.
    pub(crate) unloadable: Option<Step>,
    /// Checkpoints that wait for `checkpoint.command` (CMD-1), and that of `checkpoint.keep_best`.
    pub(crate) retained: BTreeSet<Step>,
    /// The newest generation that has stopped early at a step whose save had begun, and that step.
    pub(crate) stops_after_save: Option<(Generation, Step)>,
    /// The latest save of which the folder lacks shards.
    pub(crate) incomplete_save: Option<(Generation, Step)>,
    /// When the latest successful probe of the checkpoint folder began, on any node.
    pub(crate) latest_probe_success: Option<Duration>,
    /// The newest generation that this leader has seen fail an integrity check (SDC-1).
    pub(crate) failed_check: Option<(Era, Generation)>,
    /// The newest explanation of a failed collective that any node has reported (LINK-1).
    pub(crate) diagnosis: Option<Diagnosis>,
    pub(crate) absences: Absences,
    pub(crate) pricing: Pricing,
    /// Raft ids with a vote in the control group; `None` while they are unknown.
    pub(crate) voters: Option<BTreeSet<u64>>,
    /// The leader's own tick came late, so it accuses nobody (LS-2).
    pub(crate) late: bool,
    /// The current time, on a clock that counts suspended time.
    pub(crate) now: Duration,
    /// The current time, for records.
    pub(crate) clock: Timestamp,
}

/// Each saved shard's encoded part of the checkpoint's index, by generation, step and rank.
pub(crate) type Indexes = BTreeMap<(Generation, Step, u32), Vec<u8>>;

/// The leader's record of one node.
#[derive(Clone, Debug)]
pub(crate) struct Heard {
    /// The newest heartbeat. Its shard indexes are in [`Self::indexes`], and its measurements in
    /// [`View::pricing`], because both outlast it.
    pub(crate) heartbeat: Heartbeat,
    pub(crate) first_heard: Duration,
    pub(crate) arrived: Duration,
    /// The start of the node's silence: that arrival, or a later pause of the leader (LS-2).
    pub(crate) at: Duration,
    /// The indexes of the saved shards in the report. A node sends each index only once.
    pub(crate) indexes: Indexes,
    /// A node that has no lease by then does not hear the leader, and its workers are left out.
    pub(crate) deaf_at: Duration,
    pub(crate) starting_since: Option<Duration>,
    pub(crate) probes: Option<Probes>,
}

/// What the leader tracks about absent workers. It is not replicated.
#[derive(Clone, Debug, Default)]
pub(crate) struct Absences {
    /// Nodes that an operator has declared dead.
    pub(crate) declared: BTreeSet<NodeId>,
    /// How long each rank has been absent while this leader was running.
    pub(crate) durations: BTreeMap<WorkerRef, Duration>,
    pub(crate) waited: Waited,
    /// How long the latest start of a node's workers took, or zero if this leader has seen none.
    pub(crate) start_time: Duration,
}

/// How long the mesh has lacked a member since its latest step. All waits in a step share one
/// limit, so a worker that keeps pausing cannot hold the job up for ever.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Waited {
    pub(super) since: (Generation, Step),
    pub(super) time: Duration,
}

impl View {
    pub(crate) fn new(me: NodeId, settings: Config, Moment { now, clock }: Moment) -> Self {
        Self {
            me,
            settings,
            heard: BTreeMap::new(),
            leader_since: now,
            planned_since: now,
            quiet_since: now,
            evicted_at: now,
            accused_since: None,
            trust: BTreeMap::new(),
            last_step: clock,
            verified: BTreeMap::new(),
            verifying: BTreeSet::new(),
            loadable: None,
            unloadable: None,
            retained: BTreeSet::new(),
            stops_after_save: None,
            incomplete_save: None,
            latest_probe_success: None,
            failed_check: None,
            warned: 0,
            warned_at: None,
            evacuates_after: Generation(0),
            diagnosis: None,
            absences: Absences::default(),
            pricing: Pricing::default(),
            voters: None,
            late: false,
            now,
            clock,
        }
    }

    /// A node's newest heartbeat.
    #[must_use]
    pub fn heartbeat(&self, node: &NodeId) -> Option<&Heartbeat> {
        self.heard.get(node).map(|heard| &heard.heartbeat)
    }

    /// Each node's newest heartbeat, in the order of their names.
    pub fn heartbeats(&self) -> impl Iterator<Item = (&NodeId, &Heartbeat)> {
        self.heard.iter().map(|(name, heard)| (name, &heard.heartbeat))
    }

    /// A worker's report, if it is from the right incarnation: each one reuses worker IDs (ID-2).
    pub(crate) fn worker(&self, state: &JobState, worker: &WorkerRef) -> Option<&WorkerReport> {
        self.node_of(state, worker)?.workers().iter().find(|report| report.worker == worker.worker)
    }

    fn node_of(&self, state: &JobState, worker: &WorkerRef) -> Option<&Heard> {
        let node = state.current(worker)?;
        self.heard.get(&worker.node).filter(|heard| heard.is_from(node))
    }

    /// Every live node with the record of its newest process start. One pass over both maps,
    /// since there may be thousands of nodes.
    pub(super) fn live<'a>(
        &'a self,
        state: &'a JobState,
    ) -> impl Iterator<Item = (&'a NodeId, &'a Node, Option<&'a Heard>)> {
        let mut heard = self.heard.iter().peekable();
        state.live_nodes().map(move |(name, node)| {
            while heard.next_if(|(other, _)| *other < name).is_some() {}
            let heard = heard.next_if(|(other, _)| *other == name).map(|(_, heard)| heard);
            (name, node, heard.filter(|heard| heard.is_from(node)))
        })
    }

    /// The names and boot IDs of agents that are certainly dead: the leader, or two other nodes,
    /// saw the connection reset and the port closed (LS-2).
    pub(super) fn certainly_dead(&self) -> BTreeSet<(NodeId, u64)> {
        let mut accusers: BTreeMap<(NodeId, u64), u32> = BTreeMap::new();
        for (name, heard) in &self.heard {
            let weight = if *name == self.me { 2 } else { 1 };
            for dead in &heard.heartbeat.dead_peers {
                *accusers.entry(dead.clone()).or_default() += weight;
            }
        }
        accusers.into_iter().filter(|(_, weight)| *weight >= 2).map(|(dead, _)| dead).collect()
    }

    /// Whether the worker's agent reports it as alive, but silent or hung.
    pub(super) fn is_unresponsive(&self, worker: &WorkerRef) -> bool {
        self.heartbeat(&worker.node).is_some_and(|beat| beat.unresponsive.contains(&worker.worker))
    }

    /// Whether the worker's agent counts it as failed, because it died or hung by itself.
    pub(super) fn has_crashed(&self, worker: &WorkerRef) -> bool {
        let crash = (worker.worker, FailureKind::Crashed);
        self.heartbeat(&worker.node).is_some_and(|beat| beat.failures.contains(&crash))
    }

    pub(super) fn worker_and_health(
        &self,
        state: &JobState,
        worker: &WorkerRef,
    ) -> Option<(&WorkerReport, Option<&Health>)> {
        let heard = self.node_of(state, worker)?;
        let report = heard.workers().iter().find(|report| report.worker == worker.worker)?;
        let health = heard.heartbeat.health.iter().find(|(id, _)| *id == worker.worker);
        Some((report, health.map(|(_, health)| health)))
    }

    pub(super) fn health(&self, state: &JobState, worker: &WorkerRef) -> Option<&Health> {
        self.worker_and_health(state, worker)?.1
    }

    /// Whether any worker holds more than its own shard.
    pub(super) fn has_copies(&self) -> bool {
        self.all_health().any(|health| health.shards.len() > 1)
    }

    /// The integrity check that the newest sealed generation has failed, until the next seal.
    pub(crate) fn corruption(&self, state: &JobState) -> Option<&Corruption> {
        let link = state.chain.last()?;
        let token = Token { job: state.spec.job, era: link.era, generation: link.generation };
        let mut found = self.all_health().filter_map(|health| health.corruption.as_ref());
        found.find(|found| found.token == token)
    }

    fn all_health(&self) -> impl Iterator<Item = &Health> {
        self.heartbeats().flat_map(|(_, beat)| &beat.health).map(|(_, health)| health)
    }
}

impl Heard {
    pub(crate) fn new(heartbeat: Heartbeat, now: Duration) -> Self {
        Self {
            heartbeat,
            first_heard: now,
            arrived: now,
            at: now,
            indexes: Indexes::new(),
            deaf_at: Duration::ZERO,
            starting_since: None,
            probes: None,
        }
    }

    pub(crate) fn workers(&self) -> &[WorkerReport] {
        &self.heartbeat.workers
    }

    /// Whether the heartbeat is from the process start that the job has admitted as `node`.
    pub(crate) fn is_from(&self, node: &Node) -> bool {
        self.heartbeat.boot == node.boot
    }

    /// The node's workers that have a fatal error, each with the error's kind and text.
    pub(super) fn fatal_errors(&self) -> impl Iterator<Item = (&WorkerReport, FailureKind, &str)> {
        self.workers().iter().filter_map(|worker| {
            let WorkerState::Fatal(why) = &worker.state else { return None };
            let mut kinds = self.heartbeat.failures.iter();
            let kind = kinds.find(|(id, _)| *id == worker.worker).map(|(_, kind)| *kind);
            Some((worker, kind.unwrap_or_default(), why.as_str()))
        })
    }
}
