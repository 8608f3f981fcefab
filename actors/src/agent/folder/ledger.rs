//! Whose folder it is, and which era is the newest (LG-1, LG-3). Blocking; each
//! function can be repeated after a crash at any point.

mod marks;
mod restore;

use dcp::{
    Folder,
    folder::{Commit, Error as FolderError, Genesis, Record, live, newest_era, next_seq},
};
use job::{
    admission::{FOUNDING, MEMBERS, TokenRecord},
    plan::Timestamp,
    quorum::folder::Sight,
    reforming::Begun,
    state::JobState,
};
use job_types::{Era, JobId, Step};
use transport::control::{Fingerprint, JoinToken};

use super::{checkpoints, settings::Settings};
pub(crate) use marks::{Marks, load_marks, record_promotion};
pub(crate) use restore::{is_of_job, restore};

/// The job that a folder belongs to, if there is one.
///
/// # Errors
/// When its ledger cannot be read, or names no job.
pub fn owner(folder: &Folder) -> Result<Option<JobId>, String> {
    let records = folder.history().map_err(|error| error.to_string())?;
    genesis(&records).map(|genesis| named(folder, genesis)).transpose()
}

/// The record of the folder's job. There is none if it was lost, or if the folder started over.
pub(crate) fn genesis(records: &[(u64, Record)]) -> Option<&Genesis> {
    match beginning(records) {
        Some((_, Record::Genesis(genesis))) => Some(genesis),
        _ => None,
    }
}

/// Whether `--fresh` has ended the folder's job, and the next one is yet to be created.
pub(crate) fn started_over(records: &[(u64, Record)]) -> bool {
    beginning(records).is_some_and(|(_, record)| record.starts_over())
}

/// The latest record that creates a job, or makes room for one.
pub(crate) fn beginning(records: &[(u64, Record)]) -> Option<&(u64, Record)> {
    records.iter().rfind(|(_, record)| matches!(record, Record::Genesis(_)) || record.starts_over())
}

fn named(folder: &Folder, genesis: &Genesis) -> Result<JobId, String> {
    let job = genesis.job.parse().map(JobId);
    job.map_err(|_| format!("the ledger of {} has no valid job id", folder.root().display()))
}

/// Commits what a new job starts from, if that is a checkpoint.
pub(crate) fn begin(folder: &Folder, initial: Option<Commit>) -> Result<Vec<Commit>, String> {
    let text = |error: FolderError| error.to_string();
    let Some(commit) = initial else { return Ok(Vec::new()) };
    folder.adopt(&commit).map_err(text)?;
    Ok(vec![commit])
}

/// Who begins an era.
#[derive(Clone, Debug)]
pub struct Founder {
    /// The nodes that begin it.
    pub nodes: Vec<String>,
    /// Where it lets others in.
    pub address: String,
    /// Digest of its authority.
    pub ca_pin: String,
}

impl Founder {
    /// The record with the number `seq` that begins `era`.
    pub(crate) fn record(&self, folder: &Folder, era: Era, seq: u64) -> Record {
        let Self { nodes: founders, address, ca_pin } = self.clone();
        Record::Reform { era: era.0, parent: folder.parent_of(seq), founders, address, ca_pin }
    }
}

/// How an attempt to begin an era ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Contest {
    /// It is begun, with these checkpoints.
    Won {
        /// The committed ones.
        checkpoints: Vec<Commit>,
    },
    /// Somebody else began it, or a later one.
    Lost(Begun),
}

/// Begins `era`, which follows the newest that is known: of any number that try, from whatever
/// place of the ledger, one wins (LG-3). Without `settings`, the previous ones stay.
pub(crate) fn reform(
    folder: &Folder,
    era: Era,
    founder: &Founder,
    settings: Option<&Settings>,
) -> Result<Contest, String> {
    let contest = claim_era(folder, era, founder, settings, |_| Ok(()))?;
    if let Contest::Won { .. } = contest {
        folder.recover().map_err(|error| error.to_string())?;
    }
    Ok(contest)
}

/// Only appends the era's record, and leaves repairs to its leader. `check` gets the records before
/// it, and runs just before each attempt.
pub(super) fn claim_era(
    folder: &Folder,
    era: Era,
    founder: &Founder,
    settings: Option<&Settings>,
    check: impl Fn(&[(u64, Record)]) -> Result<(), String>,
) -> Result<Contest, String> {
    let text = |error: FolderError| error.to_string();
    loop {
        let records = folder.history().map_err(text)?;
        if let Some(begun) = begun(&records).filter(|begun| begun.era >= era) {
            return Ok(Contest::Lost(begun));
        }
        let Some((last, _)) = records.last() else {
            return Err(format!("the ledger of {} is empty", folder.root().display()));
        };
        let record = founder.record(folder, era, last + 1);
        check(&records)?;
        match folder.append_with_note(last + 1, &record, &settings) {
            Ok(()) => return Ok(Contest::Won { checkpoints: committed(&records) }),
            Err(FolderError::Taken { .. }) => {}
            Err(error) => return Err(text(error)),
        }
    }
}

pub(crate) fn committed(records: &[(u64, Record)]) -> Vec<Commit> {
    live(records).into_values().cloned().collect()
}

/// The step at which the latest era finished the job.
pub(crate) fn finished(records: &[(u64, Record)]) -> Option<Step> {
    of_latest_era(records).iter().find_map(|(_, record)| match record {
        Record::Finish { step } => Some(Step(*step)),
        _ => None,
    })
}

fn of_latest_era(records: &[(u64, Record)]) -> &[(u64, Record)] {
    records.rsplit(|(_, record)| matches!(record, Record::Reform { .. })).next().unwrap_or_default()
}

/// The token with which the members of `old` enter the next era.
pub(crate) fn members_token(old: &JobState, made: Timestamp) -> TokenRecord {
    let secret = JoinToken::of_members(&old.spec.authority).to_string();
    TokenRecord { secret, made, expires: None }
}

/// The job in an era that was just begun: what its nodes had agreed in stays.
#[must_use]
pub(crate) fn next_era(
    old: &JobState,
    era: Era,
    authority: String,
    checkpoints: Vec<Commit>,
    at: Timestamp,
) -> JobState {
    let mut spec = old.spec.clone();
    // No checkpoint may tell it yet.
    spec.micro_batches = old.micro_batches;
    spec.authority = authority;
    let recorded = checkpoints::recorded(checkpoints);
    let mut state = JobState::found(spec, era, at).going_on(recorded);
    state.inherit_history(old);
    state.digests = old.digests;
    // Who enters the era found it in the folder that all of them share.
    state.reforming.clone_from(&old.reforming);
    state.tokens.clone_from(&old.tokens);
    state.tokens.insert(MEMBERS.to_owned(), members_token(old, at));
    // A crash loop is one, whoever leads.
    state.furthest = old.furthest.max(old.committed);
    state.failures_in_a_row = if old.committed > old.furthest { 0 } else { old.failures_in_a_row };
    state.preemptions_in_a_row = old.preemptions_in_a_row;
    state
}

/// Appends a record of an era unless it is there.
///
/// # Errors
/// When the ledger knows a newer era, or cannot be read or written.
pub fn append_once(
    folder: &Folder,
    era: Era,
    record: &Record,
    same: impl Fn(&Record) -> bool,
) -> Result<(), String> {
    append_unless(folder, era, record, None, |records| {
        // A job that was extended finishes once more.
        let is_finish = matches!(record, Record::Finish { .. });
        let relevant = if is_finish { of_latest_era(records) } else { records };
        Ok(relevant.iter().any(|(_, known)| same(known)))
    })
}

/// Appends a record of an era, unless the records before it make that unnecessary.
pub(super) fn append_unless(
    folder: &Folder,
    era: Era,
    record: &Record,
    note: Option<&Marks>,
    is_unnecessary: impl Fn(&[(u64, Record)]) -> Result<bool, String>,
) -> Result<(), String> {
    // If these records are behind, the append fails.
    let mut history = dcp::folder::history::known_history(folder);
    loop {
        let records = history.map_err(|error| error.to_string())?;
        if is_unnecessary(&records)? {
            return Ok(());
        }
        // LG-1: what is appended next to a newer era is appended by nobody.
        if let Some(newer) = newest_era(&records).filter(|newer| *newer > era.0) {
            return Err(overtaken(newer));
        }
        let appended = match note {
            Some(note) => folder.append_with_note(next_seq(&records), record, note),
            None => folder.append(next_seq(&records), record),
        };
        match appended {
            Ok(()) => return Ok(()),
            Err(FolderError::Taken { .. }) => history = folder.history(),
            Err(error) => return Err(error.to_string()),
        }
    }
}

/// An era above this group's own in the ledger.
///
/// # Errors
/// When the ledger cannot be read.
pub fn newer_era(folder: &Folder, own: Era) -> Result<Option<u32>, String> {
    let records = folder.history().map_err(|error| error.to_string())?;
    Ok(newest_era(&records).filter(|era| *era > own.0))
}

/// What the records from number `from` on say about other eras.
///
/// # Errors
/// When they cannot be read.
pub fn look(folder: &Folder, from: u64) -> Result<Sight, String> {
    let records = match from {
        0 => folder.history(),
        _ => folder.poll(from).map(Into::into),
    };
    let records = records.map_err(|error| error.to_string())?;
    Ok(Sight {
        pulse: None,
        last: records.last().map(|(last, _)| *last),
        begun: begun(&records),
        finished: finished(&records).is_some(),
    })
}

/// The newest era in records, if they have one.
#[must_use]
pub fn begun(records: &[(u64, Record)]) -> Option<Begun> {
    let eras = records.iter().filter_map(|(_, record)| match record {
        Record::Reform { era, address, ca_pin, .. } => {
            Some(Begun { era: Era(*era), address: address.clone(), ca_pin: ca_pin.clone() })
        }
        _ => None,
    });
    eras.max_by_key(|begun| begun.era)
}

pub(super) fn overtaken(era: u32) -> String {
    format!(
        "other nodes started era {era} of this job from the same checkpoint folder, so this \
         group is stopping"
    )
}

/// The certificate authorities of all eras, in order.
pub(crate) fn pins(folder: &Folder) -> Vec<Fingerprint> {
    let records = folder.history().unwrap_or_default();
    let pins = records.iter().filter_map(|(_, record)| match record {
        Record::Genesis(genesis) => genesis.ca_pin.parse().ok(),
        Record::Reform { ca_pin, .. } => ca_pin.parse().ok(),
        _ => None,
    });
    pins.collect()
}

/// What later eras let newcomers in with: what members of this one know, and its tokens,
/// the founding one first.
pub(crate) fn secrets(state: &JobState) -> Vec<String> {
    let members = JoinToken::of_members(&state.spec.authority).to_string();
    let mut secrets = vec![members, state.spec.join_secret.clone()];
    let others = state.tokens.iter().filter(|(id, _)| *id != FOUNDING);
    secrets.extend(others.map(|(_, token)| token.secret.clone()));
    secrets
}

#[cfg(test)]
pub(super) mod tests {
    use std::{path::PathBuf, sync::Barrier, thread};

    use dcp::folder::stage_name;

    use super::*;

    fn founder(name: &str) -> Founder {
        let (address, ca_pin) = (format!("{name}:29400"), String::new());
        Founder { nodes: vec![name.into()], address, ca_pin }
    }

    pub(crate) fn genesis() -> Genesis {
        Genesis {
            job: uuid::Uuid::nil().to_string(),
            config_digest: "c".into(),
            seed: 1,
            ca_pin: String::new(),
            config: serde_json::Value::Null,
        }
    }

    pub(crate) fn spec() -> job::spec::JobSpec {
        job::spec::JobSpec {
            job: JobId(uuid::Uuid::nil()),
            config: String::new(),
            config_digest: [0; 32],
            min_nodes: 1,
            max_nodes: 1,
            micro_batches: None,
            total_steps: job_types::Step(10),
            sharding: layouts::Sharding::Replicated,
            parallel: layouts::mesh::Parallel::default(),
            max_failures: 10,
            max_preemptions: 10,
            exact: true,
            checkpoints: true,
            keep_latest_k: 0,
            encrypt_tensors: false,
            authority: "key".into(),
            join_secret: "the first of all".into(),
        }
    }

    fn commit(step: u64, era: u32) -> Record {
        let (stage, files) = (stage_name(era, 1, step), Vec::new());
        Record::Commit(Commit { step, stage, era, generation: 1, files, micro_batches: None })
    }

    /// A folder of its own, removed with the test.
    struct Scratch(PathBuf);

    impl Scratch {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("elastic-{name}-{}", std::process::id()));
            let _ = std::fs::remove_dir_all(&path);
            Self(path)
        }

        fn open(&self) -> Folder {
            Folder::open(&self.0).expect("a folder")
        }
    }

    impl Drop for Scratch {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn lg_3_of_halves_that_all_try_exactly_one_begins_the_era() {
        let scratch = Scratch::new("halves");
        let folder = scratch.open();
        folder.append(0, &Record::Genesis(genesis())).expect("the first record");
        for era in (1..=50).map(Era) {
            // Each half has the folder open for itself, and checkpoints go on being
            // committed by the era before.
            let (start, names) = (Barrier::new(4), ["a", "b", "c"]);
            let outcomes: Vec<Contest> = thread::scope(|scope| {
                let halves = names.map(|name| {
                    let (start, folder) = (&start, scratch.open());
                    scope.spawn(move || {
                        start.wait();
                        reform(&folder, era, &founder(name), None).expect("the folder works")
                    })
                });
                let old = {
                    let (start, folder) = (&start, scratch.open());
                    scope.spawn(move || {
                        start.wait();
                        let record = commit(u64::from(era.0), era.0 - 1);
                        append_once(&folder, Era(era.0 - 1), &record, |known| *known == record)
                    })
                };
                // Before the new era it counts, after it it is refused.
                let _ = old.join().expect("no panic");
                halves.into_iter().map(|half| half.join().expect("no panic")).collect()
            });
            let winners: Vec<usize> =
                (0..3).filter(|half| matches!(outcomes[*half], Contest::Won { .. })).collect();
            assert_eq!(winners.len(), 1, "era {era}: {outcomes:?}");
            let address = founder(names[winners[0]]).address;
            for lost in outcomes.iter().filter(|outcome| !matches!(outcome, Contest::Won { .. })) {
                let Contest::Lost(begun) = lost else { continue };
                assert_eq!((begun.era, &begun.address), (era, &address), "all follow the winner");
            }
        }
        let records = folder.records().expect("the ledger is sound");
        let mut newest = 0;
        for (_, record) in &records {
            match record {
                Record::Reform { era, .. } => {
                    assert_eq!(*era, newest + 1, "one record an era");
                    newest = *era;
                }
                Record::Commit(commit) => {
                    assert_eq!(commit.era, newest, "LG-1: {commit:?} stands beside era {newest}");
                }
                _ => {}
            }
        }
        assert_eq!(newest, 50);
    }

    #[test]
    fn lg_3_members_enter_the_next_era_without_a_token() {
        let mut old = JobState::found(spec(), Era(0), Timestamp(0));
        (old.failures_in_a_row, old.furthest) = (3, job_types::Step(9));
        old.tokens.clear();
        let next = next_era(&old, Era(1), "another key".into(), Vec::new(), Timestamp(5));
        let open = next.tokens.values().filter(|token| token.is_valid(Timestamp(u64::MAX)));
        let open: Vec<&String> = open.map(|token| &token.secret).collect();
        let known = secrets(&old);
        assert!(!open.is_empty() && open.iter().all(|secret| known.contains(secret)));
        assert_eq!((next.failures_in_a_row, next.furthest), (3, job_types::Step(9)));
    }

    #[test]
    fn lg_4_a_node_that_slept_through_a_purge_is_fenced_and_finds_the_newer_era() {
        let scratch = Scratch::new("purged");
        let (zombie, current) = (scratch.open(), scratch.open());
        zombie.append(0, &Record::Genesis(genesis())).expect("the folder works");
        append_once(&zombie, Era(0), &commit(5, 0), |_| false).expect("it is the newest era");
        reform(&current, Era(1), &founder("b"), None).expect("the folder works");
        append_once(&current, Era(1), &commit(9, 1), |_| false).expect("it is the newest era");
        std::fs::remove_dir_all(scratch.0.join("ledger")).expect("a purge");

        let seen = (0..16).find_map(|_| look(&zombie, 2).expect("the folder works").begun);
        assert_eq!(seen.map(|begun| (begun.era, begun.address)), Some((Era(1), "b:29400".into())));
        let late = append_once(&zombie, Era(0), &commit(7, 0), |_| false);
        assert!(late.as_ref().is_err_and(|why| why.contains("era 1")), "{late:?}");
        assert!(matches!(reform(&zombie, Era(1), &founder("a"), None), Ok(Contest::Lost(_))));
        append_once(&current, Era(1), &commit(12, 1), |_| false).expect("it still saves");
        let records = scratch.open().history().expect("the folder works");
        assert_eq!(Vec::from_iter(live(&records).into_keys()), [5, 9, 12]);
    }

    #[test]
    fn lg_1_an_era_that_is_over_appends_nothing() {
        let scratch = Scratch::new("over");
        let folder = scratch.open();
        folder.append(0, &Record::Genesis(genesis())).expect("the folder works");
        append_once(&folder, Era(0), &commit(5, 0), |_| false).expect("it is the newest era");
        let won = reform(&folder, Era(1), &founder("b"), None).expect("the folder works");
        assert!(matches!(&won, Contest::Won { checkpoints } if checkpoints.len() == 1), "{won:?}");
        let late = append_once(&folder, Era(0), &commit(9, 0), |_| false);
        assert!(late.as_ref().is_err_and(|why| why.contains("era 1")), "{late:?}");
        assert_eq!(newer_era(&folder, Era(0)), Ok(Some(1)));
        assert_eq!(newer_era(&folder, Era(1)), Ok(None));
        append_once(&folder, Era(1), &commit(9, 1), |_| false).expect("it is the newest era");
    }
}
