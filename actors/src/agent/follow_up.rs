//! Which checkpoints still wait for `checkpoint.command`, and what retention keeps for them.
//!
//! Commands run in the order of the saves, so one [`Position`] says which are done. It is stored
//! beside the ledger, where every later leader finds it. A stale one only repeats commands.

use std::{
    borrow::Cow,
    io::{self, ErrorKind},
    sync::{Arc, Mutex, PoisonError},
};

use dcp::{Folder, folder::Commit};
use job::{JobId, Step, state::JobState};
use serde::{Deserialize, Serialize};

use super::{
    ledger::{self, Marks},
    sidecar,
};

/// The most checkpoints that retention keeps waiting, besides the one whose command runs.
pub const MAX_WAITING: u32 = 16;

const FILE: &str = ".command";

/// A checkpoint's place among a job's saves. Steps alone go back in a rollback.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    era: u32,
    generation: u64,
    /// The checkpoint's step.
    pub step: u64,
}

/// Tells an agent the last checkpoint whose command has run. With `None`, nothing waits.
#[derive(Clone, Debug, Default)]
pub struct Done(Arc<Mutex<Option<Position>>>);

impl Done {
    /// The position.
    #[must_use]
    pub fn get(&self) -> Option<Position> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets retention have the checkpoints up to `position`.
    pub fn set(&self, position: Position) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(position);
    }
}

#[derive(Serialize, Deserialize)]
struct Stored {
    job: JobId,
    done: Position,
}

/// The checkpoints that get the command, oldest first. The job started from that of generation 0.
pub fn due(job: &JobState) -> impl Iterator<Item = Position> {
    job.checkpoints.iter().filter_map(|(step, saved)| {
        let position = Position { era: saved.era.0, generation: saved.generation.0, step: step.0 };
        (position.generation > 0 && !job.is_recovery_checkpoint(*step)).then_some(position)
    })
}

/// [`due`] according to the ledger, which is all that a new host has of a finished job.
///
/// # Errors
/// When the ledger cannot be read.
pub fn due_in(folder: &Folder) -> Result<Vec<(Position, Commit)>, String> {
    let records = folder.history().map_err(|error| error.to_string())?;
    let recovery = Marks::read(folder, &records)?.map(|marks| marks.recovery).unwrap_or_default();
    let due = ledger::committed(&records).into_iter().filter_map(|commit| {
        let Commit { era, generation, step, .. } = commit;
        let is_due = generation > 0 && !recovery.contains(&commit.stage);
        is_due.then_some((Position { era, generation, step }, commit))
    });
    Ok(due.collect())
}

/// The stored position of `job`. After damage to the file, all commands run again.
///
/// # Errors
/// When the folder cannot be read.
pub fn read(folder: &Folder, job: JobId) -> Result<Option<Position>, String> {
    match sidecar::dir(folder).read(FILE, 1 << 20) {
        Ok(bytes) => Ok(serde_json::from_slice::<Stored>(&bytes)
            .map_or(Some(Position::default()), |it| (it.job == job).then_some(it.done))),
        Err(dcp::Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.to_string()),
    }
}

/// Stores the position of `job`.
///
/// # Errors
/// When the folder cannot be written.
pub fn write(folder: &Folder, job: JobId, done: Position) -> io::Result<()> {
    sidecar::write(folder, FILE, &serde_json::to_vec(&Stored { job, done })?)
}

/// The job as the planner is to see it. The checkpoints that wait are the newest, so a larger
/// `keep_latest_k` keeps them, and recovery checkpoints go on rotating.
pub(super) fn for_planner(job: &JobState, done: Option<Position>) -> Cow<'_, JobState> {
    let (mut seen, keep) = (Cow::Borrowed(job), job.spec.keep_latest_k);
    let Some(done) = done.filter(|_| keep > 0) else { return seen };
    let pending = Vec::from_iter(due(job).filter(|position| *position > done));
    let count = pending.len() as u32;
    if count > keep {
        seen.to_mut().spec.keep_latest_k = count.min(MAX_WAITING).max(keep);
    }
    // Otherwise a command that is always too slow would always lose its checkpoint.
    if count > seen.spec.keep_latest_k {
        seen.to_mut().checkpoints.remove(&Step(pending[0].step));
    }
    seen
}
