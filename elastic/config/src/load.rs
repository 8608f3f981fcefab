//! Loads a user's configuration, and derives the keys that follow from others. The result is
//! explicit: its JSON and printed forms mean the same without the files that it came from.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};
use common::error::describe;
use dcp::{Dir, Folder};

use super::{
    Config, ConfigError, Hardware, Key, Origin, Problem, Resolved,
    error::conflict,
    pretrained, resolve,
    schema::KEYS,
    source::{self, Assignment},
    torchtitan_file,
    trainer_script::{Fallback, SCRIPT},
    value::Value,
};

/// How the calling command will use the configuration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Context {
    /// A job that exists in the checkpoint folder is not resumed.
    pub fresh: bool,
    /// The job will read its dataset.
    pub trains: bool,
    /// The number of ranks, if it is not that of `elastic.min_nodes` nodes.
    pub ranks: Option<u32>,
    /// The command only prints something about the job.
    pub is_dry_run: bool,
    /// The job is only tried, so its script must leave the user's models alone.
    pub is_trial: bool,
    /// What the job runs on.
    pub hardware: Hardware,
}

impl Context {
    /// Tells the Python package why it describes a script, unless that is for training.
    fn script_flag(self, skips_weights: bool) -> Option<&'static str> {
        let is_trial = self.is_trial || self.is_dry_run;
        if skips_weights { Some("--dry-run") } else { is_trial.then_some("--trial") }
    }
}

impl Config {
    /// The configuration in the ledger of a checkpoint folder.
    pub fn recorded(folder: &Path) -> Option<Self> {
        let folder = Folder::look(Dir::at(folder).ok()?);
        serde_json::from_value(actors::agent::restart::recorded_config(&folder)?).ok()
    }
}

impl Resolved {
    /// [`Self::load`] for a command.
    pub fn load_for(
        file: Option<&Path>,
        overrides: &[String],
        context: Context,
    ) -> Result<Self, ConfigError> {
        Self::load_with(file, overrides, context, |_| ())
    }

    /// Like [`Self::load_for`]. If the job's script cannot describe the job on this machine,
    /// `on_script_failure` gets the keys that are known without the script.
    pub fn load_with(
        file: Option<&Path>,
        overrides: &[String],
        context: Context,
        mut on_script_failure: impl FnMut(&Config),
    ) -> Result<Self, ConfigError> {
        let mut arguments = source::arguments(overrides)?;
        drop_replaced_arguments(&mut arguments);
        let torchtitan = take_config_file(&mut arguments);
        let mut files = file.into_iter().chain(torchtitan.iter().map(PathBuf::as_path));
        let read = |path| super::script::as_file(path).map_or_else(|| source::read(path), Ok);
        let file = files.next().map(read).transpose()?.unwrap_or_default();
        if let Some(second) = files.next() {
            let why =
                format!("--job.config_file {}: give only one configuration file", second.display());
            return Err(Problem::Conflict(why).into());
        }
        let layers = [file, arguments];
        if context.trains {
            check_dataset_name(&layers)?;
        }
        let mut resolved = match torchtitan.first() {
            Some(path) => torchtitan_file::resolve(path, layers, context)?,
            None => resolve::assign_all(&layers)?,
        };
        resolved.is_fresh = context.fresh;
        resolved.given = resolved.set_keys();
        resolved.fit_to(context.hardware);
        // A printed configuration identifies a script's weights, so only a plan skips loading them.
        let is_plan = context.is_dry_run && context.ranks.is_some();
        resolved
            .apply_script(context.script_flag(is_plan), &mut on_script_failure)
            .map_err(conflict)?;
        resolved.derive_keys().map_err(conflict)?;
        if let Some(Fallback { reason, .. }) = resolved.fallback.clone() {
            resolved.apply_script(context.script_flag(context.is_dry_run), on_script_failure).map_err(|error| {
                // The engine's list of models would bury the cause.
                let reason = reason.split(": the supported types").next().unwrap_or_default();
                Problem::Conflict(format!(
                    "this model needs transformers, because the built-in engine cannot train it \
                     ({reason})\n{}",
                    describe(error)
                ))
            })?;
            resolved.mark_trainer_keys();
        }
        resolved.fit_to_script();
        let mut resolved = resolve::checked(resolved)?;
        // A custom worker program reports its model's size, so the checks run again afterwards.
        resolved.config.ask_worker(context).map_err(conflict)?;
        resolve::checked(resolved)
    }

    fn derive_keys(&mut self) -> Result<()> {
        let replicate_key = "parallelism.data_parallel_replicate_degree";
        let degrees = ["parallelism.data_parallel_shard_degree", replicate_key];
        // A degree that the user wrote implies a sharding strategy. -1 takes the remaining ranks.
        if let Some(written) = degrees.into_iter().find(|key| self.origins.contains_key(*key)) {
            let keys = &self.config.parallelism;
            let sharding =
                match (keys.data_parallel_replicate_degree, keys.data_parallel_shard_degree) {
                    (_, 1) => "none",
                    (-1, _) if written == replicate_key => "none",
                    _ => "zero3",
                };
            self.derive("parallelism.sharding", &Value::Text(sharding.into()), written)?;
        }
        let keys = &self.config.parallelism;
        let fixed = [keys.data_parallel_shard_degree > 0, keys.data_parallel_replicate_degree > 1];
        if let Some((key, _)) = degrees.into_iter().zip(fixed).find(|(_, is_fixed)| *is_fixed)
            && self.config.shards_automatically()
        {
            bail!(
                "{key} = {}, but parallelism.sharding = \"auto\" chooses it: set it to -1, or set \
                 parallelism.sharding = \"hsdp\"",
                self.get(key)
            );
        }
        pretrained::apply(self)?;
        self.note_unused_keys()?;
        self.complete_extensions()
    }

    /// The keys that have an origin, or to which a torchtitan file has given another value.
    fn set_keys(&self) -> BTreeMap<String, Value> {
        let default = Config::default();
        let is_set = |key: &&Key| {
            self.origins.contains_key(&key.full_name())
                || (key.get)(&self.config) != (key.get)(&default)
        };
        KEYS.iter().filter(is_set).map(|key| (key.full_name(), (key.get)(&self.config))).collect()
    }

    pub(super) fn get(&self, name: &str) -> Value {
        Key::find(name).map_or(Value::Unset, |key| (key.get)(&self.config))
    }

    /// Sets a key that the user left unset. It takes the origin of the key that it follows `from`.
    pub(super) fn derive(&mut self, name: &str, value: &Value, from: &str) -> Result<()> {
        let key = Key::find(name).with_context(|| format!("there is no setting {name}"))?;
        if !self.origins.contains_key(name) {
            let origin = self.origins.get(from).cloned().unwrap_or(Origin::Default);
            resolve::set(&mut self.config, key, value, &origin)?;
            self.origins.insert(name.to_owned(), origin);
        }
        Ok(())
    }
}

/// Keeps each key's last value if a launcher has appended the keys of the fine-tuning script.
fn drop_replaced_arguments(arguments: &mut Vec<Assignment>) {
    if arguments.iter().any(|it| it.key == "job.script" && it.value == Value::Text(SCRIPT.into())) {
        let last = BTreeMap::from_iter(arguments.drain(..).map(|it| (it.key.clone(), it)));
        arguments.extend(last.into_values());
    }
}

fn take_config_file(arguments: &mut Vec<Assignment>) -> Vec<PathBuf> {
    let given = arguments.extract_if(.., |argument| argument.key == "job.config_file");
    let paths = given.filter_map(|argument| match argument.value {
        Value::Text(path) if !path.is_empty() => Some(path.into()),
        _ => None,
    });
    paths.collect()
}

/// A job that names a dataset must not train on whatever is at the default path.
#[expect(clippy::result_large_err, reason = "a public error type, returned once at start")]
fn check_dataset_name(layers: &[Vec<Assignment>]) -> Result<(), Problem> {
    let find = |key: &str| layers.iter().flatten().rfind(|given| given.key == key);
    match (find("training.dataset"), find("training.dataset_path")) {
        (Some(Assignment { value: Value::Text(name), origin, .. }), None) if name != "c4_test" => {
            let hub = if name == "c4" { "allenai/c4#en" } else { "OWNER/NAME" };
            Err(Problem::Conflict(format!(
                "{origin}: training.dataset = {name:?}: datasets are not downloaded by this name; \
                 set training.dataset_path to its files, or add --training.dataset_path \
                 hf://datasets/{hub} to download all of it"
            )))
        }
        _ => Ok(()),
    }
}
