//! Keeps the API and the encodings of earlier releases working.
//!
//! *Released* types are public and frozen. *Live* types, in [`crate::unstable`], are those that the
//! product runs on. Released functions convert to live types and back, and leave values that have
//! no released form out of their results.

pub mod command;
mod convert;
pub mod entry;
mod envelope;
pub mod ext;
mod frames;
pub(crate) mod incidents;
pub(crate) mod leader;
pub mod legacy;
pub(crate) mod log;
pub mod message;
pub(crate) mod planner;
mod pulse;
pub(crate) mod reasons;
pub(crate) mod state;
mod state_ext;
#[cfg(test)]
mod tests;
pub mod witness;

use std::time::Duration;

use self::{
    command::Command,
    ext::{AnyCommand, Envelope},
    message::{FromWorker, ToWorker},
};
use crate::{
    WorkerId,
    entry::Entry,
    plan::WorkerRef,
    spec::JobSpec,
    state::JobState,
    supervised::{
        Lost, Supervised, Urgency,
        updates::{catch_up, prune_lost, record_message},
    },
    unstable::{self as live, JobSettings},
};

/// Converts live values to their released type, and drops those that it cannot express.
fn released<L, R: TryFrom<L>>(live: impl IntoIterator<Item = L>) -> Vec<R> {
    live.into_iter().filter_map(|value| value.try_into().ok()).collect()
}

impl JobSpec {
    /// How long a write that the job cannot do without is retried.
    #[must_use]
    pub fn storage_timeout(&self) -> Duration {
        JobSettings::parse(&self.config).storage_timeout
    }
}

impl Entry {
    /// Packs commands for nodes that have this state.
    #[must_use]
    pub fn new(state: &JobState, commands: Vec<Command>) -> Self {
        state.to_live().pack(commands.into_iter().map(Into::into).collect())
    }

    /// [`Self::new`], also for the commands of [`crate::ext`].
    #[must_use]
    pub fn of_any(state: &JobState, commands: Vec<AnyCommand>) -> Self {
        state.to_live().pack(commands.into_iter().map(Into::into).collect())
    }
}

impl Supervised {
    /// The plan and the seal that the worker, called `name` in `state`, has not been sent yet.
    pub fn orders(&mut self, state: &JobState, name: &WorkerRef) -> Vec<ToWorker> {
        let frames = catch_up(self, &state.to_live(), name)
            .into_iter()
            .flat_map(live::ToWorker::into_released);
        let base = |frame| match frame {
            Envelope::Base(message) => Some(message),
            Envelope::Ext(_) => None,
        };
        frames.filter_map(base).collect()
    }

    /// Updates the worker's report with its message, and returns how soon the leader must hear.
    pub fn hear(&mut self, message: FromWorker) -> Urgency {
        record_message(self, message.into())
    }
}

impl Lost {
    /// Drops the reports of lost workers that the leader no longer needs.
    pub fn reconcile(&mut self, state: &JobState, name: impl Fn(WorkerId) -> Option<WorkerRef>) {
        prune_lost(self, &state.to_live(), name);
    }
}
