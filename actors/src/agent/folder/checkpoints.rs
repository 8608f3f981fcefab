//! The leader's work on the checkpoint folder (LG-2). Blocking; each function
//! can be repeated after a crash at any point.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use dcp::{
    Folder,
    folder::{Commit, Error as FolderError, Record, stage_name},
};
use job::state::{CheckpointRecord, JobState};
use job_types::{Era, Generation, Step, codec};

use super::ledger::{Marks, append_once, append_unless, overtaken};

/// A committed checkpoint as the ledger has it.
pub(super) fn commit_of(
    folder: &Folder,
    step: Step,
    record: &CheckpointRecord,
) -> Result<Commit, Doubt> {
    let files = if record.files.is_empty() {
        let history = folder.history()?;
        let is_staged = folder.stage_dir(&record.stage).exists("").map_err(FolderError::from)?;
        match dcp::folder::live(&history).get(&step.0) {
            None if history.is_empty() => {
                return Err(Doubt::Unread("the ledger is missing".into()));
            }
            // A commit that was rebuilt from its files has another staging name (LG-4).
            Some(commit) if commit.stage == record.stage || !is_staged => commit.files.clone(),
            // The ledger has been failing since before this checkpoint.
            _ => folder.staged_files(&record.stage).map_err(FolderError::from)?,
        }
    } else {
        codec::decode(&record.files).map_err(|error| Doubt::Damaged(error.to_string()))?
    };
    Ok(Commit {
        step: step.0,
        stage: record.stage.clone(),
        era: record.era.0,
        generation: record.generation.0,
        files,
        micro_batches: record.micro_batches,
    })
}

/// What the ledger says to be committed, as the state has it.
#[must_use]
pub fn recorded(commits: Vec<Commit>) -> BTreeMap<Step, CheckpointRecord> {
    let record = |commit: Commit| {
        let record = CheckpointRecord {
            era: Era(commit.era),
            generation: Generation(commit.generation),
            stage: commit.stage,
            files: codec::encode(&commit.files),
            // A seed checkpoint has not trained on any batch, so it fixes none.
            micro_batches: commit.micro_batches.filter(|_| commit.step > 0),
        };
        (Step(commit.step), record)
    };
    commits.into_iter().map(record).collect()
}

fn record_one(folder: &Folder, commit: &Commit, marks: Option<&Marks>) -> Result<PathBuf, String> {
    // A node that was paused may name a checkpoint that has long been deleted.
    let staged = folder.stage_dir(&commit.stage).exists("").map_err(|error| error.to_string())?;
    if staged || folder.holds(commit).map_err(|error| error.to_string())? {
        write_record(folder, Era(commit.era), commit, marks)?;
    }
    folder.publish(commit).map_err(|error| error.to_string())
}

fn write_record(
    folder: &Folder,
    era: Era,
    commit: &Commit,
    marks: Option<&Marks>,
) -> Result<(), String> {
    crate::breakpoint::Point::Committing.pass();
    let same =
        |known: &Record| matches!(known, Record::Commit(known) if known.stage == commit.stage);
    // A caller without the job's state must not erase the marks of the other checkpoints.
    let previous = match marks {
        Some(_) => None,
        None => Marks::read(folder, &folder.history().map_err(|error| error.to_string())?)?,
    };
    let marks = marks.or(previous.as_ref());
    append_unless(folder, era, &Record::Commit(commit.clone()), marks, |records| {
        Ok(records.iter().any(|(_, known)| same(known)))
    })
}

/// Removes what was written of a save that can never be complete.
///
/// # Errors
/// When the folder refuses.
pub fn discard(
    folder: &Folder,
    era: Era,
    generation: Generation,
    step: Step,
) -> Result<(), String> {
    let stage = folder.stage_dir(&stage_name(era.0, generation.0, step.0));
    stage.remove("").map_err(|error| format!("cannot remove a failed save: {error}"))
}

/// Publishes what is committed, and removes the saves that never will be. It also records which
/// checkpoints are recovery checkpoints.
pub(crate) fn roll_job_forward(folder: &Folder, job: &JobState) -> Result<(), String> {
    record_pending(folder, &job.checkpoints, Some(&Marks::of(job)))?;
    folder.recover().map(|_| ()).map_err(|error| error.to_string())
}

/// Oldest first, because an unrecorded save behind a recorded one is removed as abandoned.
fn record_pending(
    folder: &Folder,
    records: &BTreeMap<Step, CheckpointRecord>,
    marks: Option<&Marks>,
) -> Result<(), String> {
    // An old checkpoint that is gone must not keep a newer one from being published.
    let mut published = Ok(());
    for commit in pending_commits(folder, records)? {
        published = commit.and_then(|commit| record_one(folder, &commit, marks)).and(published);
    }
    published
}

/// Precedes the publishing of one checkpoint. Only a folder that cannot be read is an error here,
/// and `Write::Publish` reports the others.
pub(super) fn record_older(folder: &Folder, job: &JobState) -> Result<(), Doubt> {
    let marks = Marks::of(job);
    let pending = pending_commits(folder, &job.checkpoints).map_err(Doubt::Unread)?;
    for commit in pending.into_iter().flatten() {
        let _ = record_one(folder, &commit, Some(&marks));
    }
    Ok(())
}

/// Fails as a whole while a file list cannot be read, because recording a newer checkpoint would
/// abandon that one.
fn pending_commits(
    folder: &Folder,
    records: &BTreeMap<Step, CheckpointRecord>,
) -> Result<Vec<Result<Commit, String>>, String> {
    let pending = records.iter().skip(records.len() - count_pending(folder, records)?);
    pending
        .map(|(step, record)| match commit_of(folder, *step, record) {
            Err(Doubt::Unread(why)) => Err(why),
            found => Ok(found.map_err(Doubt::why)),
        })
        .collect()
}

/// The number of checkpoints that follow the last one that the ledger has.
pub(super) fn count_pending(
    folder: &Folder,
    records: &BTreeMap<Step, CheckpointRecord>,
) -> Result<usize, String> {
    let history = dcp::folder::history::known_history(folder).map_err(|error| error.to_string())?;
    let stages = history.iter().filter_map(|(_, record)| match record {
        Record::Commit(commit) => Some(&commit.stage),
        _ => None,
    });
    let stages: BTreeSet<_> = stages.collect();
    Ok(records.values().rev().take_while(|record| !stages.contains(&record.stage)).count())
}

/// Why a checkpoint did not pass its verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// It is damaged or gone.
    Damaged(String),
    /// The folder cannot be read now, which says nothing about the checkpoint.
    Unread(String),
}

impl Doubt {
    pub(super) fn why(self) -> String {
        let (Self::Damaged(why) | Self::Unread(why)) = self;
        why
    }
}

impl From<FolderError> for Doubt {
    fn from(error: FolderError) -> Self {
        let is_damage = match &error {
            FolderError::Occupied { .. }
            | FolderError::Vanished { .. }
            | FolderError::StageName { .. } => true,
            FolderError::Checkpoint(error) => error.is_damage(),
            _ => false,
        };
        if is_damage { Self::Damaged(error.to_string()) } else { Self::Unread(error.to_string()) }
    }
}

pub(super) fn ensure_published(
    folder: &Folder,
    step: Step,
    record: &CheckpointRecord,
    marks: Option<&Marks>,
) -> Result<Commit, Doubt> {
    let commit = commit_of(folder, step, record)?;
    if !folder.holds(&commit)? {
        write_record(folder, record.era, &commit, marks).map_err(Doubt::Unread)?;
        folder.publish(&commit)?;
    }
    Ok(commit)
}

/// Compares the record's files with their digests, and returns their number.
pub(super) fn check_files(
    folder: &Folder,
    step: Step,
    record: &CheckpointRecord,
) -> Result<usize, String> {
    let commit = commit_of(folder, step, record).map_err(Doubt::why)?;
    folder.check_files(&commit).map(|()| commit.files.len()).map_err(|error| error.to_string())
}

/// Reads a committed checkpoint through; a damaged one is moved out of the way.
///
/// # Errors
/// Says what is wrong with it, or that it could not be read.
pub fn verify(folder: &Folder, step: Step, record: &CheckpointRecord) -> Result<(), Doubt> {
    ensure_published(folder, step, record, None)?;
    // What was sound once may be damaged by now.
    folder.forget();
    let newest = folder.newest()?;
    if newest.checkpoint.as_ref().is_some_and(|(found, _)| *found == step.0) {
        return Ok(());
    }
    let bad = newest.quarantined.into_iter().find(|bad| bad.step == step.0);
    Err(Doubt::Damaged(match bad {
        Some(bad) => match bad.path {
            Some(path) => format!("{} (moved to {})", bad.reason, path.display()),
            None => bad.reason.to_string(),
        },
        None => "it was quarantined earlier, or the ledger no longer lists it".into(),
    }))
}

pub(crate) fn quarantine(
    folder: &Folder,
    step: Step,
    record: &CheckpointRecord,
) -> Result<(), Doubt> {
    folder.quarantine(&ensure_published(folder, step, record, None)?)?;
    Ok(())
}

/// The newest checkpoint before `step` that the folder still holds.
pub(crate) fn predecessor(folder: &Folder, step: Step) -> Option<(Step, CheckpointRecord)> {
    let records = folder.history().ok()?;
    let live = dcp::folder::live(&records);
    let mut older = live.range(..step.0).map(|(_, commit)| Commit::clone(commit));
    let held = older.rfind(|commit| folder.holds(commit).unwrap_or(false))?;
    recorded(vec![held]).pop_first()
}

/// Deletes all but the newest checkpoints.
///
/// # Errors
/// When a newer era was begun, or the folder cannot be read or changed.
pub fn retire(folder: &Folder, era: Era, keep_latest_k: u32) -> Result<(), String> {
    retired(folder.retire(keep_latest_k as usize, era.0))
}

/// Deletes the checkpoints up to and including `step`.
pub(super) fn retire_through(folder: &Folder, era: Era, step: Step) -> Result<(), String> {
    retired(folder.retire_through(step.0, era.0))
}

/// Deletes the checkpoints that the job has retired between those that it keeps: recovery
/// checkpoints, and those after a permanent one.
pub(super) fn rotate(folder: &Folder, job: &JobState) -> Result<(), String> {
    let (Some(oldest), Some((newest, saved))) =
        (job.checkpoints.keys().next(), job.checkpoints.last_key_value())
    else {
        return Ok(());
    };
    let is_retired = |commit: &Commit| {
        (oldest.0..newest.0).contains(&commit.step)
            && !job.checkpoints.contains_key(&Step(commit.step))
            // A node that was paused knows nothing of later saves.
            && (Era(commit.era), Generation(commit.generation)) <= (saved.era, saved.generation)
    };
    retired(folder.retire_where(is_retired, job.era.0).map(|()| Vec::new()))
}

fn retired(result: Result<Vec<u64>, FolderError>) -> Result<(), String> {
    match result {
        Err(FolderError::Overtaken { era }) => Err(overtaken(era)),
        retired => retired.map(|_| ()).map_err(|error| error.to_string()),
    }
}

/// Records that the job is finished.
///
/// # Errors
/// When a newer era was begun, or the folder cannot be written.
pub fn finish(folder: &Folder, era: Era, step: Step) -> Result<(), String> {
    append_once(folder, era, &Record::Finish { step: step.0 }, |known| {
        matches!(known, Record::Finish { .. })
    })
}

#[cfg(test)]
mod tests {
    use dcp::folder::Genesis;

    use super::*;

    #[test]
    fn the_state_stays_small_with_many_large_checkpoints_and_the_folder_has_their_files() {
        use dcp::{FileDigest, digest::Digest};
        use job::{plan::Timestamp, replicated::StateMachine};

        use crate::agent::folder::ledger::tests::{genesis, spec};

        let commit = |step| {
            let xxh128 = Digest::of(b"");
            let file =
                |rank| FileDigest { name: format!("__{rank}_0.distcp"), bytes: step, xxh128 };
            let files = (0..4096).map(file).collect();
            let stage = stage_name(0, 1, step);
            Commit { step, stage, era: 0, generation: 1, files, micro_batches: None }
        };
        let checkpoints = recorded((1..=100).map(commit).collect());
        let job = JobState::found(spec(), Era(1), Timestamp(0)).going_on(checkpoints);
        assert!(job.snapshot().len() < 1_100_000);

        let home = tempfile::tempdir().unwrap();
        let folder = Folder::open(home.path()).unwrap();
        folder.append(0, &Record::Genesis(genesis())).unwrap();
        folder.append(1, &Record::Commit(commit(1))).unwrap();
        let look_up = |step| commit_of(&folder, Step(step), &job.checkpoints[&Step(step)]);
        assert!(look_up(1) == Ok(commit(1)) && look_up(100) == Ok(commit(100)));
        assert!(matches!(look_up(2), Err(Doubt::Damaged(_))), "{:?}", look_up(2));

        let stage = folder.stage(&stage_name(0, 1, 2));
        std::fs::create_dir(&stage).unwrap();
        std::fs::write(stage.join(".metadata"), "").unwrap();
        std::fs::write(stage.join("XXH128SUMS"), format!("{}  .metadata\n", Digest::of(b"")))
            .unwrap();
        assert_eq!(look_up(2).unwrap().files[0].name, ".metadata");

        // An empty mount point says nothing about a checkpoint (CKPT-1).
        let empty = tempfile::tempdir().unwrap();
        let unread =
            verify(&Folder::open(empty.path()).unwrap(), Step(1), &job.checkpoints[&Step(1)]);
        assert!(matches!(unread, Err(Doubt::Unread(_))), "{unread:?}");

        // The newest must wait until a lost ledger is restored with the older ones (LG-4).
        let lost = Folder::open(empty.path()).unwrap();
        std::fs::create_dir(lost.stage(&stage_name(0, 1, 100))).unwrap();
        assert!(matches!(record_older(&lost, &job), Err(Doubt::Unread(_))));
        assert!(lost.history().unwrap().is_empty());
    }

    #[test]
    fn ckpt_1_a_folder_that_is_not_there_now_says_nothing_about_its_checkpoints() {
        let home = tempfile::tempdir().expect("a folder");
        let (root, away) = (home.path().join("checkpoint"), home.path().join("away"));
        let folder = Folder::open(&root).expect("a folder");
        let (job, config_digest, ca_pin) = ("job".into(), "c".into(), String::new());
        let config = serde_json::Value::Null;
        let genesis = Genesis { job, config_digest, seed: 1, ca_pin, config };
        folder.append(0, &Record::Genesis(genesis)).expect("the first record");
        let record = CheckpointRecord {
            era: Era(0),
            generation: Generation(1),
            stage: stage_name(0, 1, 5),
            files: codec::encode(&Vec::<dcp::FileDigest>::new()),
            micro_batches: None,
        };
        // Its file system is gone for a while: an empty folder lies there.
        std::fs::rename(&root, &away).expect("moves");
        std::fs::create_dir(&root).expect("a mount point");
        let unread = verify(&folder, Step(5), &record);
        assert!(matches!(unread, Err(Doubt::Unread(_))), "{unread:?}");
        std::fs::remove_dir_all(&root).expect("goes");
        std::fs::rename(&away, &root).expect("moves back");
        let gone = verify(&folder, Step(5), &record);
        assert!(matches!(gone, Err(Doubt::Damaged(_))), "{gone:?}");
    }
}
