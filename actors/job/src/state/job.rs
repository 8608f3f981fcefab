//! The job's replicated state, and simple queries on it. Sibling modules apply the commands.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use job_types::{
    Era, Generation, Incarnation, NodeId, Step, StoreId, explosion::Rise, finish::FinalDigests,
};
use layouts::mesh::{Mesh, Parallel};

use super::{ChainLink, CheckpointRecord, Phase, node::Node, standby::Standby, suspicion::Excused};
use crate::{
    access::NonWriters,
    admission::{FOUNDING, TokenRecord},
    era::Origin,
    failure::{FailureKind, worker_errors::WorkerErrors},
    hosts::Hosts,
    incident::{Incident, timeline::Timeline},
    overview::Overview,
    plan::{Plan, Seal, Timestamp, WorkerRef},
    reforming::Reforming,
    report::Digests,
    spec::JobSpec,
    storage::StorageError,
};

/// The replicated state. [`crate::stored`] has its encoding. Each era starts with a new one, and
/// [`Self::inherit_history`] copies what must last.
#[derive(Clone, PartialEq, Debug)]
pub struct JobState {
    /// The settings that were fixed when the job was created.
    pub spec: JobSpec,
    /// The era.
    pub era: Era,
    /// When the job was founded.
    pub founded: Timestamp,
    /// What the job is doing.
    pub phase: Phase,
    /// The newest incarnation under each name. Of departed nodes, about a thousand are kept.
    pub nodes: BTreeMap<NodeId, Node>,
    /// The last incarnation that was given out.
    pub incarnations: u64,
    /// Global batch in micro-batches, frozen by the first plan (DATA-2).
    pub micro_batches: Option<u32>,
    /// The join tokens, by ID.
    pub tokens: BTreeMap<String, TokenRecord>,
    /// The dataset and canary digests that all nodes must share (CG), once they are recorded.
    pub digests: Option<Digests>,
    /// Whether recovery from quorum loss is automatic, and why.
    pub reforming: Reforming,
    /// The newest plan.
    pub plan: Option<Plan>,
    /// The seal of the newest plan, once it is committed.
    pub seal: Option<Seal>,
    /// The newest step known to be committed.
    pub committed: Step,
    /// The official history: each sealed generation, with the step from which it continued.
    pub chain: Vec<ChainLink>,
    /// The members of the newest sealed generation.
    pub sealed_members: Vec<WorkerRef>,
    /// Committed checkpoints that are not retired.
    pub checkpoints: BTreeMap<Step, CheckpointRecord>,
    /// The furthest step reached before the newest plan. Redoing steps up to it is no progress.
    pub furthest: Step,
    /// Failures without progress between them.
    pub failures_in_a_row: u32,
    /// The number of nodes that have begun to leave since a generation last made its first step.
    pub preemptions_in_a_row: u32,
    /// What went wrong and what it cost.
    pub incidents: Timeline,
    /// The kind of the latest `Command::Fail`.
    pub(crate) failure: Option<FailureKind>,
    /// The latest stop began because all nodes were leaving.
    pub(crate) all_left: bool,
    /// The step and the time of the latest commit of a checkpoint.
    pub(crate) saved: Option<(Step, Timestamp)>,
    /// The newest checkpoint that was found damaged since the newest seal.
    pub(crate) distrusted: Option<Step>,
    /// The staging names of recovery checkpoints, newest first. All others are regular.
    pub(crate) recovery: Vec<String>,
    /// See [`Self::leavers`].
    pub(crate) leavers: Vec<u32>,
    /// The times of the latest plans that only changed the layout, newest first.
    pub(crate) layout_changes: Vec<Timestamp>,
    /// The layout of the newest sealed generation, if it was chosen.
    pub(crate) sealed_mesh: Option<Mesh>,
    /// Known from a seal until the next step.
    pub(crate) last_mesh: Option<super::LastMesh>,
    /// The newest sealed generation only saves, and so makes no step.
    pub(crate) sealed_to_save: bool,
    /// See [`Self::holders`].
    pub(crate) left_out: Vec<WorkerRef>,
    /// Seals that an adoption has taken out of the chain. The state that they restored can still be
    /// used, in case the adopted one is incomplete (STORE-5).
    pub(crate) idle_seals: Vec<ChainLink>,
    /// See [`Self::loss_explosion`].
    pub(crate) rise: Option<Rise>,
    /// The final checksums, if the report of the finished job holds SHA-256 digests.
    pub(crate) checksums: Option<[String; 2]>,
    /// Failures and exclusions by node name. They outlast eras, unlike the records in `nodes`.
    pub(crate) hosts: Hosts,
    pub(crate) worker_errors: WorkerErrors,
    /// The failures in `failures_in_a_row` that were only suspicions.
    pub(crate) excused: Option<Excused>,
    /// Nodes that were leaving when they were evicted for silence or broken links.
    pub(crate) evicted_leavers: BTreeSet<Incarnation>,
    pub(crate) non_writers: NonWriters,
    /// How this era was started, or has adopted a newer state. It lasts until the next seal.
    pub(crate) origin: Option<Origin>,

    // Not replicated: an agent sets these in the copy that it reports.
    pub(crate) overview: Option<Box<Overview>>,
    pub(crate) storage_error: Option<StorageError>,
    pub(crate) standbys: Vec<Standby>,
}

impl JobState {
    /// The state of a job that was just founded.
    #[must_use]
    pub fn found(spec: JobSpec, era: Era, at: Timestamp) -> Self {
        let mut incidents = Timeline::default();
        incidents.begin(at);
        let secret = spec.join_secret.clone();
        let founding = TokenRecord { secret, made: at, expires: None };
        Self {
            micro_batches: spec.micro_batches,
            spec,
            era,
            founded: at,
            phase: Phase::Running,
            nodes: BTreeMap::new(),
            incarnations: 0,
            tokens: BTreeMap::from([(FOUNDING.to_owned(), founding)]),
            digests: None,
            reforming: Reforming::default(),
            plan: None,
            seal: None,
            committed: Step(0),
            chain: Vec::new(),
            sealed_members: Vec::new(),
            checkpoints: BTreeMap::new(),
            furthest: Step(0),
            failures_in_a_row: 0,
            preemptions_in_a_row: 0,
            incidents,
            failure: None,
            all_left: false,
            saved: None,
            distrusted: None,
            recovery: Vec::new(),
            leavers: Vec::new(),
            layout_changes: Vec::new(),
            sealed_mesh: None,
            last_mesh: None,
            sealed_to_save: false,
            left_out: Vec::new(),
            idle_seals: Vec::new(),
            rise: None,
            checksums: None,
            hosts: Hosts::default(),
            worker_errors: WorkerErrors::default(),
            excused: None,
            evicted_leavers: BTreeSet::new(),
            non_writers: NonWriters::default(),
            origin: None,
            overview: None,
            storage_error: None,
            standbys: Vec::new(),
        }
    }

    /// Resumes from `checkpoints`, with the newest one's global batch unless one is set (DATA-2).
    #[must_use]
    pub fn going_on(mut self, checkpoints: BTreeMap<Step, CheckpointRecord>) -> Self {
        let frozen = checkpoints.values().next_back().and_then(|newest| newest.micro_batches);
        self.micro_batches = self.micro_batches.or(frozen);
        self.checkpoints = checkpoints;
        self.trim_file_lists();
        self
    }

    /// The newest generation that was planned; zero before the first.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.plan.as_ref().map_or(Generation(0), |plan| plan.generation)
    }

    /// How the ranks of the newest plan are arranged; one rank before there are any.
    #[must_use]
    pub fn mesh(&self) -> Mesh {
        let shares = self.plan.as_ref().and_then(|plan| Some((plan, plan.shares.as_ref()?)));
        shares.map_or(Mesh::SOLO, |(plan, shares)| {
            self.parallel().over(self.spec.sharding, plan.width(), shares.ranks() as u32)
        })
    }

    /// Whether the newest plan is sealed.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.seal.is_some()
    }

    /// The nodes that are neither evicted nor refused.
    pub fn live_nodes(&self) -> impl Iterator<Item = (&NodeId, &Node)> {
        self.nodes.iter().filter(|(_, node)| node.is_live())
    }

    /// The node with this Raft ID, even if it was evicted.
    #[must_use]
    pub fn node_of_raft(&self, raft_id: u64) -> Option<(&NodeId, &Node)> {
        self.nodes.iter().find(|(_, node)| node.store.raft_id() == raft_id)
    }

    /// Keeps those `starts`, pairs of store and boot ID, that are members or that the job may be
    /// waiting for, and returns their names and boot IDs. It makes one pass, as they may be many.
    #[must_use]
    pub fn still_live(&self, starts: &mut BTreeSet<(StoreId, u64)>) -> Vec<(NodeId, u64)> {
        if starts.is_empty() {
            return Vec::new();
        }
        // The job may be waiting for evicted nodes that hold its state (GRAY-1).
        let suspects = self.holders().filter(|worker| self.may_return(&worker.node));
        let suspects = suspects.filter_map(|worker| self.nodes.get_key_value(&worker.node));
        let live = self.live_nodes().chain(suspects.collect::<BTreeMap<_, _>>());
        let live = live.map(|(name, node)| (name, (node.store, node.boot)));
        let (names, live): (Vec<_>, BTreeSet<_>) = live
            .filter(|(_, start)| starts.contains(start))
            .map(|(name, start)| ((name.clone(), start.1), start))
            .unzip();
        *starts = live;
        names
    }

    /// Whether a worker belongs to the newest incarnation of a live node.
    #[must_use]
    pub fn is_current(&self, worker: &WorkerRef) -> bool {
        self.current(worker).is_some()
    }

    /// The live node whose newest incarnation a worker belongs to.
    pub(crate) fn current(&self, worker: &WorkerRef) -> Option<&Node> {
        let node = self.nodes.get(&worker.node)?;
        (node.is_live() && node.incarnation == worker.incarnation).then_some(node)
    }

    /// Whether a generation's state at `step` is part of the official history (GN-5, HEAL-1): the
    /// generation began at or before `step`, and no later seal went back to an earlier step.
    #[must_use]
    pub fn is_official(&self, era: Era, generation: Generation, step: Step) -> bool {
        let Some(at) =
            self.chain.iter().rposition(|link| link.era == era && link.generation == generation)
        else {
            return self.idle_seals.contains(&ChainLink { era, generation, restore: step });
        };
        // Any later seal may have gone back behind it, not only the next one.
        let until = self.chain[at + 1..].iter().map(|later| later.restore).min();
        step >= self.chain[at].restore && until.is_none_or(|until| step <= until)
    }

    /// Whether the job has a committed step or a checkpoint, which may be its initial one.
    #[must_use]
    pub fn has_trained(&self) -> bool {
        self.committed > Step(0) || !self.checkpoints.is_empty()
    }

    /// Whether the job has trained past its initial weights or its seed checkpoint. Until
    /// then, an error that several nodes share means that the job cannot run.
    #[must_use]
    pub fn has_advanced(&self) -> bool {
        match self.checkpoints.last_key_value() {
            Some((initial, record)) if record.generation == Generation(0) || initial.0 == 0 => {
                self.committed.max(self.furthest) > *initial
            }
            _ => self.has_trained(),
        }
    }

    /// Whether a mesh was ever planned, in this era or an earlier one.
    pub(crate) fn has_run(&self) -> bool {
        self.plan.is_some() || self.has_trained()
    }

    /// The workers of the newest plan and of the newest sealed one.
    pub(crate) fn latest_workers(&self) -> impl Iterator<Item = &WorkerRef> {
        let planned = self.plan.iter().flat_map(|plan| &plan.members);
        planned.map(|member| &member.worker).chain(&self.sealed_members)
    }

    /// Whether the job has run, and none of the agents that last ran it is left.
    pub(crate) fn is_restarted(&self) -> bool {
        self.has_run() && !self.latest_workers().any(|worker| self.is_current(worker))
    }

    /// Whether the job has stopped or failed in such a way that starting a node resumes it.
    #[must_use]
    pub fn can_start(&self) -> bool {
        self.phase.can_start()
    }

    /// Whether the job is running or stopping.
    #[must_use]
    pub fn is_going(&self) -> bool {
        self.phase.is_going()
    }

    /// Whether the latest stop began because all nodes were leaving, and not by `elastic stop`.
    #[must_use]
    pub fn stopped_by_departures(&self) -> bool {
        self.all_left
    }

    /// The ranks of the newest plan whose nodes were leaving, or could not write, when it was
    /// committed, in order. Its generation copies their shards to ranks that stay (STOP-1).
    #[must_use]
    pub fn leavers(&self) -> &[u32] {
        &self.leavers
    }

    /// The shard degree that `sharding = "auto"` has chosen for the newest plan.
    #[must_use]
    pub fn chosen_shards(&self) -> Option<u32> {
        self.plan.as_ref()?.shards
    }

    /// The configured parallel degrees, with the shard degree chosen for the newest plan.
    #[must_use]
    pub fn parallel(&self) -> Parallel {
        let asked = self.spec.parallel;
        Parallel { shards: self.chosen_shards().unwrap_or(asked.shards), ..asked }
    }

    /// The layout that holds the state, as far as it is known.
    pub(crate) fn sealed_mesh(&self) -> Option<Mesh> {
        self.sealed_mesh.or_else(|| self.is_sealed().then(|| self.mesh()))
    }

    /// The digests of a finished job.
    #[must_use]
    pub fn final_digests(&self) -> FinalDigests {
        let Phase::Finished(report) = &self.phase else { return FinalDigests::default() };
        FinalDigests::new(report, self.checksums.clone())
    }

    /// Incidents so far, oldest first.
    #[must_use]
    pub fn incidents(&self) -> &[Arc<Incident>] {
        self.incidents.list()
    }
}
