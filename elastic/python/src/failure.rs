//! Why a call of the script's trainer has failed.

use std::fmt;

use actors::worker::TrainerError;
use job::{failure::FailureKind, report::SCRIPT_FAILED};
use shards::OutOfMemory;
use transport::collective;

use crate::{exceptions::UNSAVABLE, replica::Raised};

const MORE_RANKS: &str =
    "More ranks hold less each: see `elastic plan`, and raise elastic.min_nodes";
const ROOM_FOR_NCCL: &str = "NCCL needs memory of its own, beside what the script uses: lower the \
     batch size of a rank, or set NCCL_MAX_NCHANNELS=4";

/// A [`TrainerError`], with what the worker asks about a fatal one.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) error: TrainerError,
    pub(crate) cause: Cause,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cause {
    pub(crate) kind: FailureKind,
    /// An allocation has failed, and whatever state the rank reports is intact.
    pub(crate) is_out_of_memory: bool,
}

impl Failure {
    pub(crate) fn new(kind: FailureKind, why: impl ToString) -> Self {
        let cause = Cause { kind, is_out_of_memory: false };
        Self { error: TrainerError::Fatal(why.to_string()), cause }
    }

    pub(crate) fn aborted() -> Self {
        TrainerError::Aborted.into()
    }

    pub(crate) fn out_of_memory(mut self, is_out_of_memory: bool) -> Self {
        self.cause.is_out_of_memory = is_out_of_memory;
        self
    }

    fn of_allocation(OutOfMemory { is_on_gpu, cause }: OutOfMemory, advice: &str) -> Self {
        let memory = if is_on_gpu { "GPU" } else { "host" };
        fatal(format!("out of {memory} memory: {cause}. {advice}")).out_of_memory(true)
    }
}

pub(crate) fn fatal(why: impl ToString) -> Failure {
    Failure::new(FailureKind::Other, why)
}

/// Classifies an error of the sharded state.
pub(crate) fn failed(error: shards::Error) -> Failure {
    match error {
        shards::Error::Collective(error) => error.into(),
        shards::Error::Aborted => Failure::aborted(),
        shards::Error::Checkpoint(error) if error.is_damage() => {
            TrainerError::Damaged(error.to_string()).into()
        }
        shards::Error::Device(ref text) => match OutOfMemory::classify(text) {
            Some(allocation) => Failure::of_allocation(allocation, MORE_RANKS),
            None => fatal(error),
        },
        error => fatal(error),
    }
}

impl From<TrainerError> for Failure {
    fn from(error: TrainerError) -> Self {
        Self { error, cause: Cause::default() }
    }
}

impl From<collective::Error> for Failure {
    fn from(error: collective::Error) -> Self {
        match OutOfMemory::in_collective(&error) {
            Some(allocation) => Self::of_allocation(allocation, ROOM_FOR_NCCL),
            None => TrainerError::Collective(error).into(),
        }
    }
}

impl From<Raised> for Failure {
    fn from(raised: Raised) -> Self {
        // A restarted worker would train to the same step, and fail in the same way.
        if raised.signature == UNSAVABLE {
            return Self::new(FailureKind::Script, format!("{SCRIPT_FAILED}: {}", raised.summary));
        }
        fatal(raised.summary).out_of_memory(raised.is_out_of_memory)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}
