//! The settings that the start-up has completed, and how it came by them.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use settings::{Config, Key, Origin, value::Value};

use crate::{
    Start,
    earlier::{Folders, Note, look_at},
};

/// A configuration and how it came about.
#[derive(Clone, Debug, Default)]
pub struct Resolved {
    /// The configuration.
    pub config: Config,
    /// Where each key that is not a default was set.
    pub origins: BTreeMap<String, Origin>,
    /// The keys of the file and the command line, before others were derived from them.
    pub given: BTreeMap<String, Value>,
    /// Those of `[lora]` and `[sft]` that the file has without a key.
    pub empty_sections: Vec<String>,
    /// What the user should know, such as the keys that have no effect.
    pub notes: Vec<String>,
    /// Why the checkpoint folder did not answer. The keys then have a new job's defaults, which
    /// would be wrong for a stored one.
    pub outage: Option<String>,
    /// `--fresh`. Use [`Self::start`] to find out what that means.
    pub is_fresh: bool,
    /// What [`Self::start`] has read.
    pub folders: Folders,
    /// Set if a script trains a fine-tune in place of the engine.
    pub fallback: Option<Fallback>,
}

/// As if it had come from other processes.
impl From<Config> for Resolved {
    fn from(config: Config) -> Self {
        Self { config, ..Self::default() }
    }
}

/// A fine-tune that has become a job of the script.
#[derive(Clone, Debug)]
pub struct Fallback {
    /// Why the engine cannot train the model, without the list of those that it can.
    pub(crate) cause: String,
    /// The user's keys as TOML. Unlike the script's job, they are valid on any machine.
    pub(crate) file: String,
}

impl Resolved {
    pub(crate) fn get(&self, name: &str) -> Value {
        Key::find(name).map_or(Value::Unset, |key| (key.get)(&self.config))
    }

    /// Sets a key that the user left unset. It takes the origin of the key that it follows `from`.
    pub(crate) fn derive(&mut self, name: &str, value: &Value, from: &str) -> Result<()> {
        let key = Key::find(name).with_context(|| format!("there is no setting {name}"))?;
        if !self.origins.contains_key(name) {
            let origin = self.origins.get(from).cloned().unwrap_or(Origin::Default);
            self.config.set(key, value, &origin)?;
            self.origins.insert(name.to_owned(), origin);
        }
        Ok(())
    }

    /// What the job starts from, by the folders as this command first found them.
    #[must_use]
    pub fn start(&self) -> Start {
        Start::decide(&self.config, self.is_fresh, &self.folders)
    }

    /// In a bucket, `--fresh` takes effect once. If one has, returns the start without `--fresh`,
    /// and the note that tells whether it came from the same command.
    #[must_use]
    pub fn start_if_applied(&self) -> Option<(Start, Note)> {
        let path = self.config.checkpoint_folder();
        if !self.is_fresh || !dcp::storage::is_url(&path) {
            return None;
        }
        let note = Note::read(&look_at(&path).ok()?)?;
        Some((Start::read(&self.config, false), note))
    }
}
