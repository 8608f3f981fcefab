//! The work that the worker protocol asks of the device thread, and its results. A *ballot* is one
//! rank's summary of a step. The vote combines all ballots into the *verdict* that each applies.

use std::{sync::Arc, time::Duration};

use job::{
    activity::Phase,
    plan::{Plan, Restore},
    report::{SaveFailed, ShardSaved},
    vocabulary::{FromWorker, SaveKey, Upload},
};
use job_types::{Era, Generation, Step, finish::FinalReport, shard::Shard};

use crate::{clock::micros, worker::Applied};

/// Yields [`Output::Done`] unless it says otherwise.
#[derive(Clone, Debug)]
pub enum Operation {
    /// Asks which step and shard the trainer holds. Yields [`Output::Holding`].
    Inspect,
    /// Connects the generation's *host mesh*: the ranks' connections for data in host memory.
    Connect { plan: Arc<Plan>, rank: u32, timeout: Duration },
    /// Applies the verdict that an earlier generation has reached. Yields [`Output::Applied`].
    CatchUp(Vec<u8>),
    /// Takes the new rank, after dropping a prepared gradient if `discard` is set.
    Enter { plan: Arc<Plan>, rank: u32, discard: bool },
    /// Whether the flag is set on all ranks. Yields [`Output::Agreed`].
    Agree(bool),
    /// Starts the *backend*: the communicator for tensors, such as NCCL's.
    StartBackend,
    /// Initializes, loads or transfers the state. Yields [`Output::Restored`].
    Restore(Arc<Restore>),
    /// Waits until every rank has its new shards, then frees the old ones.
    Barrier,
    /// Computes a gradient. Yields [`Output::Ballot`], or [`Output::Done`] on an early stop.
    Prepare,
    /// The ballot, and the last save's age or a save request. [`Output::Verdict`] has the maximum.
    Vote(Vec<u8>, u64),
    /// Runs the optimizer with this verdict. Yields [`Output::Applied`].
    Apply(Vec<u8>),
    /// Looks for silent data corruption.
    CheckIntegrity,
    /// Copies the state and starts a background write. Training has already `waited` for it.
    Snapshot { save: SaveId, waited: Duration },
    /// Yields [`Output::Validated`].
    Validate,
    /// Yields [`Output::Finished`].
    Finish,
    /// Closes the generation's communicators.
    Leave,
}

#[derive(Debug)]
pub enum Output {
    Done,
    Holding(Option<Step>, Shard),
    Agreed(bool),
    Restored(Option<Step>),
    Ballot(Vec<u8>),
    Verdict(Vec<u8>, u64),
    /// The step, and the time that it spent in collectives.
    Applied(Applied, Duration),
    Validated(Option<f64>),
    Finished(FinalReport),
}

#[derive(Debug)]
pub enum Failure {
    Aborted,
    Collective {
        /// The rank that was lost or late.
        peer: Option<u32>,
        /// The ranks that the error itself names.
        blamed: Vec<u32>,
        reason: String,
        /// The flight recorder's last entries.
        operations: Vec<String>,
        /// The device could not be stopped.
        stuck: bool,
    },
    /// The checkpoint is damaged.
    Damaged(String),
    /// The rank cannot get its samples. Its state is intact.
    Data(String),
    /// A retry would fail in the same way.
    Fatal(String),
}

/// One rank's part of one save.
#[derive(Clone, Copy, Debug)]
pub struct SaveId {
    pub era: Era,
    pub generation: Generation,
    pub step: Step,
    pub rank: u32,
    pub ranks: u32,
}

impl Operation {
    #[must_use]
    pub fn phase(&self) -> Phase {
        match self {
            Self::Inspect | Self::Leave => Phase::Stopping,
            Self::Connect { .. } | Self::StartBackend => Phase::Connecting,
            Self::Enter { .. } => Phase::Initializing,
            Self::Restore(from) => match **from {
                Restore::Initial => Phase::Initializing,
                Restore::Checkpoint { .. } => Phase::Loading,
                Restore::Live { .. } => Phase::Resharding,
            },
            Self::Agree(_) | Self::Barrier => Phase::Resharding,
            Self::Prepare => Phase::Computing,
            Self::Vote(..) => Phase::Voting,
            Self::CatchUp(_) | Self::Apply(_) => Phase::Applying,
            Self::Snapshot { .. } => Phase::Saving,
            Self::Validate | Self::CheckIntegrity => Phase::Validating,
            Self::Finish => Phase::Finishing,
        }
    }
}

impl SaveId {
    /// The staging folder: the same on every rank, and never used again (LG-2).
    #[must_use]
    pub fn staging_name(&self) -> String {
        dcp::folder::stage_name(self.era.0, self.generation.0, self.step.0)
    }

    pub(super) fn key(&self) -> SaveKey {
        (self.step, self.era, self.generation)
    }

    pub(super) fn upload(&self, is_running: bool) -> Upload {
        Upload { save: self.key(), rank: self.rank, ranks: self.ranks, is_running }
    }

    /// The report of a write that held training up for `stall`.
    #[must_use]
    pub fn report(self, written: Result<dcp::ShardIndex, String>, stall: Duration) -> FromWorker {
        let Self { era, generation, step, rank, ranks } = self;
        match written {
            Ok(index) => {
                let index = job_types::codec::encode(&index);
                let stall_micros = micros(stall);
                let saved = ShardSaved { era, generation, step, rank, ranks, stall_micros, index };
                FromWorker::Saved(saved)
            }
            Err(why) => {
                FromWorker::SaveFailed(SaveFailed { era, generation, step, rank, ranks, why })
            }
        }
    }
}
