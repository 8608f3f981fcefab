//! Chooses the [`Reader`] (the version of the rules for parsing raw files) and the batch that
//! examples are packed for, so that a job continues on the tokens that it began with.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use common::console;
use datasets::{Split, TokenFile};
use prepare::{Reader, examples::Leeway};
use settings::Config;
use startup::Start;

use crate::{command::ExitError, launch::role};

/// How a job prepares its raw files.
pub(crate) struct Choice<'a> {
    pub(crate) start: &'a Start,
    /// How far a new job may adapt its length and batch to the data.
    pub(crate) leeway: Leeway,
}

impl Choice<'_> {
    /// Calls `prepare` with the job's reader and batch, and returns the folder of the dataset.
    pub(crate) fn prepare(
        &self,
        config: &Config,
        prepare: impl Fn(Reader, Leeway) -> Result<PathBuf, ExitError>,
    ) -> Result<PathBuf, ExitError> {
        let configured = Reader::chosen(config);
        let mut kept = self.leeway;
        // DATA-2: keep the stored batch, even if this start has another number of nodes.
        if config.sft.examples_per_step.is_some()
            && let Some(batch) = self.start.batch(config)
        {
            kept.batch_unit = batch as usize; // Packing takes the smallest multiple that fits.
        }
        if let Some(job) = self.start.own_job() {
            let reader = configured.unwrap_or_else(|| Reader::of_job(job));
            note_if_legacy(configured, reader);
            return prepare(reader, kept);
        }
        let anew = || prepare(configured.unwrap_or(Reader::Current), self.leeway);
        let Some(position) = self.start.position().filter(|it| !it.datasets.is_empty()) else {
            return anew();
        };
        // When continuing another job's checkpoint, keep its reader and batch only if they
        // reproduce a dataset that the checkpoint has read.
        let was_read = |folder: &Path| {
            fingerprint(folder, config).is_some_and(|id| position.datasets.contains_key(&id))
        };
        for reader in configured.map_or(Reader::ALL.to_vec(), |reader| vec![reader]) {
            if let Ok(folder) = prepare(reader, kept)
                && was_read(&folder)
            {
                note_if_legacy(configured, reader);
                return Ok(folder);
            }
        }
        let folder = anew()?;
        // A branch is a new job, and may have other data. Any other would repeat samples (DATA-1).
        if matches!(self.start, Start::Branch(_)) || config.job.reconfigure || was_read(&folder) {
            return Ok(folder);
        }
        Err(ExitError::usage(anyhow!(
            "the job's step-{} has no checkpoint index that says how its data was prepared, and \
             training.dataset_path does not give the samples that it has read: use the job's \
             original files and settings, or add --job.reconfigure to read this data from its \
             first sample",
            position.step
        )))
    }
}

/// The ID of a dataset in a checkpoint's data position.
fn fingerprint(folder: &Path, config: &Config) -> Option<u64> {
    let file = TokenFile::open_split(folder, Split::Train).ok()?;
    Some(file.fingerprint(file.seq_len().unwrap_or(config.training.seq_len).into()))
}

/// Says so if the job keeps the legacy reader, unless the user has `configured` it.
fn note_if_legacy(configured: Option<Reader>, reader: Reader) {
    if configured.is_none() && reader == Reader::Legacy && role().prints_notes() {
        console::err(
            "elastic: note: this job keeps training.dataset_reader = 1, which it began with. New \
             jobs have 8, which honors more fields of records and more names of held-out files; to \
             switch, set it and add --job.reconfigure, which starts the epoch over if the tokens change",
        );
    }
}
