//! The record that tells a rollback from a start at `checkpoint.initial_load_path` (RES-2).
//!
//! `checkpoint.load_step` selects the step of both, and a job's file keeps naming the path that it
//! started from. So `--fresh` decides before it moves anything, and leaves a note for the new job.

use std::{collections::BTreeMap, path::PathBuf};

use actors::agent::restart;
use anyhow::Result;
use dcp::{Digest, Folder};
use serde::{Deserialize, Serialize};
use settings::Config;

use super::{contents::Contents, rollback_target};

const MAX_APPLIED: usize = 64;

/// What `--fresh` leaves for the new job. The ledger keeps it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Note {
    /// Digest of what the command asked for.
    pub command: String,
    /// The checkpoint of the earlier job that the new one continues, by name.
    pub(super) rollback: Option<String>,
    /// The batches that were skipped before that checkpoint.
    pub(super) skipped: Skipped,
    /// Where the job first started from, before any rollback.
    origin: Option<Origin>,
    /// In a bucket, the earlier job's checkpoints, in case that the new job is never created.
    steps: BTreeMap<u64, String>,
    /// In a bucket, the earlier job's configuration, which the ledger no longer gives.
    job: Option<serde_json::Value>,
    /// In a bucket, digests of the latest `--fresh` commands, which old machines may repeat.
    applied: Vec<String>,
}

/// The number of `batches` that were skipped before `step`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Skipped {
    step: u64,
    pub(super) batches: u64,
}

impl Skipped {
    /// Advances the count to `step`. `skips` is the job's `training.skip_batches`.
    pub(super) fn until(self, step: u64, skips: &[(u64, u64)]) -> Self {
        let known = if self.step <= step { self } else { Self::default() };
        let later = skips.iter().filter(|(at, _)| (known.step..step).contains(at));
        let batches = later.map(|(_, count)| *count).fold(known.batches, u64::saturating_add);
        Self { step, batches }
    }
}

/// The `checkpoint.initial_load_path` and `checkpoint.load_step` of a start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) path: Option<String>,
    pub(super) load_step: i64,
}

impl Origin {
    fn of(config: &Config) -> Self {
        let keys = &config.checkpoint;
        Self { path: keys.initial_load_path.clone(), load_step: keys.load_step }
    }
}

impl Note {
    /// The note for the folder's job, or for the one that is about to be created.
    #[must_use]
    pub fn read(folder: &Folder) -> Option<Self> {
        serde_json::from_value(restart::fresh_note(folder)?).ok()
    }

    /// Records what the job of `config` starts from. `earlier` holds the job before it.
    pub fn new(config: &Config, earlier: Option<&Folder>) -> Result<Self> {
        let Some(earlier) = earlier else { return Ok(Self::default()) };
        Self::after(config, &Contents::read(earlier)?)
    }

    pub(super) fn after(config: &Config, earlier: &Contents) -> Result<Self> {
        let mut last = earlier.note.clone();
        let mut job = earlier.job.clone();
        let mut steps = earlier.checkpoints.clone();
        let mut applied = Vec::new();
        if earlier.is_bucket
            && let Some(last) = &mut last
        {
            // A restart may have added batches to skip.
            job.iter().for_each(|job| last.apply(job));
            applied = std::mem::take(&mut last.applied);
        }
        let skipped = last.as_ref().map(|note| note.skipped).unwrap_or_default();
        let origin = match last {
            // The previous `--fresh` never created its job, so its note stands in for the folder.
            Some(last) if job.is_none() && steps.is_empty() => {
                job = last.replaced_job();
                steps = last.steps;
                last.origin
            }
            Some(last) if last.rollback.is_some() => last.origin,
            _ => job.as_ref().map(Origin::of),
        };
        let target = rollback_target(&Origin::of(config), origin.as_ref(), &steps)?;
        let mut note = Self { origin, applied, ..Self::default() };
        if let Some((step, name)) = target {
            note.rollback = Some(name);
            let skips = &job.as_ref().unwrap_or(config).training.skip_batches.0;
            note.skipped = skipped.until(step, skips);
        }
        if earlier.is_bucket {
            note.steps = steps;
            note.job = job.and_then(|job| serde_json::to_value(job).ok());
        }
        Ok(note)
    }

    /// Records that the command takes effect with the batches that `config` skips.
    pub fn apply(&mut self, config: &Config) {
        let digest = self.digest(config);
        self.applied.retain(|old| *old != digest);
        self.applied.insert(0, digest);
        self.applied.truncate(MAX_APPLIED);
    }

    /// Whether the command has taken effect with the batches that `config` skips.
    #[must_use]
    pub fn has_applied(&self, config: &Config) -> bool {
        self.applied.contains(&self.digest(config))
    }

    fn digest(&self, config: &Config) -> String {
        let parts = serde_json::json!([self.command, config.training.skip_batches.0]);
        Digest::of(parts.to_string().as_bytes()).to_string()
    }

    /// The checkpoint to roll back to, given the folder of the earlier job.
    #[must_use]
    pub fn target(&self, earlier: &Folder) -> Option<PathBuf> {
        self.rollback.as_ref().map(|name| earlier.dir().path_of(name))
    }

    /// If the job was rolled back, the `checkpoint.load_step` of its first start from `path`.
    pub(super) fn first_load_step(&self, path: Option<&str>) -> Option<i64> {
        let origin = self.rollback.as_ref().and(self.origin.as_ref())?;
        (origin.path.as_deref() == path).then_some(origin.load_step)
    }

    pub(super) fn replaced_job(&self) -> Option<Config> {
        serde_json::from_value(self.job.clone()?).ok()
    }
}
