//! The commands that the leader proposes to the Raft log.

use std::{collections::BTreeMap, net::SocketAddr};

use job_types::{
    Era, Generation, Incarnation, NodeId, Step, StoreId, explosion::Rise, finish::FinalReport,
};

use crate::{
    admission::TokenChange,
    failure::FailureKind,
    hosts::HostChange,
    incident::LastStep,
    plan::{Plan, Seal, Timestamp},
    reforming::Reforming,
    report::{Digests, ResumeTiming},
    state::inheritance::Inheritance,
};

/// A change of the replicated state, applied by `JobState::execute`.
///
/// [`crate::stored`] has its encoding.
#[derive(Clone, PartialEq, Debug)]
pub enum Command {
    /// Makes a start of a node's agent a member, also again after an eviction on a suspicion.
    Admit {
        node: NodeId,
        store: StoreId,
        boot: u64,
        address: SocketAddr,
        slots: u32,
        pid: u32,
        at: Timestamp,
    },
    /// Removes an incarnation from the job.
    Evict {
        node: NodeId,
        incarnation: Incarnation,
        cause: String,
        at: Timestamp,
        kind: FailureKind,
    },
    /// Sets the digests that all nodes must have. A later one replaces the canary digest of a job
    /// whose nodes have all restarted.
    RecordDigests { digests: Digests, at: Timestamp },
    /// Removes a node that does not fit the job, so that restarting it is useless.
    Refuse {
        node: NodeId,
        incarnation: Incarnation,
        cause: String,
        at: Timestamp,
        kind: FailureKind,
    },
    /// Keeps a node whose results differ from the others', and sets its `arithmetic`.
    Tolerate { node: NodeId, incarnation: Incarnation, cause: String, at: Timestamp },
    /// Keeps a flapping node on standby, after `stays` short stays in a row (LS-2).
    HoldBack {
        node: NodeId,
        incarnation: Incarnation,
        stays: u32,
        pause_micros: u64,
        at: Timestamp,
    },
    /// Sets whether recovery from quorum loss is automatic (LG-3).
    SetReforming(Reforming),
    /// Adds or revokes a join token.
    ChangeTokens(TokenChange),
    /// Leaves a node out of the next plan, at its own request.
    Leave { node: NodeId, incarnation: Incarnation, at: Timestamp },
    /// Begins the next generation (GN-1).
    Plan(Plan),
    /// Says where the planned generation continues from (GN-3).
    Seal(Seal),
    /// Records the first step of a generation, with the slowest rank's timing.
    Resume { generation: Generation, step: Step, timing: ResumeTiming, at: Timestamp },
    /// Records a checkpoint whose shards are all durable (LG-2).
    CommitCheckpoint {
        era: Era,
        generation: Generation,
        step: Step,
        /// The name of its staging folder.
        stage: String,
        /// The encoded digests of its files.
        files: Vec<u8>,
        /// How long it stalled the slowest rank.
        stall_micros: u64,
        at: Timestamp,
        /// It is a recovery checkpoint (CKPT-3).
        recovery: bool,
    },
    /// Allows a checkpoint to be deleted.
    Retire { step: Step },
    /// Drops a checkpoint that turned out to be damaged.
    Distrust { step: Step, why: String },
    /// Begins to save and stop.
    StopJob { at: Timestamp },
    /// Ends a stop, after its save.
    Stopped { at: Timestamp },
    /// Starts a stopped job again.
    Start { at: Timestamp },
    /// Ends the job after its last step and checkpoint (ST-4).
    Finish { report: FinalReport, at: Timestamp },
    /// Ends the job with an error. With `final_`, a restart is useless.
    Fail { why: String, final_: bool, at: Timestamp, kind: FailureKind },
    /// Records that the loss has risen, exploded or recovered (DIV-2).
    LossRise(Option<Rise>),
    /// Records the checksums of the final weights and state. Comes just before [`Self::Finish`].
    RecordChecksums([String; 2]),
    /// Records a node's failure, excludes it or readmits it.
    ChangeHost(NodeId, HostChange),
    /// Records the job's last step. Comes just before [`Self::Finish`] or [`Self::Stopped`].
    RecordLastStep(LastStep),
    /// Counts a worker's fatal error or crash (BLAME-1).
    RecordWorkerError(crate::failure::worker_errors::WorkerFailure),
    /// Names the nodes that cannot write to the checkpoint folder, each with its reason (STORE-2).
    SetNonWriters(BTreeMap<NodeId, String>),
    /// Records that a node has a preemption notice. Comes before its [`Self::Leave`].
    RecordPreemption { node: NodeId, incarnation: Incarnation, at: Timestamp },
    /// Takes up the newer state of an earlier era (STORE-5). Comes just before an empty plan.
    Adopt(Inheritance),
}

impl Command {
    /// Marks a [`Self::CommitCheckpoint`] as that of a recovery checkpoint.
    #[must_use]
    pub fn for_recovery(mut self) -> Self {
        if let Self::CommitCheckpoint { recovery, .. } = &mut self {
            *recovery = true;
        }
        self
    }
}
