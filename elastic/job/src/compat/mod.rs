//! The released state, commands, events and messages, their encodings, and the functions that take
//! them.
//!
//! The product runs on [`crate::unstable`]. Everything here converts to it and back. A live value
//! that no release knows is left out of a released function's result.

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
mod readmission;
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

/// Those of `live` that have a released form.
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
    /// What the committed state says and the worker, called `name` there, has not
    /// heard.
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

    /// Takes a message into the report.
    pub fn hear(&mut self, message: FromWorker) -> Urgency {
        record_message(self, message.into())
    }
}

impl Lost {
    /// Forgets what the committed state has taken up.
    pub fn reconcile(&mut self, state: &JobState, name: impl Fn(WorkerId) -> Option<WorkerRef>) {
        prune_lost(self, &state.to_live(), name);
    }
}
