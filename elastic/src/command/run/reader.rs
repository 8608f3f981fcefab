//! Chooses the [`Reader`] of raw files, so that a job resumes on the tokens that it began with.

use std::{
    cell::OnceCell,
    path::{Path, PathBuf},
};

use config::{Config, Recorded};
use datasets::{Split, TokenFile};
use dcp::{Checkpoint, Value};
use prepare::Reader;

use super::{fresh, initial};
use crate::{command::checkpoint::newest, console, launch::STANDALONE};

/// Looks at the checkpoint folder once, and only if there are raw files.
pub(super) struct Choice<'a> {
    is_fresh: bool,
    recorded: &'a Recorded,
    origin: OnceCell<Origin>,
}

enum Origin {
    Known(Reader),
    /// The job continues from a checkpoint without its ledger. These are the numbers in its data
    /// cursor, among them the fingerprints of its datasets.
    Cursor(Vec<i64>),
}

impl<'a> Choice<'a> {
    pub(super) fn new(is_fresh: bool, recorded: &'a Recorded) -> Self {
        Self { is_fresh, recorded, origin: OnceCell::new() }
    }

    /// Calls `prepare` with the job's reader, and returns the folder of the dataset.
    pub(super) fn prepare<E>(
        &self,
        config: &Config,
        prepare: impl Fn(Reader) -> Result<PathBuf, E>,
    ) -> Result<PathBuf, E> {
        let cursor = match self.origin.get_or_init(|| self.origin(config)) {
            Origin::Known(reader) => return prepare(*reader),
            Origin::Cursor(cursor) => cursor,
        };
        let is_used =
            |folder: &PathBuf| fingerprint(folder, config).is_some_and(|it| cursor.contains(&it));
        let current = prepare(Reader::Current);
        if current.as_ref().is_ok_and(is_used) {
            return current;
        }
        let used = |reader| prepare(reader).ok().filter(is_used);
        if let Some(folder) = used(Reader::Third).or_else(|| used(Reader::Second)) {
            return Ok(folder);
        }
        prepare(Reader::Legacy).ok().filter(is_used).inspect(|_| note_legacy()).map_or(current, Ok)
    }

    fn origin(&self, config: &Config) -> Origin {
        if let Some(reader) = Reader::chosen(config) {
            return Origin::Known(reader);
        }
        let (keys, folder) = (&config.checkpoint, config.checkpoint_folder());
        let rolls_back = keys.load_step >= 0 && keys.initial_load_path.is_none();
        if let Some(job) =
            (!self.is_fresh || rolls_back).then(|| self.recorded.get(config)).flatten()
        {
            let reader = Reader::of_job(job);
            if reader == Reader::Legacy {
                note_legacy();
            }
            return Origin::Known(reader);
        }
        let source = keys.initial_load_path.as_ref().filter(|_| !keys.initial_load_model_only);
        let source = source.map(PathBuf::from);
        let step = |folder: &Path, step: u64| folder.join(format!("step-{step}"));
        let adopted = initial::latest_step(&folder).filter(|_| !self.is_fresh);
        let checkpoints = match (adopted, u64::try_from(keys.load_step)) {
            (Some(latest), _) => vec![step(&folder, latest)],
            (None, Ok(wanted)) => {
                let aside = fresh::latest_aside(&folder).map(|(_, path)| path);
                [source, aside, Some(folder)].iter().flatten().map(|it| step(it, wanted)).collect()
            }
            (None, Err(_)) => source.iter().filter_map(|source| newest(source).ok()).collect(),
        };
        let cursor = Vec::from_iter(checkpoints.iter().filter_map(|path| cursor(path)).flatten());
        if cursor.is_empty() { Origin::Known(Reader::Current) } else { Origin::Cursor(cursor) }
    }
}

fn cursor(checkpoint: &Path) -> Option<Vec<i64>> {
    match Checkpoint::open(checkpoint).ok()?.object("train_state.cursor").ok()? {
        Value::List(numbers) => numbers.iter().map(Value::as_int).collect(),
        _ => None,
    }
}

/// What the engine's cursor calls a dataset.
fn fingerprint(folder: &Path, config: &Config) -> Option<i64> {
    let file = TokenFile::open_split(folder, Split::Train).ok()?;
    let digest = file.header().payload_sha256[..7].iter();
    let seq_len = file.seq_len().unwrap_or(config.training.seq_len);
    Some(digest.fold(0, |bits, byte| bits << 8 | i64::from(*byte)) ^ i64::from(seq_len))
}

fn note_legacy() {
    // The launcher of a local group has said it.
    if std::env::var_os(STANDALONE).is_none() {
        console::err(
            "elastic: note: this job keeps training.dataset_reader = 1, which it began with. New \
             jobs have 4, which honors more fields of records and more names of held-out files; to \
             switch, set it and add --job.reconfigure",
        );
    }
}
