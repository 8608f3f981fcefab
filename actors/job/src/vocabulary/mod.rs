//! The vocabulary of a running job: commands, events and messages.
//!
//! The enums are exhaustive and their handlers have no wildcard arms, so the compiler finds every
//! place that must handle a new variant. Only filters, which look for particular variants, have them.

mod command;
mod event;
mod heartbeat;
mod message;

use std::sync::Arc;

pub use command::Command;
pub use event::Event;
pub use heartbeat::{FinalChecksums, Heartbeat, SaveKey, Upload, UploadPace};
pub use message::{AgentMessage, Broken, FromWorker, ToWorker, Welcome};

use crate::{planner::Effect, replicated::StateMachine, state::JobState, stored::Entry};

/// What the leader is to do now.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decision {
    /// To be proposed together, in order.
    pub commands: Vec<Command>,
    pub effects: Vec<Effect>,
    /// What the job waits for, for the user.
    pub waiting: Option<String>,
}

impl StateMachine for JobState {
    type Command = Entry;
    type Event = Event;

    fn apply(&mut self, entry: Entry) -> Vec<Event> {
        entry.apply(self)
    }

    fn snapshot(&self) -> Vec<u8> {
        self.to_snapshot()
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        Self::from_snapshot(bytes)
    }
}

/// The state machine that the control group replicates. Its clones share the state.
#[derive(Clone, Debug)]
pub struct ReplicatedJob(pub Arc<JobState>);

impl StateMachine for ReplicatedJob {
    type Command = Entry;
    type Event = Event;

    fn apply(&mut self, entry: Entry) -> Vec<Event> {
        entry.apply(Arc::make_mut(&mut self.0))
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.to_snapshot()
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        JobState::from_snapshot(bytes).map(|state| Self(Arc::new(state)))
    }
}
