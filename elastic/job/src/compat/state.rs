//! The public `JobState`, whose fields are frozen. The product runs on the internal [`LiveState`],
//! and most methods here convert to that type and delegate.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{
    command::{Command, Event},
    ext::{AnyCommand, StateExt},
    incidents::Incidents,
    released,
};
use crate::{
    Era, Generation, Incarnation, NodeId, Step, StoreId, Token,
    admission::TokenRecord,
    entry::Entry,
    explosion::Rise,
    failure::FailureKind,
    incident::{History, Incident},
    mesh::Mesh,
    plan::{Plan, Seal, Timestamp, WorkerRef},
    reforming::Reforming,
    replicated::StateMachine,
    report::Digests,
    spec::JobSpec,
    state::{ChainLink, CheckpointRecord, Phase, Standing},
    storage::StorageError,
    unstable::{self as live, JobSettings, JobState as LiveState},
};

/// The replicated state. These fields are frozen; newer ones are in [`Self::ext`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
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
    pub incidents: Incidents,
}

/// A node of the group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// The ID of its Raft store.
    pub store: StoreId,
    /// The number of its agent's latest start.
    pub incarnation: Incarnation,
    /// The random ID that the agent chose at that start.
    pub boot: u64,
    /// Where it was last seen.
    pub address: SocketAddr,
    /// Device slots.
    pub slots: u32,
    /// Its agent's process ID.
    pub pid: u32,
    /// Whether it is active, leaving, evicted or refused.
    pub standing: Standing,
    /// Its results differ from those of the other nodes, but it stays a member.
    pub differs: bool,
    /// It was repeatedly lost soon after joining, and stands by until a plan includes it again.
    pub held_back: bool,
}

impl Node {
    /// Whether the node is a member: neither evicted nor refused.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.fenced().is_none()
    }

    /// The reason why the node was removed, and whether it was refused. `None` for a member.
    #[must_use]
    pub fn fenced(&self) -> Option<(&str, bool)> {
        self.standing.fenced()
    }
}

/// These read a field, and copy nothing.
impl JobState {
    /// The rest of the replicated state.
    #[must_use]
    pub fn ext(&self) -> &StateExt {
        self.incidents.ext()
    }

    /// The newest generation that was planned; zero before the first.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.plan.as_ref().map_or(Generation(0), |plan| plan.generation)
    }

    /// The fencing token of the newest generation.
    #[must_use]
    pub fn token(&self) -> Token {
        Token { job: self.spec.job, era: self.era, generation: self.generation() }
    }

    /// Whether the newest plan is sealed.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.seal.is_some()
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

    /// The nodes that are neither evicted nor refused.
    pub fn live_nodes(&self) -> impl Iterator<Item = (&NodeId, &Node)> {
        self.nodes.iter().filter(|(_, node)| node.is_live())
    }

    /// The node with this Raft ID, even if it was evicted.
    #[must_use]
    pub fn node_of_raft(&self, raft_id: u64) -> Option<(&NodeId, &Node)> {
        self.nodes.iter().find(|(_, node)| node.store.raft_id() == raft_id)
    }

    /// Whether a worker belongs to the newest incarnation of a live node.
    #[must_use]
    pub fn is_current(&self, worker: &WorkerRef) -> bool {
        let node = self.nodes.get(&worker.node);
        node.is_some_and(|node| node.is_live() && node.incarnation == worker.incarnation)
    }

    /// Incidents so far, oldest first.
    #[must_use]
    pub fn incidents(&self) -> &[Arc<Incident>] {
        self.incidents.list()
    }

    /// Whether the latest stop began because all nodes were leaving, and not by `elastic stop`.
    #[must_use]
    pub fn stopped_by_departures(&self) -> bool {
        self.ext().all_left
    }

    /// The ranks of the newest plan whose nodes were leaving, or could not write, when it was
    /// committed, in order. Its generation copies their shards to ranks that stay (STOP-1).
    #[must_use]
    pub fn leavers(&self) -> &[u32] {
        &self.ext().leavers
    }

    /// In an agent's status: the oldest storage error that it knows of.
    #[must_use]
    pub fn storage_error(&self) -> Option<&StorageError> {
        self.ext().storage_error.as_ref()
    }
}

/// These copy the state.
impl JobState {
    /// The state of a job that was just founded.
    #[must_use]
    pub fn found(spec: JobSpec, era: Era, at: Timestamp) -> Self {
        LiveState::found(spec, era, at).to_released()
    }

    /// Resumes from `checkpoints`, with the newest one's global batch unless one is set (DATA-2).
    #[must_use]
    pub fn going_on(self, checkpoints: BTreeMap<Step, CheckpointRecord>) -> Self {
        self.to_live().going_on(checkpoints).to_released()
    }

    /// Applies a command and returns its events. One that does not fit the state has none.
    pub fn apply(&mut self, command: Command) -> Vec<Event> {
        self.apply_any(command.into()).unwrap_or_default()
    }

    /// Applies a command. Returns its events, which may be none, or `None` if the command does
    /// not fit the state and changed nothing.
    pub fn apply_any(&mut self, command: AnyCommand) -> Option<Vec<Event>> {
        self.update(|live| live.execute(command.into())).map(released)
    }

    /// How the ranks of the newest plan are arranged; one rank before there are any.
    #[must_use]
    pub fn mesh(&self) -> Mesh {
        self.to_live().mesh()
    }

    /// Keeps those `starts`, pairs of store and boot ID, that are members or that the job may be
    /// waiting for, and returns their names and boot IDs. It makes one pass, as they may be many.
    #[must_use]
    pub fn still_live(&self, starts: &mut BTreeSet<(StoreId, u64)>) -> Vec<(NodeId, u64)> {
        self.to_live().still_live(starts)
    }

    /// Whether a generation's state at `step` is part of the official history (GN-5, HEAL-1): the
    /// generation began at or before `step`, and no later seal went back to an earlier step.
    #[must_use]
    pub fn is_official(&self, era: Era, generation: Generation, step: Step) -> bool {
        self.to_live().is_official(era, generation, step)
    }

    /// Whether the job has a committed step or a checkpoint, which may be its initial one.
    #[must_use]
    pub fn has_trained(&self) -> bool {
        self.to_live().has_trained()
    }

    /// Why the job failed, if it has.
    #[must_use]
    pub fn failure(&self) -> Option<FailureKind> {
        self.to_live().failure()
    }

    /// Why the newest incarnation of a node was evicted or refused, if it was.
    #[must_use]
    pub fn removal(&self, name: &NodeId) -> Option<FailureKind> {
        self.to_live().removal(name)
    }

    /// The kind of an eviction, a refusal or a job failure that led to this state.
    #[must_use]
    pub fn kind_of(&self, event: &Event) -> Option<FailureKind> {
        live::Event::from(event.clone()).failure_kind(&self.to_live())
    }

    /// The first regular checkpoint at or after each multiple of `checkpoint.permanent_interval`.
    #[must_use]
    pub fn permanent_checkpoints(&self) -> BTreeSet<Step> {
        self.to_live().permanent(JobSettings::parse(&self.spec.config).permanent_interval)
    }

    /// Whether the checkpoint of `step` rotates by itself, outside `checkpoint.keep_latest_k`.
    #[must_use]
    pub fn is_recovery_checkpoint(&self, step: Step) -> bool {
        self.to_live().is_recovery_checkpoint(step)
    }

    /// When the newest checkpoint was committed, if the job's history says so.
    #[must_use]
    pub fn saved_at(&self) -> Option<Timestamp> {
        self.to_live().saved_at()
    }

    /// The expected time between two rollbacks.
    #[must_use]
    pub fn time_between_rollbacks(&self, now: Timestamp) -> Duration {
        self.to_live().time_between_rollbacks(now)
    }

    /// The explosion that the loss has not recovered from.
    #[must_use]
    pub fn loss_explosion(&self) -> Option<Rise> {
        self.to_live().loss_explosion()
    }

    /// The newest regular checkpoint from before the loss rose. Retention keeps it.
    #[must_use]
    pub fn checkpoint_before_rise(&self) -> Option<Step> {
        self.to_live().checkpoint_before_rise()
    }

    /// The incidents and totals that a later era inherits.
    #[must_use]
    pub fn history(&self) -> History {
        self.to_live().history()
    }

    /// Makes the first state of an era continue `past`. If the job had ended, it starts again at
    /// `at`. If it was training, that is an incident with this `cause`, from its last step on.
    pub fn continue_history(&mut self, past: History, cause: &str, at: Timestamp) {
        self.update(|live| live.continue_history(past, cause, at));
    }

    /// The eras in which the incident at `index` of [`Self::incidents`] began and ended.
    #[must_use]
    pub fn eras_of_incident(&self, index: usize) -> (Era, Era) {
        self.to_live().eras_of_incident(index)
    }

    /// Sets the error in the copy of the state that an agent reports. Errors are not replicated,
    /// because the Raft log may be what cannot be written.
    pub fn report_storage_error(&mut self, error: Option<StorageError>) {
        self.update(|live| live.report_storage_error(error));
    }

    pub(crate) fn to_live(&self) -> LiveState {
        self.into()
    }

    fn update<T>(&mut self, change: impl FnOnce(&mut LiveState) -> T) -> T {
        let mut live = self.to_live();
        let result = change(&mut live);
        *self = live.to_released();
        result
    }
}

impl StateMachine for JobState {
    /// Commands that were decided together become facts together.
    type Command = Entry;
    type Event = Event;

    fn apply(&mut self, entry: Entry) -> Vec<Event> {
        released(self.update(|live| entry.apply(live)))
    }

    fn snapshot(&self) -> Vec<u8> {
        self.to_snapshot()
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        Self::from_snapshot(bytes)
    }
}

/// Continues the official history of `old` in `new`, the first state of the next era, so that
/// state in the survivors' memory can be restored (HEAL-1).
///
/// `old` is one node's view, and may lack the last seals. If the ledger has a checkpoint
/// that came after that view, memory may not descend from the checkpoints, and is not used.
pub fn inherit_history(new: &mut JobState, old: &JobState) {
    new.update(|live| live.inherit_history(&old.to_live()));
}
