//! The part of the replicated state that can grow, and the commands that change it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{AnyCommand, CommandExt, Envelope};
use crate::{Incarnation, NodeId, codec, command::Event, failure::FailureKind, state::JobState};

/// Extends [`JobState`]. A snapshot holds it as JSON, after the bincode of the frozen fields.
/// It starts empty in each era: [`crate::reforming::inherit_history`] copies what must last.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StateExt {
    /// The kind of the latest `Command::Fail`.
    pub(crate) failure: Option<FailureKind>,
    /// The latest eviction or refusal under each name in `JobState::nodes`.
    pub(crate) removals: BTreeMap<NodeId, (Incarnation, FailureKind)>,
}

impl JobState {
    /// The rest of the replicated state. `JobState`'s own `Serialize` leaves it out.
    #[must_use]
    pub fn ext(&self) -> &StateExt {
        &self.incidents.ext
    }

    pub(crate) fn ext_mut(&mut self) -> &mut StateExt {
        &mut self.incidents.ext
    }

    /// Applies a command. Returns its events, which may be none, or `None` if the command does
    /// not fit the state and changed nothing.
    pub fn apply_any(&mut self, command: AnyCommand) -> Option<Vec<Event>> {
        let fitted = |events: Vec<Event>| (!events.is_empty()).then_some(events);
        match command {
            Envelope::Base(command) => fitted(self.apply(command)),
            Envelope::Ext(CommandExt::WithKind(kind, command)) => {
                fitted(self.apply_with_kind(command, Some(kind)))
            }
        }
    }

    pub(crate) fn to_snapshot(&self) -> Vec<u8> {
        let mut bytes = codec::encode(self);
        if *self.ext() != StateExt::default() {
            // PANIC: its maps have strings or numbers as keys.
            serde_json::to_writer(&mut bytes, self.ext()).expect("plain data serializes");
        }
        bytes
    }

    pub(crate) fn from_snapshot(bytes: &[u8]) -> Result<Self, String> {
        let (mut state, rest) =
            codec::decode_prefix::<Self>(bytes).map_err(|error| error.to_string())?;
        if !rest.is_empty() {
            *state.ext_mut() = serde_json::from_slice(rest)
                .map_err(|error| format!("cannot decode the end of the job's state: {error}"))?;
        }
        Ok(state)
    }
}
