//! Samples the job's status at intervals. Events cannot replace this: a stalled job emits none.

use std::time::Duration;

use job::plan::Timestamp;
use serde_json::json;

use crate::{
    agent::core::{AgentCore, status::Vitals},
    clock,
    observer::Recorder,
};

const INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Sampler {
    due: Duration,
    /// The start of the storage outage that this node has recorded.
    outage: Option<Timestamp>,
}

impl Sampler {
    pub(super) fn sample(&mut self, agent: &AgentCore) -> Option<Vitals> {
        (clock::now() >= self.due).then(|| {
            self.due = clock::now() + INTERVAL;
            agent.sample_status()
        })
    }

    pub(super) fn record_outage(&mut self, agent: &AgentCore, recorder: &mut Recorder) {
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
