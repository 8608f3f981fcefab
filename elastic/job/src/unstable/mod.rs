//! The vocabulary of a running job: commands, events, messages and settings.
//!
//! Nothing here is a stable interface. The enums are exhaustive and their handlers have no wildcard
//! arms, so the compiler finds every place that must handle a new variant. Only filters, which look
//! for particular variants, have them. The released types of the same names are converted in
//! `crate::compat`, which a new variant does not touch.

mod command;
pub mod cost;
mod digests;
mod event;
pub mod hosts;
pub mod links;
mod message;
pub mod recovery;
mod settings;

use std::{sync::Arc, time::Duration};

use crate::{entry::Entry, planner::Effect, replicated::StateMachine, state::JobState};

pub use crate::plan_cause::PlanCause;
pub use command::Command;
pub use digests::FinalDigests;
pub use event::Event;
pub use message::{AgentMessage, FinalChecksums, Frame, FromWorker, Heartbeat, ToWorker};
pub use settings::JobSettings;

/// What the leader is to do now.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decision {
    /// To be proposed together, in order.
    pub commands: Vec<Command>,
    pub effects: Vec<Effect>,
    /// What the job waits for, for the user.
    pub waiting: Option<String>,
}

/// The state machine that the control group replicates.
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

/// Exponential backoff: `first` at retry 0, doubling with each retry up to `longest`.
#[must_use]
pub fn backoff(first: Duration, longest: Duration, retry: u32) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(retry)).min(longest)
}
