//! The writes to the checkpoint folder that an agent has in flight.
//!
//! Publishing and retiring bring the folder up to a state of the job. So one of each runs at a
//! time, and only the newest request waits for it. A long deletion never delays a checkpoint.

use std::collections::BTreeMap;

use crate::agent::folder::storage::{Write, WriteKind};

#[derive(Default)]
pub(super) struct Writes {
    /// For each kind that is running, the write to start next.
    running: BTreeMap<WriteKind, Option<Write>>,
    /// Why the ledger lacks the job's newest checkpoint.
    pub(super) unrecorded: Option<String>,
}

impl Writes {
    /// Returns the write if it can start now.
    pub(super) fn push(&mut self, write: Write) -> Option<Write> {
        match self.running.get_mut(&write.kind()) {
            Some(next) => {
                *next = Some(write);
                None
            }
            None => {
                self.running.insert(write.kind(), None);
                Some(write)
            }
        }
    }

    /// Returns the write that waited for this one.
    pub(super) fn finish(&mut self, kind: WriteKind) -> Option<Write> {
        self.running.remove(&kind).flatten()
    }

    /// Whether the ledger has every checkpoint that this agent was to record.
    pub(super) fn is_recorded(&self) -> bool {
        self.unrecorded.is_none() && !self.running.contains_key(&WriteKind::Publish)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }
}
