//! Records in the ledger which checkpoints are recovery checkpoints (CKPT-3), so that nodes without
//! the job's Raft store know them.
//!
//! Each commit record has a note that lists all of them, so only the latest one is read. Older
//! releases wrote no such note: then the node's store and the job's history are the only sources.

use dcp::{
    Folder,
    folder::{Commit, Record, live},
};
use job::{state::JobState, unstable::recovery};
use serde::{Deserialize, Serialize};

use super::append_unless;

/// The note on a commit record.
#[derive(Serialize, Deserialize)]
pub(in crate::agent) struct Marks {
    /// The staging names of the job's recovery checkpoints.
    pub(in crate::agent) recovery: Vec<String>,
}

impl Marks {
    pub(in crate::agent) fn of(job: &JobState) -> Self {
        Self { recovery: recovery::marks(job).to_vec() }
    }

    /// The marks of the latest commit among `records`, if it has any.
    pub(in crate::agent) fn read(
        folder: &Folder,
        records: &[(u64, Record)],
    ) -> Result<Option<Self>, String> {
        let Some((seq, _)) = latest_commit(records) else { return Ok(None) };
        let note = folder.note(seq).map_err(|error| error.to_string())?;
        // A commit that was rebuilt from its files shares the number of another record.
        Ok(note.and_then(|note| serde_json::from_value(note).ok()))
    }
}

/// Gives the first state of an era the ledger's marks. Without any, it keeps those it inherited.
pub(in crate::agent) fn load_marks(folder: &Folder, job: &mut JobState) {
    let records = folder.history().map_err(|error| error.to_string());
    match records.and_then(|records| Marks::read(folder, &records)) {
        Ok(Some(marks)) => recovery::set_marks(job, marks.recovery),
        Ok(None) => {}
        Err(why) => tracing::warn!(why, "cannot read which checkpoints are recovery checkpoints"),
    }
}

/// If the job has ended with a recovery checkpoint, repeats its commit record without the mark.
pub(in crate::agent) fn record_promotion(folder: &Folder, job: &JobState) -> Result<(), String> {
    let newest = job.checkpoints.last_key_value();
    let Some((&step, saved)) = newest.filter(|_| !job.is_going()) else { return Ok(()) };
    let record = Record::Commit(crate::agent::checkpoints::commit_of(step, saved)?);
    append_unless(folder, job.era, &record, Some(&Marks::of(job)), |records| {
        let is_stale = latest_commit(records).is_none_or(|(_, last)| last.stage != saved.stage)
            || !live(records).contains_key(&step.0);
        Ok(is_stale
            || job.is_recovery_checkpoint(step)
            || Marks::read(folder, records)?.is_none_or(|old| !old.recovery.contains(&saved.stage)))
    })
}

fn latest_commit(records: &[(u64, Record)]) -> Option<(u64, &Commit)> {
    records.iter().rev().find_map(|(seq, record)| match record {
        Record::Commit(commit) => Some((*seq, commit)),
        _ => None,
    })
}
