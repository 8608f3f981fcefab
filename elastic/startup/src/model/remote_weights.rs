//! Safetensors in a bucket that a job starts from. No node copies them: each rank reads its own
//! shard whenever the job has neither live state nor a checkpoint.
//!
//! A record in the checkpoint folder pins the files, so that all ranks read the same weights, and
//! read them again after a failure (TRAJ-1).

use std::{collections::BTreeMap, path::Path};

use anyhow::{Result, anyhow, bail};
use common::error::describe;
use dcp::{Checkpoint, Dir, convert::Source, storage::is_url};
use serde::{Deserialize, Serialize};
use settings::Config;

use super::weights;

const FILE: &str = "initial.json";
const VERSION: u32 = 1;
const MAX_RECORD_BYTES: u64 = 16 << 20;

/// The files of a model, as they were when the job was created.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteWeights {
    version: u32,
    url: String,
    files: BTreeMap<String, Version>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Version {
    bytes: u64,
    etag: Option<String>,
}

impl RemoteWeights {
    /// Records the current files of the model at `path`. `None` if the job needs a copy instead.
    pub fn pin(config: &Config, path: &Path) -> Result<Option<Self>> {
        let keys = &config.checkpoint;
        // Frozen weights and a seed checkpoint outlive their source. Another worker program may
        // only load checkpoints.
        let needs_copy = config.uses_lora()
            || keys.create_seed_checkpoint
            || config.model.footprint.is_some()
            || config.elastic.worker_bin.is_some();
        if !keys.initial_load_in_hf || !is_url(path) || needs_copy {
            return Ok(None);
        }
        let model = hub::weights::open_files(path)?;
        if !hub::weights::are_safetensors(&model) {
            return Ok(None);
        }
        let url = path.to_string_lossy().into_owned();
        Ok(Some(Self { version: VERSION, url, files: versions(&model)? }))
    }

    /// The record in a checkpoint folder, if there is one.
    pub fn read(folder: &Dir) -> Result<Option<Self>> {
        let bytes = match folder.read(FILE, MAX_RECORD_BYTES) {
            Err(dcp::Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                return Ok(None);
            }
            bytes => bytes?,
        };
        let file = folder.path_of(FILE).display().to_string();
        match serde_json::from_slice::<Self>(&bytes) {
            Ok(record) if record.version == VERSION => Ok(Some(record)),
            Ok(record) => bail!("{file} has version {}: upgrade elastic", record.version),
            Err(error) => bail!("{file} is damaged ({error}): start anew with --fresh"),
        }
    }

    /// Stores the record durably.
    pub fn write(&self, folder: &Dir) -> Result<()> {
        folder.replace(FILE, &serde_json::to_vec_pretty(self)?)?;
        Ok(folder.sync()?)
    }

    /// Removes the record of an earlier job.
    pub fn remove(folder: &Dir) -> Result<()> {
        Ok(folder.remove(FILE)?)
    }

    /// Where the model is.
    pub fn url(&self) -> &Path {
        Path::new(&self.url)
    }

    /// Calls `read` with the model under the job's tensor names. Fails if its files have changed.
    pub fn with<T>(&self, config: &Config, read: impl FnOnce(&dyn Source) -> T) -> Result<T> {
        let model = self.open().map_err(|error| {
            anyhow!(
                "the job has no checkpoint, so it needs the weights in {}: {}; restore them, \
                 or start anew with --fresh",
                self.url,
                describe(error)
            )
        })?;
        weights::with_imported(config, &*hub::weights::stacked(model)?, read)
    }

    fn open(&self) -> Result<Checkpoint> {
        let model = hub::weights::open_files(self.url())?;
        let found = versions(&model)?;
        let mut names = self.files.keys().chain(found.keys());
        match names.find(|name| self.files.get(*name) != found.get(*name)) {
            Some(name) => bail!("{name} has changed since the job was created"),
            None => Ok(model),
        }
    }
}

fn versions(model: &Checkpoint) -> Result<BTreeMap<String, Version>> {
    let versions = model.versions()?.into_iter().map(|(bytes, etag)| Version { bytes, etag });
    Ok(model.files().map(str::to_owned).zip(versions).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_record_opens_and_a_newer_one_is_refused() {
        const STORED: &str = r#"{"version": 1, "url": "s3://bucket/model",
            "files": {"model.safetensors": {"bytes": 80, "etag": "\"9b2c\""}}}"#;
        let scratch = tempfile::tempdir().expect("a folder");
        let folder = Dir::at(scratch.path()).expect("a path");
        let read = |json: &str| {
            folder.replace(FILE, json.as_bytes()).expect("a file");
            RemoteWeights::read(&folder).map_err(describe)
        };
        assert_eq!(RemoteWeights::read(&folder).map_err(describe), Ok(None));
        let record = read(STORED).expect("version 1").expect("a record");
        assert_eq!(record.url(), "s3://bucket/model");
        let version = Version { bytes: 80, etag: Some("\"9b2c\"".into()) };
        assert_eq!(record.files["model.safetensors"], version);
        assert!(read(&STORED.replace(": 1,", ": 2,")).is_err_and(|why| why.contains("upgrade")));
        assert!(read("{").is_err_and(|why| why.contains("initial.json is damaged")));
    }
}
