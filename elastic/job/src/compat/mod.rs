//! The released commands, events and messages, and the functions that take them.
//!
//! The product runs on [`crate::unstable`]. Everything here converts to it and back. A live value
//! that no release knows is left out of a released function's result.

pub mod command;
mod convert;
mod envelope;
pub mod ext;
mod frames;
pub(crate) mod leader;
pub(crate) mod log;
pub mod message;
pub(crate) mod planner;
mod readmission;

use std::{collections::BTreeSet, time::Duration};

use self::{
    command::{Command, Event},
    ext::{AnyCommand, Envelope},
    message::{FromWorker, ToWorker},
};
use crate::{
    Step,
    entry::Entry,
    failure::FailureKind,
    plan::WorkerRef,
    replicated::StateMachine,
    spec::JobSpec,
    state::JobState,
    supervised::{Supervised, Urgency},
    unstable::{self as live, JobSettings},
};

/// Those of `live` that have a released form.
fn released<L, R: TryFrom<L>>(live: impl IntoIterator<Item = L>) -> Vec<R> {
    live.into_iter().filter_map(|value| value.try_into().ok()).collect()
}

impl JobState {
    /// Applies one command. Returns what became a fact, in order; empty when
    /// the command does not fit the state.
    pub fn apply(&mut self, command: Command) -> Vec<Event> {
        self.apply_any(command.into()).unwrap_or_default()
    }

    /// Applies a command. Returns its events, which may be none, or `None` if the command does
    /// not fit the state and changed nothing.
    pub fn apply_any(&mut self, command: AnyCommand) -> Option<Vec<Event>> {
        self.execute(command.into()).map(released)
    }

    /// The kind of an eviction, a refusal or a job failure that led to this state.
    #[must_use]
    pub fn kind_of(&self, event: &Event) -> Option<FailureKind> {
        crate::unstable::Event::from(event.clone()).failure_kind(self)
    }

    /// The first regular checkpoint at or after each multiple of `checkpoint.permanent_interval`.
    #[must_use]
    pub fn permanent_checkpoints(&self) -> BTreeSet<Step> {
        self.permanent(JobSettings::parse(&self.spec.config).permanent_interval)
    }
}

impl StateMachine for JobState {
    /// Commands that were decided together become facts together.
    type Command = Entry;
    type Event = Event;

    fn apply(&mut self, entry: Entry) -> Vec<Event> {
        released(entry.apply(self))
    }

    fn snapshot(&self) -> Vec<u8> {
        self.to_snapshot()
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        Self::from_snapshot(bytes)
    }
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
        Self::pack(state, commands.into_iter().map(Into::into).collect())
    }

    /// [`Self::new`], also for the commands of [`crate::ext`].
    #[must_use]
    pub fn of_any(state: &JobState, commands: Vec<AnyCommand>) -> Self {
        Self::pack(state, commands.into_iter().map(Into::into).collect())
    }
}

impl Supervised {
    /// What the committed state says and the worker, called `name` there, has not
    /// heard.
    pub fn orders(&mut self, state: &JobState, name: &WorkerRef) -> Vec<ToWorker> {
        let frames = self.catch_up(state, name).into_iter().flat_map(live::ToWorker::into_released);
        let base = |frame| match frame {
            Envelope::Base(message) => Some(message),
            Envelope::Ext(_) => None,
        };
        frames.filter_map(base).collect()
    }

    /// Takes a message into the report.
    pub fn hear(&mut self, message: FromWorker) -> Urgency {
        self.on_message(message.into())
    }
}
