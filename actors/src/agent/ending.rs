//! How an agent is told to end, how it ended, or why it did not start.

use std::{fmt::Display, io, path::Path, sync::Arc};

use job::{failure::FailureKind, state::JobState};

/// How an agent ended.
#[derive(Clone, Debug)]
pub struct Ended {
    /// Why.
    pub outcome: Outcome,
    /// The last known state of the job, if it was ever known.
    pub state: Option<Arc<JobState>>,
    /// Whether this node spoke for the group at the end: it led, or it held rank 0.
    pub speaks: bool,
    /// The kind of the cause of an [`Outcome::Fenced`], [`Outcome::Refused`] or [`Outcome::Failed`].
    pub kind: FailureKind,
}

/// Why an agent ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The job is finished.
    Finished,
    /// The job saved and stopped.
    Stopped,
    /// This node left as it was told to.
    Left,
    /// Told to end at once.
    Interrupted,
    /// The group went on without this node; the text says why.
    Fenced(String),
    /// This node does not fit the job; the text says why.
    Refused(String),
    /// The job failed; the text says why, the flag whether trying again is useless.
    Failed(String, bool),
}

/// Why an agent did not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file or folder of this node.
    #[error("{what} {path}: {error}")]
    File {
        /// What was tried.
        what: &'static str,
        /// Where.
        path: String,
        /// The system's word.
        error: io::Error,
    },
    /// The control group's store.
    #[error(transparent)]
    Group(#[from] crate::control_group::Error),
    /// The control endpoint.
    #[error("{0}")]
    Control(String),
    /// The group does not take this node.
    #[error("{0}")]
    Refused(String),
    /// The checkpoint folder.
    #[error("{0}")]
    Checkpoints(String),
}

impl Error {
    pub(crate) fn control(error: impl Display) -> Self {
        Self::Control(error.to_string())
    }

    pub(crate) fn file(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::File { what, path: path.display().to_string(), error }
    }
}

/// Tells a running agent what a person wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    /// Leave without losing a step.
    Leave,
    /// Save and stop the whole job.
    StopJob,
    /// End at once.
    EndNow,
    /// Leave before the machine is preempted, at this time of [`crate::clock::now`].
    LeaveBy(std::time::Duration),
}

/// In [`Wish::LeaveBy`]: a preemption notice that names no time.
pub const UNKNOWN_DEADLINE: std::time::Duration = std::time::Duration::MAX;
