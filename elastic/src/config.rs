//! The configuration: TOML with torchtitan's sections and names, and the section `[elastic]`.
//! Start with [`Config::load`].
//!
//! This is the stable view of the internal `config` crate. [`Config`] has the keys of the released
//! versions, and refuses to load a configuration that sets a newer one.

// `project` drops the newer keys of an internal configuration, and `widen` adds their defaults.
mod methods;
pub mod schema;

use std::{collections::BTreeMap, path::Path};

pub use config::{
    ConfigError, Difference, Field, Key, Origin, Problem, Scope, reference, split_arguments, value,
};
pub use schema::Config;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// A configuration and how it came about.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// The configuration.
    pub config: Config,
    /// Where each key that is not a default was set.
    pub origins: BTreeMap<String, Origin>,
    /// What the user should know, such as the keys that have no effect.
    pub notes: Vec<String>,
}

impl Config {
    /// Reads a file, if there is one, and applies arguments (`--section.key value`,
    /// `--section.key=value`) over it.
    /// Fails with a list of everything that is wrong, each with its place.
    pub fn load(file: Option<&Path>, overrides: &[String]) -> Result<Self, ConfigError> {
        Self::narrow(&config::Config::load(file, overrides)?)
    }

    /// Every key in which the two differ, in the order of the schema.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Vec<Difference> {
        self.widen().difference(&other.widen())
    }

    /// This node's own keys within the configuration of the `job`.
    #[must_use]
    pub fn adopt(&self, job: &Self) -> Self {
        Self::project(&self.widen().adopt(&job.widen()))
    }

    /// Converts the internal configuration, unless that would drop a setting.
    pub(crate) fn narrow(current: &config::Config) -> Result<Self, ConfigError> {
        let released = Self::project(current);
        let refuse = |Difference { key, mine, .. }| {
            Problem::Conflict(format!(
                "{key} = {mine}: this program reads its configuration through \
                 `elastic::config::Config`, which does not have this key: leave it unset"
            ))
        };
        let mut kept = released.widen();
        // Earlier releases accepted and ignored these keys, so they must not be refused.
        kept.metrics.enable_wandb = current.metrics.enable_wandb;
        kept.parallelism.enable_async_tensor_parallel =
            current.parallelism.enable_async_tensor_parallel;
        // elastic sets these keys itself in every new job.
        kept.elastic.use_all_gpus = current.elastic.use_all_gpus;
        kept.job.revision = current.job.revision;
        let lost: Vec<_> = current.difference(&kept).into_iter().map(refuse).collect();
        if lost.is_empty() { Ok(released) } else { Err(ConfigError(lost)) }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self::project(&config::Config::default())
    }
}

/// `{"section": {"key": value}}`, with every key.
impl Serialize for Config {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.widen().serialize(serializer)
    }
}

/// Through the same checks as a file; keys that are left out have their defaults.
impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::narrow(&config::Config::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

impl Resolved {
    /// Like [`Config::load`], with the origin of each key.
    /// Fails with a list of everything that is wrong, each with its place.
    pub fn load(file: Option<&Path>, overrides: &[String]) -> Result<Self, ConfigError> {
        Self::narrow(config::Resolved::load(file, overrides)?)
    }

    /// Every key with its value, range, default and origin, then the derived timeouts.
    #[must_use]
    pub fn print(&self) -> String {
        let (origins, notes) = (self.origins.clone(), self.notes.clone());
        config::Resolved { origins, notes, ..self.config.widen().into() }.print()
    }

    pub(crate) fn narrow(current: config::Resolved) -> Result<Self, ConfigError> {
        let config::Resolved { config, origins, notes, .. } = current;
        Ok(Self { config: Config::narrow(&config)?, origins, notes })
    }
}

/// Wraps a configuration without origins or notes.
impl From<Config> for Resolved {
    fn from(config: Config) -> Self {
        Self { config, origins: BTreeMap::new(), notes: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_stores_every_key() {
        let json = serde_json::to_value(config::Config::default()).expect("JSON");
        let sections = json.as_object().expect("sections").values();
        let keys = sections.filter_map(serde_json::Value::as_object).flatten().count();
        assert_eq!(keys, config::schema::KEYS.len());
    }

    #[test]
    fn released_keys_load_and_a_newer_key_is_refused_by_name() {
        let load = |argument: &str| Config::load(None, &[argument.to_owned()]);
        let loaded = load("--optimizer.lr=0.5").expect("a released key");
        assert_eq!(loaded.optimizer.lr, 0.5);
        let json = serde_json::to_string(&loaded).expect("JSON");
        assert_eq!(serde_json::from_str::<Config>(&json).expect("its own JSON"), loaded);

        load("--parallelism.enable_async_tensor_parallel=true").expect("a released key");
        let error = load("--metrics.rotate_mib=8").expect_err("a newer key").to_string();
        assert!(error.starts_with("metrics.rotate_mib = 8: "), "{error}");
    }
}
