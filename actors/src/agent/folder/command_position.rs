//! Stores how far `checkpoint.command` has come, and finds the next checkpoint for it. Blocking.
//!
//! Commands run in the order of the saves, so one [`Position`] says which are done. It is stored
//! beside the ledger, where every later leader finds it. A stale position only repeats commands.

use std::{
    io::{self, ErrorKind},
    path::PathBuf,
    sync::Arc,
};

use dcp::{Folder, folder::Commit};
use job::state::JobState;
use job_types::JobId;
use serde::{Deserialize, Serialize};

use super::{
    ledger::{self, Marks},
    sidecar,
    storage::SharedFolder,
};

const FILE: &str = ".command";

/// Orders a job's saves. The step alone would not, because it goes back in a rollback.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The era of the save.
    pub era: u32,
    /// Its generation, which is 0 for the checkpoint that the job started from.
    pub generation: u64,
    /// The checkpoint's step.
    pub step: u64,
}

/// A checkpoint to run the command for.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// The job that saved it.
    pub job: JobId,
    /// Which save it is.
    pub position: Position,
    /// An absolute path, or a URL.
    pub path: PathBuf,
}

/// Merges this node's position with the stored one, and finds the next checkpoint.
#[derive(Debug)]
pub struct Scan {
    /// `None` on a node that found the job finished, and so has only the ledger.
    pub(crate) job: Option<Arc<JobState>>,
    pub(crate) done: Position,
    /// Replaces a missing stored position.
    pub(crate) fallback: Option<Position>,
    /// Whether to write the position even if it is unchanged.
    pub(crate) rewrites: bool,
}

/// The result of a [`Scan`].
#[derive(Debug)]
pub struct Scanned {
    pub(crate) done: Position,
    /// `Ok(false)` if no write was needed.
    pub(crate) written: Result<bool, String>,
    pub(crate) next: Option<Checkpoint>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    job: JobId,
    done: Position,
}

impl Position {
    pub(crate) fn is_due_in(self, job: &JobState) -> bool {
        due(job).rev().any(|position| position == self)
    }

    fn gets_command(self, is_recovery: bool) -> bool {
        self.generation > 0 && !is_recovery
    }
}

impl Scan {
    pub(crate) fn try_run(&self, shared: &impl SharedFolder) -> Result<Option<Scanned>, String> {
        let folder = shared.folder();
        // `--fresh` may have given the folder to another job.
        let is_ours = |owner: &JobId| self.job.as_ref().is_none_or(|job| job.spec.job == *owner);
        let Some(job) = ledger::owner(folder)?.filter(is_ours) else { return Ok(None) };
        let stored = read(folder, job)?;
        let Some(done) = stored.or(self.fallback) else { return Ok(None) };
        let done = done.max(self.done);
        let written = match self.rewrites || stored != Some(done) {
            true => write(shared, job, done).map(|()| true).map_err(|error| error.to_string()),
            false => Ok(false),
        };
        Ok(Some(Scanned { done, written, next: self.next(folder, job, done)? }))
    }

    fn next(
        &self,
        folder: &Folder,
        job: JobId,
        done: Position,
    ) -> Result<Option<Checkpoint>, String> {
        let records = folder.history().map_err(|error| error.to_string())?;
        let recovery = Marks::read(folder, &records)?.map(|it| it.recovery).unwrap_or_default();
        for commit in ledger::committed(&records) {
            let Commit { era, generation, step, .. } = commit;
            let position = Position { era, generation, step };
            // The ledger still lists a retired checkpoint until it is deleted.
            let is_due = || match &self.job {
                Some(job) => position.is_due_in(job),
                None => position.gets_command(recovery.contains(&commit.stage)),
            };
            if position > done && is_due() && folder.holds(&commit).map_err(|it| it.to_string())? {
                return Ok(Some(Checkpoint { job, position, path: folder.dir_of(&commit).path() }));
            }
        }
        Ok(None)
    }
}

/// The checkpoints to run the command for, oldest first: all but initial and recovery checkpoints.
pub(crate) fn due(job: &JobState) -> impl DoubleEndedIterator<Item = Position> {
    job.checkpoints.iter().filter_map(|(step, saved)| {
        let position = Position { era: saved.era.0, generation: saved.generation.0, step: step.0 };
        position.gets_command(job.is_recovery_checkpoint(*step)).then_some(position)
    })
}

/// The stored position of `job`. After damage to the file, all commands run again.
fn read(folder: &Folder, job: JobId) -> Result<Option<Position>, String> {
    match sidecar::dir(folder).read(FILE, 1 << 20) {
        Ok(bytes) => Ok(serde_json::from_slice::<Stored>(&bytes)
            .map_or(Some(Position::default()), |it| (it.job == job).then_some(it.done))),
        Err(dcp::Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.to_string()),
    }
}

fn write(shared: &impl SharedFolder, job: JobId, done: Position) -> io::Result<()> {
    shared.write_sidecar(FILE, &serde_json::to_vec(&Stored { job, done })?)
}
