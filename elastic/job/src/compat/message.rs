//! Messages between processes. Between agents they travel in the control lane,
//! between an agent and its worker over their socket pair.
//!
//! These are the released forms, which are frozen.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{
    Generation, Incarnation, NodeId, Step, WorkerId,
    activity::Activity,
    admission::TokenChange,
    health::{Health, NodeHealth},
    plan::{Plan, Seal},
    reforming::Pulse,
    report::{
        Digests, FinalReport, NodeReport, Progress, ResumeTiming, SaveFailed, Sealed, ShardSaved,
    },
    spec::JobSpec,
    state::CheckpointRecord,
};

/// Between agents.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum AgentMessage {
    /// To the leader.
    Beat {
        /// When it was sent, on the sender's own clock: leases run from it (LS-1).
        sent_micros: u64,
        /// The node's state.
        report: NodeReport,
    },
    /// From the leader, after a quorum round that began after the beat arrived.
    Answer {
        /// The beat's own time.
        sent_micros: u64,
        /// What the leader wrote into the checkpoint folder last (LG-3).
        pulse: Option<Pulse>,
    },
    /// To everybody, from a node that no quorum has answered for as long as
    /// re-forming waits.
    Orphan {
        /// From whom it hears the same.
        reaches: Vec<NodeId>,
    },
    /// From the leader, to a process start that the group went on without: it may
    /// not hear so from the log any more.
    Fenced {
        /// The process start.
        boot: u64,
        /// Why.
        cause: String,
        /// Whether starting again is useless.
        refused: bool,
    },
    /// To the leader: a process start is to leave.
    Drain(NodeId, Incarnation),
    /// To the leader: other tokens are to open the gate.
    Tokens(TokenChange),
    /// To the leader: a worker has this plan, and is still finishing what it was doing.
    Sealing(Generation),
    /// To the leader: a rank is at work, so ranks that wait for it are not stuck (LIVE-3).
    Working,
    /// To the leader: a rank of this generation has waited in a collective for the step timeout.
    Stalled(Generation),
    /// From the leader: no rank is at work, so this generation's collectives will never finish.
    TimedOut(Generation),
    /// From the leader: it lacks shard indexes that an earlier heartbeat carried.
    ResendIndexes,
    /// From the leader: read files of a checkpoint and compare their digests.
    Verify {
        /// Identifies the request, which is repeated until it is answered.
        id: u64,
        /// The checkpoint's step.
        step: Step,
        /// Its record, reduced to the files to read.
        record: CheckpointRecord,
    },
    /// The answer to [`Self::Verify`].
    Verified {
        /// The request.
        id: u64,
        /// Whether every file was read and matched.
        intact: bool,
    },
    /// A [`Self::Beat`] of a node whose workers report their health.
    HealthBeat {
        /// When it was sent, on the sender's own clock.
        sent_micros: u64,
        /// The node's state.
        report: NodeReport,
        /// Its workers' findings at the same moment.
        health: NodeHealth,
    },
    /// To the leader, from a node with a preemption deadline: the step in progress has this long
    /// to finish.
    AbandonIn(std::time::Duration),
    /// From the leader: abandon the step in progress, and answer this generation's plan.
    Hurry(Generation),
}

/// What a joining node is told.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Welcome {
    /// The founding snapshot that seeds its Raft log.
    pub founding: Vec<u8>,
    /// Where the voters listen: one of them leads.
    pub voters: Vec<SocketAddr>,
}

/// From an agent to its worker.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum ToWorker {
    /// The first message: everything that it needs to build its model.
    Start {
        /// The job; its micro-batches are those frozen by the first plan, if there
        /// was one.
        spec: Box<JobSpec>,
        /// The configuration as JSON, this node's own keys included.
        config: String,
        /// Its node.
        node: NodeId,
        /// Its identity.
        worker: WorkerId,
        /// Its device slot.
        slot: u32,
        /// Folder of this job's outputs.
        dump_folder: String,
        /// Folder of the checkpoints.
        checkpoint_folder: String,
        /// Where it accepts tensor connections; port 0 is any free one.
        bind: SocketAddr,
        /// Under which address the other workers reach that port.
        advertise: std::net::IpAddr,
        /// Whether its tensors may go through memory that it shares with others.
        shares_memory: bool,
        /// Time between two signs of its life.
        beat: std::time::Duration,
    },
    /// It may vote and apply until then, on the clock that counts suspended time.
    Lease {
        /// The deadline in microseconds.
        until_micros: u64,
    },
    /// Stop as the plan says and report where you stand.
    Plan {
        /// The plan.
        plan: Box<Plan>,
        /// Its rank; none when the plan goes without it.
        rank: Option<u32>,
    },
    /// Go on from here.
    Seal {
        /// The choice.
        seal: Box<Seal>,
    },
    /// The job is over: end.
    End,
    /// A node is leaving: abandon the step in progress and answer the newest plan.
    Hurry,
    /// Abort this generation's collectives and report the rank that they waited for.
    TimedOut(Generation),
}

/// The end of a generation's collectives as one rank saw it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Broken {
    /// The generation.
    pub generation: Generation,
    /// The rank that saw it.
    pub rank: u32,
    /// The error, which names the peer at its root if there is one.
    pub reason: String,
    /// The last operations, oldest first: which was under way, and who was missing.
    pub operations: Vec<String>,
}

/// From a worker to its agent.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum FromWorker {
    /// Its model is built; it can take part.
    Ready {
        /// Where its tensor listener accepts.
        address: SocketAddr,
        /// What has to be equal on all nodes.
        digests: Digests,
    },
    /// Who knocked at its tensor port and was not let in, since it began (SEC-1).
    TurnedAway {
        /// Not the protocol, another job, a wrong key.
        strangers: u64,
        /// Of an older generation.
        stale: u64,
        /// Silent for too long.
        late: u64,
        /// Too many at once.
        crowded: u64,
    },
    /// It lives (LS-3: a worker whose runtime hangs goes silent).
    Beat,
    /// Answer to a plan.
    Sealed(Sealed),
    /// A peer's connection broke.
    Accuses {
        /// In this generation.
        generation: Generation,
        /// The peer's rank.
        rank: u32,
        /// What was seen.
        why: String,
    },
    /// A collective ended early, in whatever way: what the flight recorder has.
    Broke(Broken),
    /// State is restored and communicators stand: steps follow.
    Restored(ResumeTiming),
    /// A step was applied.
    Step(Progress),
    /// The first step of a generation was applied.
    Resumed(ResumeTiming),
    /// Its share of a checkpoint is durable.
    Saved(ShardSaved),
    /// Its share of a checkpoint could not be written; training goes on.
    SaveFailed(SaveFailed),
    /// The checkpoint of the seal is damaged.
    Unloadable {
        /// Sealed generation.
        generation: Generation,
        /// The damage, which names the file.
        why: String,
    },
    /// A validation pass.
    Validated {
        /// After this step.
        step: Step,
        /// Mean loss over the validation split.
        loss: f64,
    },
    /// The last step is applied; rank 0 adds the final figures.
    Finished(FinalReport),
    /// An error that another try would meet again.
    Fatal(String),
    /// What it is doing. Sent periodically.
    Activity(Activity),
    /// An actor or the device thread failed, and the process is about to exit.
    Crashed(String),
    /// Its findings changed.
    Health(Health),
    /// It cannot get its samples, but can still hand over or save its state.
    OutOfData(String),
}
