//! The job's state as the members of a simulated group replicate it.

use std::sync::Arc;

use job::{
    replicated::StateMachine,
    state::JobState,
    stored::Entry,
    vocabulary::{Event, ReplicatedJob},
};

/// [`JobState`], which tells each fact together with the state that it led to.
#[derive(Clone, Debug)]
pub(crate) struct Replica(pub(crate) ReplicatedJob);

/// What became true by one entry of the log.
#[derive(Clone, Debug)]
pub(crate) struct Facts {
    /// In order.
    pub(crate) events: Vec<Event>,
    /// The state after them.
    pub(crate) state: Arc<JobState>,
}

impl Replica {
    pub(crate) fn job(&self) -> Arc<JobState> {
        Arc::clone(&self.0.0)
    }
}

impl StateMachine for Replica {
    type Command = Entry;
    type Event = Facts;

    fn apply(&mut self, entry: Entry) -> Vec<Facts> {
        let events = self.0.apply(entry);
        vec![Facts { events, state: self.job() }]
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.snapshot()
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        ReplicatedJob::restore(bytes).map(Self)
    }
}
