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
pub(crate) mod inheritance;
mod job;
mod lifecycle;
mod membership;
pub(crate) mod node;
pub(crate) mod plan_cause;
pub(crate) mod preemption;
pub(crate) mod standby;
pub(crate) mod suspicion;

use job_types::{Era, Generation, Step, finish::FinalReport};
use serde::{Deserialize, Serialize};

pub(crate) use self::generations::LastMesh;
pub use self::{
    inheritance::Inheritance,
    job::JobState,
    node::{Arithmetic, Node},
    plan_cause::PlanCause,
    preemption::StopCause,
    standby::Standby,
};

/// A node's membership status.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    /// Its workers take part in plans.
    Active,
    /// It leaves: no further plan includes it.
    Leaving,
    /// It was evicted for this reason, and may join again.
    Gone(String),
    /// It does not fit the job for this reason, so restarting it is useless.
    Refused(String),
}

impl Standing {
    pub(crate) fn fenced(&self) -> Option<(&str, bool)> {
        match self {
            Self::Active | Self::Leaving => None,
            Self::Gone(cause) => Some((cause, false)),
            Self::Refused(cause) => Some((cause, true)),
        }
    }
}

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
        /// The error, for the user.
        why: String,
        /// Whether trying again is useless.
        final_: bool,
    },
}

impl Phase {
    pub(crate) fn can_start(&self) -> bool {
        matches!(self, Self::Stopped | Self::Failed { final_: false, .. })
    }

    pub(crate) fn is_going(&self) -> bool {
        matches!(self, Self::Running | Self::Stopping)
    }
}

/// A committed checkpoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckpointRecord {
    /// Era in which the save began.
    pub era: Era,
    /// Generation in which the save began.
    pub generation: Generation,
    /// The name of its staging folder, before it was published.
    pub stage: String,
    /// Digests of its files, opaque here. Empty if only the checkpoint folder has them.
    pub files: Vec<u8>,
    /// The global batch in micro-batches (DATA-2). `None` in older records.
    pub micro_batches: Option<u32>,
}

/// One sealed generation in the job's official history (GN-5).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChainLink {
    /// The era.
    pub era: Era,
    /// The sealed generation.
    pub generation: Generation,
    /// The step from which the generation continued.
    pub restore: Step,
}

/// Formats a digest in hexadecimal.
#[must_use]
pub fn hex(digest: &[u8; 32]) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}
