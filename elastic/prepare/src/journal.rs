//! Records the progress of tokenization, so that an interrupted run can resume. The journal is
//! saved only after the tokens that it counts are durable.

use std::{fs, io, path::Path};

use common::print::grouped;
use datasets::manifest::Manifest;
use dcp::storage::{Local, Storage};
use job_types::tokens::Source;
use serde::{Deserialize, Serialize};

use super::{Error, feed::Counts, note};

pub(super) const JOURNAL_FILE: &str = "journal.json";

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Journal {
    /// The inputs that are complete.
    pub(super) sources: Vec<Source>,
    /// The totals of those inputs.
    pub(super) counts: Counts,
    /// The end of the last complete input. Work resumes here if the next input has changed.
    complete: Position,
    /// The position within the next input.
    partial: Option<Position>,
    /// Set once shards may have left the staging folder. No input can be added after that.
    pub(super) manifest: Option<Manifest>,
}

#[derive(Default, Serialize, Deserialize)]
struct Position {
    /// A hash that identifies the settings and the inputs up to here.
    stamp: String,
    /// The number of batches written from the last of those inputs.
    batches: u64,
    /// The total numbers of training and validation tokens.
    tokens: [u64; 2],
}

impl Journal {
    /// Loads the progress that is still valid. `stamps[n]` identifies the settings and `n` inputs.
    pub(super) fn resume(staging: &Path, stamps: &[String]) -> Result<Self, Error> {
        let path = staging.join(JOURNAL_FILE);
        let mut journal: Self = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            json => serde_json::from_slice(&json.map_err(Error::write(&path))?).unwrap_or_default(),
        };
        let done = journal.sources.len();
        journal.partial.take_if(|mark| stamps.get(done + 1) != Some(&mark.stamp));
        let is_unchanged =
            journal.partial.is_some() || stamps.get(done) == Some(&journal.complete.stamp);
        let has_more_inputs = stamps.len() > done + 1;
        if !is_unchanged || journal.manifest.is_some() && has_more_inputs {
            note("the inputs or options have changed since the interrupted run: starting over");
            fs::remove_file(&path).map_err(Error::write(&path))?;
            return Ok(Self::default());
        }
        note(&format!("resuming after {} tokens", grouped(journal.tokens().iter().sum())));
        // The shards are about to be truncated to these counts.
        journal.save(staging)?;
        Ok(journal)
    }

    pub(super) fn tokens(&self) -> [u64; 2] {
        self.partial.as_ref().unwrap_or(&self.complete).tokens
    }

    /// The batches of the next input that are already written.
    pub(super) fn batches(&self) -> u64 {
        self.partial.as_ref().map_or(0, |mark| mark.batches)
    }

    pub(super) fn add_batch(&mut self, stamp: &str, tokens: [u64; 2]) {
        self.partial = Some(Position { stamp: stamp.into(), batches: self.batches() + 1, tokens });
    }

    /// Marks the current input as complete. `partial` is set, because every input has a batch.
    pub(super) fn end_input(&mut self, source: Source, counts: Counts) {
        self.sources.push(source);
        self.counts = counts;
        self.complete = self.partial.take().unwrap_or_default();
    }

    pub(super) fn save(&self, staging: &Path) -> Result<(), Error> {
        let folder = Local::new(staging);
        let save = || {
            folder.sync("")?;
            folder.replace(JOURNAL_FILE, &serde_json::to_vec(self)?)?;
            folder.sync("")
        };
        save().map_err(Error::write(&staging.join(JOURNAL_FILE)))
    }
}
