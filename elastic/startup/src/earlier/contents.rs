//! Reads a checkpoint folder's job, checkpoints and batch sizes, from which `Start` is decided.

use std::{
    collections::BTreeMap,
    error::Error,
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::Result;
use common::error::describe;
use dcp::{Dir, Folder, folder::Record, storage::is_url};
use hub::saved::step_of;
use serde::Deserialize;
use settings::{Config, stored};

use super::{Earlier, note::Note};
use crate::impatience;

#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    pub(super) path: PathBuf,
    pub(super) is_bucket: bool,
    /// Whether it has a ledger record or a checkpoint.
    pub(super) is_used: bool,
    /// Whether its ledger has checkpoints.
    pub(super) has_commits: bool,
    pub(super) job: Option<Config>,
    pub(super) rounds_differently: bool,
    /// The checkpoint that a restart of the job resumes from.
    pub(super) resumes_at: Option<u64>,
    /// The names of its checkpoints by step.
    pub(super) checkpoints: BTreeMap<u64, String>,
    /// Each checkpoint's batch, by step. In a bucket, this includes those that `--fresh` replaced.
    pub(super) batches: BTreeMap<u64, Batch>,
    pub(super) note: Option<Note>,
    /// The error, if it counts as empty because its bucket has not answered.
    pub(super) outage: Option<String>,
}

/// The batch of a checkpoint's step, as the ledger records it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Batch {
    pub(super) micro_batches: u32,
    /// The micro-batch size, if the settings of that time are recorded.
    pub(super) size: Option<u32>,
}

impl Contents {
    /// A folder that cannot be read counts as empty. The agent reports it, if the job needs it.
    pub(super) fn at(path: &Path) -> Self {
        let owned = path.to_owned();
        let read = move || Self::read(&Folder::look(Dir::at(&owned)?));
        let read = if is_url(path) { impatience::promptly(read) } else { Some(read()) };
        let outage = match read {
            Some(Ok(contents)) => return contents,
            Some(Err(error)) if error.chain().any(is_timeout) => Some(describe(error)),
            _ => None,
        };
        Self { path: path.to_owned(), outage, ..Self::default() }
    }

    pub(super) fn read(folder: &Folder) -> Result<Self> {
        let is_bucket = folder.is_bucket();
        let commits = match folder.commits() {
            Err(error) if is_bucket => return Err(error.into()),
            // `--fresh` must be able to move a damaged ledger aside.
            commits => commits.unwrap_or_default(),
        };
        let mut checkpoints = BTreeMap::new();
        let names = if is_bucket { Vec::new() } else { folder.dir().list()? };
        for commit in commits.values() {
            // On a file system, a save interrupted after its commit is still in its staging folder.
            if let Some(name) = file_name(&folder.stage(&commit.stage))
                && (is_bucket || names.contains(&name))
            {
                checkpoints.insert(commit.step, name);
            }
        }
        checkpoints.extend(names.into_iter().filter_map(|name| Some((step_of(&name)?, name))));

        let history = folder.history();
        let batches = history.as_ref().map(|records| batches(folder, records)).unwrap_or_default();
        let previous = actors::agent::restart::previous(folder);
        let config = previous.as_ref().map(|job| job.config.as_str());
        Ok(Self {
            path: folder.root().to_owned(),
            is_bucket,
            is_used: !checkpoints.is_empty() || !history.is_ok_and(|records| records.is_empty()),
            has_commits: !commits.is_empty(),
            job: config.and_then(|config| serde_json::from_str(config).ok()),
            rounds_differently: config.is_some_and(stored::has_first_arithmetic),
            resumes_at: previous.and_then(|job| job.checkpoint).map(|step| step.0),
            checkpoints,
            batches,
            note: Note::read(folder),
            outage: None,
        })
    }

    /// The checkpoints up to `step`, the newest first.
    pub(super) fn up_to(&self, step: u64) -> Earlier {
        let checkpoints = self.checkpoints.range(..=step).rev();
        let newest = checkpoints.clone().next();
        Earlier {
            recorded: newest.and_then(|(step, _)| self.batches.get(step).copied()),
            checkpoints: checkpoints.map(|(_, name)| self.path.join(name)).collect(),
            ..Earlier::default()
        }
    }

    /// The step of a checkpoint, if it is the job's. A bucket also holds those of earlier jobs.
    pub(super) fn step_of(&self, checkpoint: &Path) -> Option<u64> {
        let name = file_name(checkpoint)?;
        let mut steps = self.checkpoints.iter();
        let found = steps.find(|(step, known)| **known == name || format!("step-{step}") == name);
        found.map(|(step, _)| *step)
    }
}

/// The batch of each committed step. A commit has the count, and its era's settings have the size.
fn batches(folder: &Folder, records: &[(u64, Record)]) -> BTreeMap<u64, Batch> {
    let mut sizes = BTreeMap::new();
    let mut batches = BTreeMap::new();
    for (index, (_, record)) in records.iter().enumerate() {
        if let Record::Commit(commit) = record
            && let Some(micro_batches) = commit.micro_batches
            && commit.step > 0
        {
            let find = || micro_batch_size(folder, &records[..index], commit.era);
            let size = *sizes.entry(commit.era).or_insert_with(find);
            batches.insert(commit.step, Batch { micro_batches, size });
        }
    }
    batches
}

/// The micro-batch size in the latest settings among `records` that are not newer than `era`.
fn micro_batch_size(folder: &Folder, records: &[(u64, Record)], era: u32) -> Option<u32> {
    let size_in = |config| Config::deserialize(config).ok().map(|job| job.micro_batch_size());
    for (seq, record) in records.iter().rev() {
        match record {
            Record::Genesis(genesis) => return size_in(genesis.config.clone()),
            Record::Reform { era: begun, .. } if *begun <= era => {
                // An era that has only recovered the quorum has no settings.
                let mut note = folder.note::<serde_json::Value>(*seq).ok()?.unwrap_or_default();
                if let Some(config) = note.get_mut("config") {
                    return size_in(config.take());
                }
            }
            _ => {}
        }
    }
    None
}

/// [`Contents::is_used`] of a folder on a file system, even if the rest cannot be read.
pub(super) fn is_used(folder: &Folder) -> bool {
    let mut entries = fs::read_dir(folder.root()).into_iter().flatten().flatten();
    !folder.history().is_ok_and(|records| records.is_empty())
        || entries.any(|entry| entry.file_name().to_str().and_then(step_of).is_some())
}

/// Where `--fresh` moves `path`.
#[must_use]
pub fn aside(path: &Path, number: u32) -> PathBuf {
    path.with_extension(format!("old-{number}"))
}

/// The number under which `path` was moved aside last.
#[must_use]
pub fn latest_aside(path: &Path) -> Option<u32> {
    let siblings = fs::read_dir(path.parent()?).ok()?.flatten();
    let numbers = siblings
        .filter_map(|entry| entry.file_name().to_str()?.rsplit_once(".old-")?.1.parse().ok());
    numbers.filter(|number| aside(path, *number).exists()).max()
}

fn is_timeout(error: &(dyn Error + 'static)) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == io::ErrorKind::TimedOut)
}

fn file_name(path: &Path) -> Option<String> {
    Some(path.file_name()?.to_str()?.to_owned())
}
