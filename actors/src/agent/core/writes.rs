//! The writes to the checkpoint folder that an agent has in flight.
//!
//! Publishing and retiring bring the folder up to date with the job. One write of each kind runs at
//! a time, and only the newest request waits, so a long deletion never delays a checkpoint.

use std::{collections::BTreeMap, sync::Arc};

use super::{Context, io::Effect};
use crate::agent::folder::storage::{Task, Write, WriteError, WriteKind};

#[derive(Default)]
pub(super) struct Writes {
    /// For each kind that is running, the write to start next.
    running: BTreeMap<WriteKind, Option<Write>>,
    /// Why the ledger lacks the job's newest checkpoint.
    pub(super) unrecorded: Option<String>,
}

impl Writes {
    /// Whether the ledger has every checkpoint that this agent was to record.
    pub(super) fn is_recorded(&self) -> bool {
        self.unrecorded.is_none() && !self.running.contains_key(&WriteKind::Publish)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }
}

impl Context {
    pub(super) fn write(&mut self, write: Write) {
        if let Some(next) = self.writes.running.get_mut(&write.kind()) {
            *next = Some(write);
        } else {
            self.writes.running.insert(write.kind(), None);
            self.emit(Effect::Storage(Task::Write(write)));
        }
    }

    /// Records in the ledger whatever the job has committed.
    pub(super) fn publish(&mut self) {
        self.write(Write::Publish(Arc::clone(&self.job)));
    }

    pub(super) fn on_written(&mut self, kind: WriteKind, result: Result<(), WriteError>) {
        if kind == WriteKind::Publish {
            self.writes.unrecorded = None;
        }
        match result {
            Ok(()) => {}
            Err(WriteError::Other(why)) => self.warn_rarely(why),
            Err(WriteError::Unrecorded(why)) => {
                self.on_save_error(self.newest_checkpoint(), format!("{why}; retrying"));
                self.writes.unrecorded = Some(why);
            }
        }
        if let Some(next) = self.writes.running.remove(&kind).flatten() {
            self.write(next);
        }
    }
}
