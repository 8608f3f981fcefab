//! How the job is doing, which no event says: a job that stands still has none.

use std::{sync::Arc, time::Duration};

use job::{
    incident::LastStep,
    storage::StorageError,
    unstable::{JobState, record::Condition},
};

/// The job as one node sees it at one moment.
#[derive(Clone, Debug)]
pub struct Vitals {
    /// The replicated state. It may be outdated until the job has admitted this process.
    pub state: Arc<JobState>,
    /// What the job is doing. `state` alone does not show a lost quorum.
    pub condition: Condition,
    /// Who leads.
    pub leader: Leader,
    /// The latest step of any node since this process started.
    pub last_step: Option<LastStep>,
    /// What the job is doing, unless it is taking steps at its own pace.
    pub line: Option<String>,
    /// A write that keeps failing, on any node.
    pub storage_error: Option<StorageError>,
}

/// Who leads the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leader {
    /// This node.
    Here {
        /// The time since any rank was at work.
        idle: Duration,
    },
    /// Another node, which answers this one or writes heartbeats to the checkpoint folder.
    Elsewhere,
    /// There is no sign of a quorum.
    Missing {
        /// Whether this node has the first name of those that it reaches.
        is_first: bool,
    },
}

impl Vitals {
    /// Whether this is the one node that reports on the job.
    #[must_use]
    pub fn speaks(&self) -> bool {
        self.leader.speaks()
    }
}

impl Leader {
    pub(crate) fn speaks(self) -> bool {
        matches!(self, Leader::Here { .. } | Leader::Missing { is_first: true })
    }
}
