//! What an [`Engine`](crate::Engine) refuses, and why.

use std::path::PathBuf;

use job_types::{Step, Token, shard::Shard};
use shards::{OutOfMemory, layout};
use trajectory::vote;

use crate::{config, data, model};

/// Why an operation of the engine failed. The state is what it was before,
/// unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration cannot run.
    #[error(transparent)]
    Config(#[from] config::Error),
    /// The model's parameters have no layout.
    #[error(transparent)]
    Layout(#[from] layout::Error),
    /// The forward or backward pass.
    #[error(transparent)]
    Model(model::Error),
    /// The vote of a step.
    #[error(transparent)]
    Vote(#[from] vote::Error),
    /// A collective: the generation is over for this rank.
    #[error(transparent)]
    Collective(#[from] transport::collective::Error),
    /// The training or validation data.
    #[error(transparent)]
    Data(#[from] data::batch::Error),
    /// A token file.
    #[error(transparent)]
    Tokens(#[from] datasets::Error),
    /// The data ledger (DATA-1).
    #[error(transparent)]
    Ledger(#[from] trajectory::ledger::Error),
    /// Data made for a larger vocabulary.
    #[error(
        "{} has a vocabulary of {given} tokens, the model knows {vocab_size}: set model.vocab_size = \
         {given}",
        file.display()
    )]
    Vocabulary {
        /// The token file.
        file: PathBuf,
        /// Its vocabulary.
        given: u64,
        /// The model's.
        vocab_size: u64,
    },
    /// The checkpoint's files.
    #[error(transparent)]
    Checkpoint(#[from] dcp::Error),
    /// The memory for the copy of a checkpoint.
    #[error(transparent)]
    Staging(#[from] dcp::staging::Error),
    /// The checkpoint is whole, but of another model or run.
    #[error("checkpoint {folder}: {detail}")]
    Mismatch {
        /// The checkpoint.
        folder: String,
        /// What differs: the key, what it is, what it should be.
        detail: String,
    },
    /// No state yet (HEAL-1): initialize, load or sync first.
    #[error(
        "this rank has no training state: initialize it, load a checkpoint or sync from a peer"
    )]
    Fresh,
    /// The call needs a generation.
    #[error("this rank has entered no generation")]
    NotEntered,
    /// A place that is not in the mesh, or a mesh for another global batch (DATA-2).
    #[error(
        "rank {rank} of {ranks} for {given} micro-batches does not fit: the global batch has \
         {expected} micro-batches at every degree"
    )]
    Place {
        /// The rank.
        rank: usize,
        /// Ranks of the mesh.
        ranks: usize,
        /// Micro-batches of the shares.
        given: u32,
        /// Micro-batches of the configuration.
        expected: u32,
    },
    /// The communicator is not the one of the generation entered.
    #[error(
        "entered generation {entered} as rank {rank} of {ranks}, the communicator is of {given}"
    )]
    OtherMesh {
        /// The generation entered.
        entered: Token,
        /// This rank in it.
        rank: usize,
        /// Ranks in it.
        ranks: usize,
        /// The communicator's token, rank and size.
        given: String,
    },
    /// The call needs a prepared gradient, or needs none (ST-1).
    #[error("{call} needs the rank to be {needed} at step {step}")]
    Position {
        /// The call.
        call: &'static str,
        /// The position that it needs.
        needed: &'static str,
        /// The rank's step.
        step: Step,
    },
    /// A verdict on another step than the prepared one (ST-3).
    #[error("the verdict is on step {given}, the prepared gradient is for step {prepared}")]
    OtherStep {
        /// The step prepared.
        prepared: Step,
        /// The step of the verdict.
        given: Step,
    },
    /// The rank does not hold what its place in the mesh needs.
    #[error(
        "this rank holds shard {}/{} of the state in {} pipeline stages, but needs shard {}/{} in \
         {}: sync or load first",
        held.index, held.of, held.stages, needed.index, needed.of, needed.stages
    )]
    Shard {
        /// What it holds.
        held: Shard,
        /// What it needs.
        needed: Shard,
    },
    /// The sources of a sync do not make a state.
    #[error("the sources of a sync are not the shards of one state: {0}")]
    Sources(String),
    /// Other validation losses than those of the batches.
    #[error(
        "{given} validation losses arrived for {expected} batches, or one twice: a rank's \
         validation file is another one"
    )]
    Validation {
        /// Losses that arrived.
        given: usize,
        /// Batches.
        expected: u64,
    },
    /// Bytes that arrived are not those that the donor sent: the rank is fresh now.
    #[error("the state received from rank {donor} does not match its checksum")]
    Corrupt {
        /// The rank that sent it.
        donor: usize,
    },
}

impl From<model::Error> for Error {
    fn from(error: model::Error) -> Self {
        match error {
            model::Error::Collective(error) => Self::Collective(error),
            error => Self::Model(error),
        }
    }
}

impl From<shards::Error> for Error {
    fn from(error: shards::Error) -> Self {
        use shards::Error as Shards;
        match error {
            Shards::Fresh => Self::Fresh,
            Shards::Collective(error) => Self::Collective(error),
            Shards::Vote(error) => Self::Vote(error),
            Shards::Checkpoint(error) => Self::Checkpoint(error),
            Shards::Staging(error) => Self::Staging(error),
            Shards::Mismatch { folder, detail } => Self::Mismatch { folder, detail },
            Shards::Shard { held, needed } => Self::Shard { held, needed },
            Shards::Sources(detail) => Self::Sources(detail),
            Shards::Corrupt { donor } => Self::Corrupt { donor },
            error => Self::Model(error.into()),
        }
    }
}

impl From<shards::Error> for model::Error {
    fn from(error: shards::Error) -> Self {
        match error {
            shards::Error::Aborted => Self::Aborted,
            shards::Error::Collective(error) => Self::Collective(error),
            error => Self::Torch(error.to_string()),
        }
    }
}

impl From<model::Error> for shards::Error {
    fn from(error: model::Error) -> Self {
        match error {
            model::Error::Aborted => Self::Aborted,
            model::Error::Collective(error) => Self::Collective(error),
            model::Error::Torch(text) => Self::Device(text),
            error => Self::device(error),
        }
    }
}

impl Error {
    /// The peer that this error accuses, if there is one.
    #[must_use]
    pub fn peer(&self) -> Option<usize> {
        match self {
            Self::Collective(error) => error.peer(),
            Self::Corrupt { donor } => Some(*donor),
            _ => None,
        }
    }

    /// Whether an allocation failed, on the GPU or on the host.
    #[must_use]
    pub fn is_out_of_memory(&self) -> bool {
        out_of_memory(self).is_some()
    }

    /// Whether the caller asked for it, by the abort poll or the abort handle.
    #[must_use]
    pub fn is_abort(&self) -> bool {
        use transport::collective::Error as Collective;
        matches!(
            self,
            Self::Model(model::Error::Aborted) | Self::Collective(Collective::Aborted { .. })
        )
    }
}

impl model::Error {
    /// Fails if `abort` says so.
    pub(crate) fn poll(abort: &dyn Fn() -> bool) -> Result<(), Self> {
        if abort() { Err(Self::Aborted) } else { Ok(()) }
    }
}

/// Calls libtorch, and returns a failed allocation as an error even where tch panics for it. It does
/// in each operator that takes a scalar, whose destructor finds the pending error.
pub fn catch_out_of_memory<T, E: From<model::Error>>(
    call: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(call)).unwrap_or_else(|panic| {
        // The message has the error's `Debug` form.
        let text = panic.downcast_ref::<String>().map(|text| text.replace("\\n", "\n"));
        match text.and_then(|text| OutOfMemory::classify(text.trim_end_matches(['"', ')']))) {
            Some(failure) => Err(model::Error::torch(&failure.cause).into()),
            None => std::panic::resume_unwind(panic),
        }
    })
}

/// The failed allocation behind an error, if any.
#[must_use]
pub fn out_of_memory(error: &Error) -> Option<OutOfMemory> {
    match error {
        Error::Staging(dcp::staging::Error::Memory { .. }) => {
            Some(OutOfMemory { is_on_gpu: false, cause: error.to_string() })
        }
        Error::Model(model::Error::Torch(_)) => OutOfMemory::classify(&error.to_string()),
        Error::Collective(error) => OutOfMemory::in_collective(error),
        _ => None,
    }
}
