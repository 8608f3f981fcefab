//! Samples how the job is doing, which no event says: a job that stands still has none.

use std::{sync::Arc, time::Duration};

use job::{
    incident::LastStep, plan::Timestamp, state::JobState, storage::StorageError,
    unstable::record::Condition,
};
use serde_json::json;

use super::core::Agent;
use crate::{clock, observer::Recorder};

const INTERVAL: Duration = Duration::from_millis(500);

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
    pub(super) fn speaks(self) -> bool {
        matches!(self, Leader::Here { .. } | Leader::Missing { is_first: true })
    }
}

#[derive(Default)]
pub(super) struct Sampler {
    due: Duration,
    /// The start of the storage outage that this node has recorded.
    outage: Option<Timestamp>,
}

impl Sampler {
    pub(super) fn sample(&mut self, agent: &Agent) -> Option<Vitals> {
        (clock::now() >= self.due).then(|| {
            self.due = clock::now() + INTERVAL;
            agent.vitals()
        })
    }

    /// Records the start and the end of a storage outage, for the page.
    pub(super) fn record_outage(&mut self, agent: &Agent, recorder: &mut Recorder) {
        match (agent.storage_error(), self.outage) {
            (Some(error), None) if agent.speaks() => {
                self.outage = Some(error.since);
                recorder.observed("storage_failing", error);
            }
            (None, Some(since)) => {
                self.outage = None;
                recorder
                    .observed("storage_recovered", &json!({"since": since, "at": agent.time()}));
            }
            _ => {}
        }
    }
}
