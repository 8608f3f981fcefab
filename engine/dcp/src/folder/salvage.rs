//! Rebuilds the ledger's commit records from the checkpoints themselves, if they were lost without
//! a snapshot (LG-4). A *stage* is a save's staging folder, named by era, generation and step.
//! A file system renames it to `step-N`. A bucket cannot, so marker files set stages aside there.

use std::collections::BTreeMap;

use super::ledger::is_missing;
use super::quarantine::has_marker;
use super::record::{parse_stage, stage_name};
use super::{Commit, Error, Folder, Record, live, newest_era, next_seq, stage_key};
use crate::digest::{Digest, FileDigest, SUMS, from_sums};
use crate::index::METADATA;
use crate::storage::Dir;
use crate::threads::look_up;

/// The size limit of a checkpoint's digest list, which has a line for each data file.
const SUMS_LIMIT: u64 = 64 << 20;

impl Folder {
    /// Finds the complete checkpoints by listing the folder, without the ledger. Fails if the
    /// folder cannot be read.
    pub fn unrecorded(&self) -> Result<Vec<Commit>, Error> {
        // Generation 0 is the checkpoint that a bootstrap node stages before it creates the job.
        self.find_complete(|commit| commit.generation > 0)
    }

    /// The files of a complete stage, with the digests that their writers computed. Fails if the
    /// stage is incomplete or cannot be read.
    pub fn staged_files(&self, stage: &str) -> Result<Vec<FileDigest>, crate::Error> {
        let dir = self.stage_dir(stage);
        files_of(&dir)?.ok_or_else(|| crate::Error::NoIndex(dir.path()))
    }

    /// Whether this very checkpoint is in the folder, staged or published. It reads the index.
    #[must_use]
    pub fn has_index_of(&self, commit: &Commit) -> bool {
        let staged_or_published = [self.stage_dir(&commit.stage), self.dir_of(commit)];
        staged_or_published.iter().any(|dir| has_index(commit, dir))
    }

    /// Retires the commits whose checkpoints are gone or bad, and adds commits for unrecorded
    /// checkpoints. `after_gap` is the number of the first record after the last lost one.
    pub(super) fn repair_gap(
        &self,
        records: &mut Vec<(u64, Record)>,
        after_gap: u64,
    ) -> Result<(), Error> {
        let (names, last) = (self.root.list()?, next_seq(records).saturating_sub(1));
        let (mut held, mut gone) = (Vec::new(), Vec::new());
        for (step, commit) in live(records) {
            let published_or_staged = [self.key_of(commit), stage_key(&commit.stage)];
            let is_there = published_or_staged.iter().any(|key| names.contains(key));
            if is_there && !self.is_marked(commit)? { held.push(step) } else { gone.push(step) }
        }
        // Saves are recorded in step order, so lost commits precede the first one after the gap.
        let limit = records.iter().find_map(|(seq, record)| match record {
            Record::Commit(commit) if *seq >= after_gap => Some(commit.step),
            _ => None,
        });
        let is_lost = |commit: &Commit| {
            !held.contains(&commit.step) && limit.is_none_or(|limit| commit.step < limit)
        };
        let lost = self.find_complete(is_lost)?.into_iter().map(Record::Commit);
        let retired = gone.into_iter().map(|step| Record::Retire { step });
        records.extend(retired.chain(lost).map(|record| (last, record)));
        imply_era(records);
        Ok(())
    }

    fn find_complete(&self, is_wanted: impl Fn(&Commit) -> bool) -> Result<Vec<Commit>, Error> {
        let names = self.root.list()?;
        let is_marked = |stage: &str| has_marker(&names, stage);
        // The name `step-N` has no era or generation, so assume era 0 and generation 1.
        let parse = |name: &String| match self.root.storage().renames() {
            true => Some((0, 1, name.strip_prefix("step-")?.parse().ok()?)),
            false => parse_stage(name.strip_prefix(".stage-").filter(|stage| !is_marked(stage))?),
        };
        let mut saves: Vec<_> = names.iter().filter_map(parse).collect();
        // The latest save of a step wins.
        saves.sort_unstable();
        let mut commits = BTreeMap::new();
        for (era, generation, step) in saves {
            let (stage, files) = (stage_name(era, generation, step), Vec::new());
            let commit = Commit { step, stage, era, generation, files, micro_batches: None };
            if is_wanted(&commit)
                && let Some(files) = files_of(&self.dir_of(&commit))?
            {
                commits.insert(step, Commit { files, ..commit });
            }
        }
        Ok(commits.into_values().collect())
    }
}

/// If a commit has a newer era than any era record, inserts a `Reform` record without founders.
pub(super) fn imply_era(records: &mut Vec<(u64, Record)>) {
    // `max_by_key` returns the last maximum, so in reverse it finds the newest era's first commit.
    let commits = records.iter().enumerate().rev().filter_map(|(at, (seq, record))| match record {
        Record::Commit(commit) => Some((commit.era, at, *seq)),
        _ => None,
    });
    if let Some((era, at, seq)) = commits.max_by_key(|(era, ..)| *era)
        && era > newest_era(records).unwrap_or(0)
    {
        let parent = Digest::of(b"");
        let (founders, address, ca_pin) = Default::default();
        records.insert(at, (seq, Record::Reform { era, parent, founders, address, ca_pin }));
    }
}

pub(super) fn has_index(commit: &Commit, dir: &Dir) -> bool {
    commit.files.iter().any(|file| file.name == METADATA && file.check(dir).is_ok())
}

/// Lists a checkpoint's files from its digest list. `None` if the list or the index is missing. A
/// missing data file gets the size 0, and fails its verification.
fn files_of(dir: &Dir) -> Result<Option<Vec<FileDigest>>, crate::Error> {
    if !dir.file_exists(METADATA)? || !dir.file_exists(SUMS)? {
        return Ok(None);
    }
    let text = dir.read(SUMS, SUMS_LIMIT)?;
    let Some(sums) = str::from_utf8(&text).ok().and_then(from_sums) else { return Ok(None) };
    let files = look_up(dir, sums, |(xxh128, name)| {
        let bytes = match dir.open(name) {
            Err(error) if is_missing(&error) => 0,
            opened => opened?.len(),
        };
        Ok(FileDigest { name: name.to_owned(), bytes, xxh128 })
    });
    files.map(Some)
}
