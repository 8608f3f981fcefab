//! Messages between agents, and between an agent and its workers.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use job_types::{
    Generation, Incarnation, NodeId, Step, WorkerId, explosion::Rise, finish::FinalReport,
    health::Health,
};
use layouts::cost::ScriptMemory;
use serde::{Deserialize, Serialize};

use super::{FinalChecksums, Heartbeat, SaveKey, Upload};
use crate::{
    activity::Activity,
    admission::TokenChange,
    clock::Reading,
    failure::FailureKind,
    gpu_reports::{KernelCheck, NcclTimes},
    measurements::Profile,
    plan::{Plan, Seal},
    probe::{Diagnosis, Probe},
    reforming::Pulse,
    report::{Digests, Progress, ResumeTiming, SaveFailed, Sealed, ShardSaved},
    spec::JobSpec,
    state::CheckpointRecord,
    storage::StorageError,
};

/// A message between agents. It is never stored. Raise `transport::control::PROTOCOL` once in a
/// release that changes it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum AgentMessage {
    // To the leader.
    Heartbeat(Box<Heartbeat>),
    /// Asks for a node to be drained.
    Drain(NodeId, Incarnation),
    Tokens(TokenChange),
    /// A worker has this plan, and is still finishing what it was doing.
    Sealing(Generation),
    /// A rank is at work, so ranks that wait for it are not stuck (LIVE-3).
    Working,
    /// A rank has waited in a collective for the step timeout.
    Stalled(Generation),
    /// Answers [`Self::Verify`].
    Verified {
        id: u64,
        intact: bool,
    },
    /// The sender has a preemption deadline: the step in progress has this long to finish.
    AbandonIn(Duration),

    // From the leader.
    /// Renews the lease, after a quorum round that began after the heartbeat arrived (LS-1).
    /// `pulse` is the leader's latest storage heartbeat (LG-3).
    Answer {
        sent_micros: u64,
        pulse: Option<Pulse>,
    },
    /// To an agent that was evicted or refused, and may no longer get the log.
    Fenced {
        boot: u64,
        kind: FailureKind,
        cause: String,
        refused: bool,
    },
    /// No rank is at work, so this generation's collectives will never finish.
    TimedOut(Generation),
    /// The leader lacks shard indexes that an earlier heartbeat carried.
    ResendIndexes,
    /// Asks for the record's files to be read and their digests compared. It is repeated until it
    /// is answered.
    Verify {
        id: u64,
        step: Step,
        record: CheckpointRecord,
    },
    /// Abandon the step in progress, and answer this generation's plan.
    Hurry(Generation),
    /// Answers each heartbeat while writes fail anywhere in the job.
    StorageError(StorageError),
    /// The job does not need the state of this unresponsive worker (GRAY-1).
    Unneeded {
        boot: u64,
        worker: WorkerId,
    },
    /// Answers a heartbeat that had another time, or an old last step or node time.
    Clock {
        sent_micros: u64,
        reading: Reading,
    },

    // To all nodes.
    /// The sender has lost its quorum.
    Survivor(Box<crate::era::Survivor>),
    /// An operator has declared this node dead.
    Dead(NodeId),
    /// While a stall lasts: its alert was sent this long ago (ALERT-1).
    Alerted(Duration),
    /// The ledger has this era. A node that cannot read the ledger learns of it only in this way.
    EraBegun {
        era: job_types::Era,
        address: String,
        ca_pin: String,
    },

    /// To the leader: asks for a node's exclusion or quarantine to end.
    Readmit(NodeId),
    /// From the leader: this save can no longer commit (SAVE-1).
    CancelSave(SaveKey),
}

impl From<Heartbeat> for AgentMessage {
    fn from(heartbeat: Heartbeat) -> Self {
        Self::Heartbeat(Box::new(heartbeat))
    }
}

/// What a joining node is told.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Welcome {
    /// The founding snapshot that seeds its Raft log.
    pub founding: Vec<u8>,
    /// Where the voters listen: one of them leads.
    pub voters: Vec<SocketAddr>,
}

/// From an agent to its worker, which is of the same release.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum ToWorker {
    /// The first message.
    Start {
        /// Its micro-batches are those that the first plan fixed, if there was one.
        spec: Box<JobSpec>,
        /// The configuration as JSON, with this node's own keys.
        config: String,
        node: NodeId,
        worker: WorkerId,
        slot: u32,
        dump_folder: String,
        checkpoint_folder: String,
        /// Where it accepts tensor connections. Port 0 is any free one.
        bind: SocketAddr,
        advertise: IpAddr,
        shares_memory: bool,
        /// The heartbeat interval.
        beat: Duration,
    },
    /// The worker may vote on and apply steps until then, on the clock that counts suspended time.
    Lease { until_micros: u64 },
    /// Stop as the plan says, and report the state.
    Plan {
        plan: Box<Plan>,
        /// `None` if the plan leaves the worker out.
        rank: Option<u32>,
    },
    Seal {
        seal: Box<Seal>,
        /// The generation's leaving ranks (STOP-1).
        leavers: Vec<u32>,
    },
    /// The job is over.
    End,
    /// A node is leaving: abandon the step in progress, and answer the newest plan.
    Hurry,
    /// Abort this generation's collectives, and report the rank that they waited for.
    TimedOut(Generation),
    /// The step of the newest checkpoint, and the expected time between two rollbacks.
    Outlook { saved: Step, between_rollbacks: Duration },
    /// Stop writing this save.
    CancelSave(SaveKey),
}

/// The end of a generation's collectives, as one rank saw it. Its JSON is in `events.jsonl`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Broken {
    pub generation: Generation,
    pub rank: u32,
    /// The error, for people.
    pub reason: String,
    /// The ranks that the error names as lost or late.
    #[serde(default)]
    pub blamed: Vec<u32>,
    /// The last operations, oldest first: which was under way, and who was missing.
    pub operations: Vec<String>,
}

/// From a worker to its agent.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum FromWorker {
    /// Its model is built, and it accepts tensor connections at this address.
    Ready {
        address: SocketAddr,
        digests: Digests,
    },
    /// The connections that its tensor port has rejected so far, by reason (SEC-1).
    TurnedAway {
        strangers: u64,
        stale: u64,
        late: u64,
        crowded: u64,
    },
    /// Its heartbeat (LS-3).
    Beat,
    /// Answers a plan.
    Sealed(Sealed),
    /// Its connection to this rank broke.
    Accuses {
        generation: Generation,
        rank: u32,
        why: String,
    },
    /// A collective ended early.
    Broke(Broken),
    /// The state is restored and the communicators are connected.
    Restored(ResumeTiming),
    Step(Progress),
    /// The first step of a generation was applied.
    Resumed(ResumeTiming),
    /// Its shard of a checkpoint is durable.
    Saved(ShardSaved),
    /// Its shard could not be written, and it does not try again.
    SaveFailed(SaveFailed),
    /// The checkpoint of the seal is damaged.
    Unloadable {
        generation: Generation,
        why: String,
    },
    Validated {
        step: Step,
        loss: f64,
    },
    /// The last step is applied. Only rank 0's report has digests.
    Finished(FinalReport),
    /// What it is doing. Sent periodically.
    Activity(Activity),
    /// An actor or the device thread failed, and the process is about to exit.
    Crashed(String),
    Health(Health),
    /// It cannot get its samples, but can still hand over or save its state.
    OutOfData(String),
    /// An error that a retry would meet again.
    Failed(FailureKind, String),
    /// Writing this step failed, and it will try again (STORE-1).
    SaveInterrupted(Step, String),
    /// The target tokens of all steps up to this one. Comes before its [`Self::Step`], and after
    /// a restore.
    TokensSeen(Step, u64),
    /// This save is a recovery checkpoint (CKPT-3). Comes before its [`Self::Saved`].
    RecoverySave(Generation, Step),
    /// Asks for a [`ToWorker::Outlook`], now and whenever the newest checkpoint changes.
    AskOutlook,
    /// It takes over communicators that took this long to create in the background (GN-6).
    ConnectedInBackground(Duration),
    /// Its loss has risen, exploded or recovered (DIV-2). Comes before the [`Self::Step`].
    LossRise(Option<Rise>),
    /// The spike filter skipped this step's update.
    SpikeSkipped(Step),
    /// How many bytes of a long task are done, for the console.
    TaskProgress {
        task: String,
        done: u64,
        total: u64,
    },
    /// Comes before its [`Self::Finished`].
    FinalChecksums(FinalChecksums),
    /// Its trainer stops early, at a step whose save had already begun. That save is not retried,
    /// so the leader must plan a new generation if it fails (STORE-1).
    StopsAfterSave(Generation, Step),
    /// The results of a link probe, from the first rank of each node (LINK-1).
    Probed(Probe),
    /// Comes before its [`Self::Accuses`].
    Diagnosed(Diagnosis),
    /// The bytes per second of a typical link in the latest probe.
    LinkRate(u64),
    /// Its model and memory. Comes before [`Self::Ready`].
    Profile(Box<Profile>),
    /// The bytes per second of this node's links, if all are slow. Follows [`Self::LinkRate`].
    SlowLink(u64),
    /// A script's part of its [`Self::Profile`]. It comes again whenever a measurement changes it.
    ScriptMemory(ScriptMemory),
    /// An allocation has failed with this message. It waits for a smaller layout, or for a save.
    OutOfMemory(crate::measurements::Shortage, String),
    /// It has begun to write a shard, or has ended that. The end follows the write's result.
    Upload(Upload),
    /// How long the reads of its load have moved no bytes. Sent with each sample during a load.
    ReadStall(Duration),
    /// How long a validation took. Comes before its [`Self::Validated`] or [`Self::Finished`].
    ValidationTime(Duration),
    /// Bytes of its running write have moved. This percentage of it has not begun.
    Unwritten(u32),
    /// It has checked its GPU's kernels. Comes before [`Self::Ready`].
    KernelsChecked(KernelCheck),
    /// NCCL has connected a new mesh.
    NcclConnected(NcclTimes),
}
