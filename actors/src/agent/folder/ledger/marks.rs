//! Records in the ledger which checkpoints are recovery checkpoints (CKPT-3): the extra saves that
//! limit lost work. Nodes without the job's Raft store can only learn these *marks* here.
//!
//! Each commit record has a note with all marks, so only the latest note is read. Older releases
//! wrote no such note: then the node's store and the job's history are the only sources.

use dcp::{
    Folder,
    folder::{Commit, Record, live},
};
use job::state::JobState;
use serde::{Deserialize, Serialize};

use super::append_unless;
use crate::agent::folder::checkpoints::{Doubt, commit_of};

/// The note on a commit record.
#[derive(Serialize, Deserialize)]
pub(crate) struct Marks {
    /// The staging names of the job's recovery checkpoints.
    pub(crate) recovery: Vec<String>,
}

impl Marks {
    pub(crate) fn of(job: &JobState) -> Self {
        Self { recovery: job.recovery_marks().to_vec() }
    }

    /// The marks of the latest commit among `records`, if it has any.
    pub(crate) fn read(folder: &Folder, records: &[(u64, Record)]) -> Result<Option<Self>, String> {
        let Some((seq, _)) = latest_commit(records) else { return Ok(None) };
        let note = folder.note(seq).map_err(|error| error.to_string())?;
        // A commit that was rebuilt from its files shares `seq`, and the note, with another record.
        Ok(note.and_then(|note| serde_json::from_value(note).ok()))
    }
}

/// Copies the ledger's marks into an era's first state. If there are none, `job` keeps its own.
pub(crate) fn load_marks(folder: &Folder, job: &mut JobState) {
    let records = dcp::folder::history::known_history(folder).map_err(|error| error.to_string());
    match records.and_then(|records| Marks::read(folder, &records)) {
        Ok(Some(marks)) => job.set_recovery_marks(marks.recovery),
        Ok(None) => {}
        Err(why) => tracing::warn!(why, "cannot read which checkpoints are recovery checkpoints"),
    }
}

/// A recovery checkpoint becomes regular if the job ends with it. This appends its commit again,
/// unmarked, if it is the ledger's latest, has not been deleted, and is still marked there.
pub(crate) fn record_promotion(folder: &Folder, job: &JobState) -> Result<(), String> {
    let newest = job.checkpoints.last_key_value();
    let Some((&step, saved)) = newest.filter(|_| !job.is_going()) else { return Ok(()) };
    let record = Record::Commit(commit_of(folder, step, saved).map_err(Doubt::why)?);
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

#[cfg(test)]
mod tests {
    use std::fs;

    use dcp::{FileDigest, digest::Digest, folder::stage_name};
    use job::{plan::Timestamp, state::Phase, vocabulary::Command};
    use job_types::{Era, Step, divergence::Divergence, finish::FinalReport};

    use super::*;
    use crate::agent::folder::{
        checkpoints::recorded,
        ledger::{
            committed,
            tests::{genesis, spec},
        },
        restart, storage,
    };

    /// A job with a regular checkpoint of step 2 and a recovery checkpoint of step 5.
    fn saved_job(folder: &Folder, era: u32) -> JobState {
        let commits = [2, 5].map(|step| {
            let stage = stage_name(era, 1, step);
            fs::create_dir_all(folder.stage(&stage)).unwrap();
            fs::write(folder.stage(&stage).join(".metadata"), "").unwrap();
            let index = FileDigest { name: ".metadata".into(), bytes: 0, xxh128: Digest::of(b"") };
            Commit { step, stage, era, generation: 1, files: vec![index], micro_batches: None }
        });
        let mut job =
            JobState::found(spec(), Era(era), Timestamp(0)).going_on(recorded(commits.into()));
        job.set_recovery_marks(vec![stage_name(era, 1, 5)]);
        folder.append(0, &Record::Genesis(genesis())).unwrap();
        assert!(storage::publish(folder, &job).is_ok());
        job
    }

    /// Whether steps 2 and 5 are recovery checkpoints for a node that has only the folder.
    fn marks_on_new_host(folder: &Folder) -> [bool; 2] {
        let folder = Folder::open(folder.root()).unwrap();
        let checkpoints = recorded(committed(&folder.history().unwrap()));
        assert_eq!(checkpoints.len(), 2);
        let mut job = JobState::found(spec(), Era(1), Timestamp(0)).going_on(checkpoints);
        load_marks(&folder, &mut job);
        [2, 5].map(|step| job.is_recovery_checkpoint(Step(step)))
    }

    #[test]
    fn ckpt_3_new_hosts_know_a_recovery_checkpoint_and_do_not_roll_back_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open(dir.path()).unwrap();
        let mut job = saved_job(&folder, 0);
        assert_eq!(marks_on_new_host(&folder), [false, true]);
        let resumes_from = || restart::find(&folder, None).unwrap().unwrap().job.checkpoint;
        assert_eq!(resumes_from(), Some(Step(5)));
        let divergence = Divergence { first: Step(8), last: Step(9) };
        let (why, kind) = (divergence.to_string(), job::failure::FailureKind::Diverged(divergence));
        job.execute(Command::Fail { why, final_: true, at: Timestamp(1), kind });
        restart::record_end(&folder, &job, 1);
        assert_eq!(resumes_from(), Some(Step(2)));
    }

    #[test]
    fn ckpt_3_the_checkpoint_with_which_a_job_ends_is_a_regular_one() {
        let (at, text) = (Timestamp(1), String::new);
        let report = FinalReport {
            step: Step(5),
            loss: 1.0,
            validation_loss: None,
            weights_sha256: text(),
            state_sha256: text(),
            loss_sha256: text(),
            sample: text(),
        };
        for end in [Command::Stopped { at }, Command::Finish { report, at }] {
            let dir = tempfile::tempdir().unwrap();
            let folder = Folder::open(dir.path()).unwrap();
            let mut job = saved_job(&folder, 0);
            job.phase = Phase::Stopping;
            job.execute(end);
            assert!(!job.is_recovery_checkpoint(Step(5)));
            let records = [(); 2].map(|()| {
                assert!(storage::publish(&folder, &job).is_ok());
                folder.history().unwrap().len()
            });
            assert_eq!(records[0], records[1]);
            assert_eq!(marks_on_new_host(&folder), [false, false]);
        }
    }

    #[test]
    fn lg_4_marks_are_not_taken_for_the_settings_of_a_lost_era() {
        let dir = tempfile::tempdir().unwrap();
        saved_job(&Folder::open(dir.path()).unwrap(), 1);
        fs::remove_dir_all(dir.path().join("ledger-snapshots")).unwrap();
        fs::remove_file(dir.path().join("ledger/00000001.json")).unwrap();
        let found = restart::find(&Folder::open(dir.path()).unwrap(), None).unwrap().unwrap();
        assert_eq!((found.era, found.job.config_digest), (Era(1), genesis().config_digest));
    }
}
