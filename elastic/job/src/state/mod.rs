//! The replicated facts of a job and how commands change them. Pure and
//! deterministic: every member of the control group computes the same state.
//!
//! A command that does not fit the state (a late one, a duplicate, one from a
//! deposed leader) changes nothing and yields no event.

mod checkpoints;
mod crash_loop;
mod departed;
mod execute;
mod generations;
mod lifecycle;
mod membership;
mod node;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::{
    Era, Generation, NodeId, Step, StoreId, Token,
    admission::{FOUNDING, TokenRecord},
    incident::{Incident, Incidents},
    mesh::Mesh,
    plan::{Plan, Seal, Timestamp, WorkerRef},
    reforming::Reforming,
    report::{Digests, FinalReport},
    spec::JobSpec,
};

pub use node::{Node, Standing};

/// What the job as a whole is doing.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Training, or waiting for nodes to train.
    Running,
    /// About to save and stop.
    Stopping,
    /// Saved and stopped; starts again when a node is started again.
    Stopped,
    /// All steps are done.
    Finished(FinalReport),
    /// It cannot go on.
    Failed {
        /// Why.
        why: String,
        /// Whether trying again is useless.
        final_: bool,
    },
}

/// A committed checkpoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckpointRecord {
    /// Era in which the save began.
    pub era: Era,
    /// Generation in which the save began.
    pub generation: Generation,
    /// Its stage folder's name before it was published.
    pub stage: String,
    /// Digests of its files, opaque here.
    pub files: Vec<u8>,
    /// Micro-batches of a step, frozen before it (DATA-2); none in older records.
    pub micro_batches: Option<u32>,
}

/// A link of the official history (GN-5).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChainLink {
    /// The era.
    pub era: Era,
    /// The sealed generation.
    pub generation: Generation,
    /// Where it went on from.
    pub restore: Step,
}

/// The replicated state. These fields are frozen; newer ones are in [`Self::ext`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct JobState {
    /// What was fixed at founding.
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
    /// What opens the gate to newcomers, by id.
    pub tokens: BTreeMap<String, TokenRecord>,
    /// What all nodes have to agree in (CG), once somebody trained.
    pub digests: Option<Digests>,
    /// Whether the group may be formed again without a person's word, and why.
    pub reforming: Reforming,
    /// The newest plan.
    pub plan: Option<Plan>,
    /// Its seal, once there.
    pub seal: Option<Seal>,
    /// The newest step known to be committed.
    pub committed: Step,
    /// The official history.
    pub chain: Vec<ChainLink>,
    /// The members of the newest sealed generation.
    pub sealed_members: Vec<WorkerRef>,
    /// Committed checkpoints that are not retired.
    pub checkpoints: BTreeMap<Step, CheckpointRecord>,
    /// The furthest step that any generation reached before a failure: what is trained
    /// again up to there is no progress.
    pub furthest: Step,
    /// Failures without progress between them.
    pub failures_in_a_row: u32,
    /// Nodes that left as they were told to, without a committed step between them.
    pub preemptions_in_a_row: u32,
    /// What went wrong and what it cost.
    pub incidents: Incidents,
}

impl JobState {
    /// The state of a job that was just founded.
    #[must_use]
    pub fn found(spec: JobSpec, era: Era, at: Timestamp) -> Self {
        let mut incidents = Incidents::default();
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
        }
    }

    /// The same job where its checkpoints are what is left of it: whoever goes on,
    /// the batch that they were trained with stays, unless the spec names one (DATA-2).
    #[must_use]
    pub fn going_on(mut self, checkpoints: BTreeMap<Step, CheckpointRecord>) -> Self {
        let frozen = checkpoints.values().next_back().and_then(|newest| newest.micro_batches);
        self.micro_batches = self.micro_batches.or(frozen);
        self.checkpoints = checkpoints;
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

    /// The newest token.
    #[must_use]
    pub fn token(&self) -> Token {
        Token { job: self.spec.job, era: self.era, generation: self.generation() }
    }

    /// Whether the newest plan is sealed.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.seal.is_some()
    }

    /// Nodes that are not fenced.
    pub fn live_nodes(&self) -> impl Iterator<Item = (&NodeId, &Node)> {
        self.nodes.iter().filter(|(_, node)| node.is_live())
    }

    /// The live node that owns a Raft member.
    #[must_use]
    pub fn node_of_raft(&self, raft_id: u64) -> Option<(&NodeId, &Node)> {
        self.nodes.iter().find(|(_, node)| node.store.raft_id() == raft_id)
    }

    /// The live nodes of these process starts, each named by its store, in one pass:
    /// thousands may go at once. Those that are live no more are forgotten.
    #[must_use]
    pub fn still_live(&self, starts: &mut BTreeSet<(StoreId, u64)>) -> Vec<(NodeId, u64)> {
        if starts.is_empty() {
            return Vec::new();
        }
        // The job may be waiting for these (GRAY-1).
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

    /// Whether the state that was reached at `step` in a generation is on the
    /// official history (GN-5, HEAL-1): committed steps of g are those from its
    /// own restore step to that of the next sealed generation, as far as no later
    /// one went back behind them.
    #[must_use]
    pub fn is_official(&self, era: Era, generation: Generation, step: Step) -> bool {
        let Some(at) =
            self.chain.iter().rposition(|link| link.era == era && link.generation == generation)
        else {
            return false;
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
    #[doc(hidden)]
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

    /// Whether the job rests and a node that is started again starts it too.
    #[must_use]
    pub fn can_start(&self) -> bool {
        matches!(self.phase, Phase::Stopped | Phase::Failed { final_: false, .. })
    }

    /// Whether the job still has work to do.
    #[must_use]
    pub fn is_going(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Stopping)
    }

    /// Incidents so far, oldest first.
    #[must_use]
    pub fn incidents(&self) -> &[Arc<Incident>] {
        self.incidents.list()
    }
}

/// A digest for people.
#[must_use]
pub fn hex(digest: &[u8; 32]) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}
