//! The inputs that a driver gives the agent core, and the effects that the driver performs.

use std::{pin::Pin, sync::Arc};

use job::{
    leader::Beat,
    reforming::Begun,
    replicated::StateMachine,
    report::Progress,
    state::JobState,
    stored::Entry,
    vocabulary::{AgentMessage, Broken, Event, FromWorker, ToWorker},
    voters::Change,
};
use job_types::{Era, NodeId, Step, StoreId, WorkerId};
use layouts::cost::Search;
use settings::timeouts::Timeouts;

use super::{Identity, notice::Notice};
use crate::{
    agent::{
        ending::{Ended, Wish},
        folder::{
            job_status::Fate,
            new_era::NewEra,
            probe::ProbeError,
            storage::{Task, TaskResult},
        },
    },
    control_group::{Handle, Status},
    observer::stacks::Cause,
};

pub use super::requests::Request;

/// What an agent starts with.
pub struct Setup {
    pub me: Identity,
    pub timeouts: Timeouts,
    pub job: Arc<JobState>,
    pub raft: Status,
    /// The newest step in the node's metrics file.
    pub recorded: Step,
    /// Makes the key of a generation's tensor connections.
    pub entropy: fn() -> [u8; 32],
}

pub enum Input {
    /// A heartbeat interval has passed.
    Tick,
    /// Answers [`Effect::Flush`].
    Flushed,
    /// The newest committed state, which arrives before the events that led to that state.
    State(Arc<JobState>),
    /// The events of the log entry at this index; none after a snapshot.
    Applied(u64, Vec<Event>),
    RaftStatus(Status),
    Raft(RaftResult),
    Storage(TaskResult),
    /// Answers [`Effect::Command`], which an earlier era may have emitted.
    Command(super::backlog::TaskResult),
    LinkUp(StoreId, NodeId),
    LinkDown(StoreId),
    /// The process with this store and boot id is certainly dead (LS-2).
    PeerDied(StoreId, u64),
    Peer(StoreId, AgentMessage),
    Worker(WorkerId, WorkerEvent),
    /// A stop request: this node is to leave or exit, or the whole job is to stop.
    Wish(Wish),
    /// A user's request, which [`Effect::Reply`] answers with the same number.
    Request(u64, Request),
    /// Answers [`Effect::BeginEra`] and [`Effect::EnterEra`].
    EraChanged(Result<(), String>),
    /// Answers [`Effect::BeginEra`] instead, with the era that this node has won.
    EraClaimed(Begun),
    /// Answers [`Effect::EnterEra`] instead, if a member of that era has refused this node.
    EraRefused(String),
    /// A node of another release was refused, for this reason.
    OtherRelease(String),
    /// Answers [`Effect::Probe`].
    Probed(Result<(), ProbeError>),
    /// Answers [`Effect::AnnounceSurvivors`].
    Announced,
    /// Answers [`Effect::LookUpFate`] with the job's status.
    Fate(Fate),
    /// Answers [`Effect::FindEra`].
    EraFound(Begun),
    /// `elastic evict` has declared these nodes dead.
    DeclareDead(Vec<NodeId>),
    /// Before each tick: why the Raft store cannot be written, if it cannot.
    Store(Option<String>),
    /// A request to the bucket is still being retried.
    Outage(String),
}

#[derive(Debug)]
pub enum WorkerEvent {
    Spawned {
        pid: u32,
        log: String,
    },
    NotSpawned(String),
    Message(FromWorker),
    /// The process cannot go on, but has not been reaped yet (LS-4).
    Dying(Death),
    Exited(Death),
    /// The dynamic loader rejected the program, and will do so again.
    NotLoaded(String),
}

/// How a worker's process ends.
#[derive(Clone, Debug)]
pub struct Death {
    /// The exit status, as the user reads it.
    pub status: String,
    /// Whether the worker's machine may be at fault.
    pub is_crash: bool,
}

impl Death {
    #[must_use]
    pub fn crash(status: impl Into<String>) -> Self {
        Self { status: status.into(), is_crash: true }
    }

    #[must_use]
    pub fn blameless(status: impl Into<String>) -> Self {
        Self { status: status.into(), is_crash: false }
    }
}

pub enum Effect {
    /// Sends a message that may be lost. The core repeats every message that matters.
    Send(StoreId, AgentMessage),
    /// Asks for [`Input::Flushed`] after the inputs that are already queued.
    Flush,
    Raft(RaftCall),
    Storage(Task),
    /// Work for `checkpoint.command`.
    Command(super::backlog::Task),
    Spawn {
        worker: WorkerId,
        slot: u32,
    },
    Tell(WorkerId, ToWorker),
    Kill(WorkerId),
    /// Tries to claim a new era in the ledger (LG-3).
    BeginEra(NewEra),
    /// Joins an era that another node has begun.
    EnterEra(Begun),
    /// Writes the survivors' heartbeat, which replacements look for (LG-3).
    AnnounceSurvivors,
    /// Reads from the checkpoint folder whether the job has ended or has been replaced.
    LookUpFate,
    /// Asks a former member whether it is in the next era. If so, [`Input::EraFound`] follows.
    FindEra(std::net::SocketAddr),
    /// Tests that this node can write to the folder and, with `checks_owner`, that the job owns it.
    Probe {
        checks_owner: bool,
    },
    /// Prices layouts on another thread, and then asks for [`Input::Flushed`].
    Search(Search),
    Reply(u64, Result<(), &'static str>),
    Notice(Notice),
    Record(Record),
    /// The last effect. `None` continues in a newer era, with the same workers: see
    /// [`AgentCore::inherit`](super::AgentCore::inherit).
    Exit(Option<Ended>),
}

/// A line for the node's event and metrics files.
pub enum Record {
    Event(Era, u64, Event),
    Step(u32, Progress),
    /// A collective has failed.
    Broke(Broken),
    /// The kind and the fields of something that only this node has seen.
    Observed(&'static str, serde_json::Value),
    /// How many tensor connections a worker has rejected, by reason.
    Rejected([(&'static str, u64); 4]),
    /// Samples the stacks of a waiting rank into memory, without harming the rank.
    SampleStacks(WorkerId),
    /// Records the latest sample. [`Cause::Hung`] takes the stacks of all threads instead, and is
    /// only for a worker that is killed next. The kill waits for the stacks.
    Stacks(WorkerId, Cause),
}

pub enum RaftCall {
    /// Confirms leadership before these heartbeats are answered (LS-1).
    ReadBarrier(Vec<Beat>),
    /// The planner's decision.
    Decide(Entry),
    /// Any other entry. The proposer repeats the entry until it takes effect.
    Propose(Entry),
    Change(Change),
    Reachable(StoreId),
    Unreachable(StoreId),
    LeaderDied(StoreId),
}

pub enum RaftResult {
    ReadBarrier { beats: Vec<Beat>, passed: bool },
    Decided { passed: bool },
    Proposed,
    Changed,
}

pub type RaftFuture = Pin<Box<dyn Future<Output = RaftResult> + Send>>;

impl RaftCall {
    /// Makes the call for a driver. Hints about peers have no result, and return `None`.
    pub fn start<S: StateMachine<Command = Entry>>(self, group: &Handle<S>) -> Option<RaftFuture> {
        let group = group.clone();
        match self {
            Self::ReadBarrier(beats) => {
                return Some(Box::pin(async move {
                    RaftResult::ReadBarrier { beats, passed: group.read_barrier().await.is_ok() }
                }));
            }
            Self::Decide(entry) => {
                return Some(Box::pin(async move {
                    RaftResult::Decided { passed: propose(group, entry).await }
                }));
            }
            Self::Propose(entry) => {
                return Some(Box::pin(async move {
                    propose(group, entry).await;
                    RaftResult::Proposed
                }));
            }
            Self::Change(change) => {
                return Some(Box::pin(async move {
                    if let Err(error) = group.change(change).await {
                        tracing::debug!(%error, "membership change did not pass");
                    }
                    RaftResult::Changed
                }));
            }
            Self::Reachable(peer) => group.peer_reachable(peer.raft_id()),
            Self::Unreachable(peer) => group.peer_unreachable(peer.raft_id()),
            Self::LeaderDied(peer) => group.leader_died(peer.raft_id()),
        }
        None
    }
}

async fn propose<S: StateMachine<Command = Entry>>(group: Handle<S>, entry: Entry) -> bool {
    let proposed = group.propose(entry).await;
    proposed.inspect_err(|error| tracing::info!(%error, "a proposal did not pass")).is_ok()
}
