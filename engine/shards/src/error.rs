//! The errors of operations on a rank's sharded training state.

use job_types::shard::Shard;
use transport::collective;

/// A result with [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation on the state failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// This rank's own device or allocator failed, which a new mesh would not cure.
    #[error("{0}")]
    Device(String),
    /// The caller's `abort` callback returned true.
    #[error("aborted")]
    Aborted,
    /// The rank has no state (HEAL-1).
    #[error("this rank has no training state")]
    Fresh,
    /// A collective failed, so the generation is over for this rank.
    #[error(transparent)]
    Collective(#[from] collective::Error),
    /// The ranks' ballots or their parts of the gradient norm do not fit together.
    #[error(transparent)]
    Vote(#[from] trajectory::vote::Error),
    /// A checkpoint could not be read or written.
    #[error(transparent)]
    Checkpoint(#[from] dcp::Error),
    /// A checkpoint could not be staged in host memory.
    #[error(transparent)]
    Staging(#[from] dcp::staging::Error),
    /// The checkpoint does not match the model.
    #[error("checkpoint {folder}: {detail}")]
    Mismatch {
        /// The checkpoint.
        folder: String,
        /// What differs.
        detail: String,
    },
    /// The rank does not hold the shard that the mesh assigns to it.
    #[error("this rank holds {held:?}, but needs {needed:?}")]
    Shard {
        /// What it holds.
        held: Shard,
        /// What it needs.
        needed: Shard,
    },
    /// The shards offered for a reshard do not add up to the state of one step.
    #[error("the sources of a sync are not the shards of one state: {0}")]
    Sources(String),
    /// The bytes that arrived are not those that were sent.
    #[error("the state received from rank {donor} does not match its checksum")]
    Corrupt {
        /// The rank that sent them.
        donor: usize,
    },
}

impl Error {
    /// Fails if `abort` says so.
    pub fn poll(abort: &dyn Fn() -> bool) -> Result<()> {
        if abort() { Err(Self::Aborted) } else { Ok(()) }
    }

    /// A failure of this rank's own device.
    pub fn device(error: impl ToString) -> Self {
        Self::Device(error.to_string())
    }
}
