//! The configuration keys that agents and the worker protocol read.

use std::time::Duration;

use serde_json::Value;

use crate::probe::Mode;
use crate::storage::DEFAULT_TIMEOUT_S;

/// The default of `elastic.max_nodes`. It stands for "no limit": nobody means to rent that many.
pub const DEFAULT_MAX_NODES: u32 = 1024;

/// Parsed once from a configuration's JSON. The JSON omits newer keys that have their default, so
/// the schema takes their defaults from [`Self::DEFAULT`].
#[derive(Clone, Debug, PartialEq)]
pub struct JobSettings {
    /// `job.script` is set.
    pub is_script: bool,
    /// `checkpoint.folder`
    pub checkpoint_folder: String,
    /// `checkpoint.interval_minutes`
    pub save_interval: Option<Duration>,
    /// `checkpoint.permanent_interval`; 0 is off.
    pub permanent_interval: u64,
    /// `checkpoint.interval`
    pub checkpoint_interval: u64,
    /// `checkpoint.keep_best`
    pub keep_best: bool,
    /// `validation.freq`; 0 without `validation.enable`.
    pub validation_freq: u64,
    /// The keys that decide what a validation reads, besides the dataset, as text.
    pub validation_scope: String,
    /// `checkpoint.recovery`
    pub recovery: bool,
    /// `elastic.background_connect`
    pub background_connect: bool,
    /// `elastic.min_growth`, in percent.
    pub min_growth: u32,
    /// `elastic.probe_links`
    pub probe_links: Mode,
    /// `elastic.storage_timeout_s`
    pub storage_timeout: Duration,
    /// `elastic.max_node_failures`; 0 is off.
    pub max_node_failures: u32,
    /// `elastic.health_command`
    pub health_command: Option<String>,
    /// `elastic.health_timeout_s`
    pub health_timeout: Duration,
    /// `elastic.device` is `cuda`.
    pub uses_gpus: bool,
    /// `activation_checkpoint.mode` is `auto`.
    pub auto_recompute: bool,
    /// `metrics.rotate_mib`
    pub rotate_mib: Option<u64>,
    /// The number of batches in an RL rollout, from `job.script_sizes`; 0 without rollouts.
    pub rollout_batches: u32,
    /// The number of steps that train on one rollout; 0 without rollouts.
    pub rollout_steps: u32,
}

impl JobSettings {
    pub const DEFAULT: Self = Self {
        is_script: false,
        checkpoint_folder: String::new(),
        save_interval: None,
        permanent_interval: 0,
        checkpoint_interval: 500,
        keep_best: false,
        validation_freq: 0,
        validation_scope: String::new(),
        recovery: true,
        background_connect: true,
        min_growth: 0,
        probe_links: Mode::Auto,
        storage_timeout: Duration::from_secs(DEFAULT_TIMEOUT_S as u64),
        max_node_failures: 5,
        health_command: None,
        health_timeout: Duration::from_secs(300),
        uses_gpus: false,
        auto_recompute: false,
        rotate_mib: None,
        rollout_batches: 0,
        rollout_steps: 0,
    };

    /// A missing key has its default. The `config` crate has already checked the values.
    #[must_use]
    pub fn parse(config: &str) -> Self {
        let config = serde_json::from_str(config).unwrap_or(Value::Null);
        let default = Self::DEFAULT;
        let checkpoint = &config["checkpoint"];
        let elastic = &config["elastic"];
        let validation = &config["validation"];
        let time = |value: &Value, unit| Duration::try_from_secs_f64(value.as_f64()? * unit).ok();
        let number = |value: &Value, default: u32| value.as_u64().map_or(default, |it| it as u32);
        let sizes = config["job"]["script_sizes"].as_str().unwrap_or_default();
        let sizes = serde_json::from_str(sizes).unwrap_or(Value::Null);
        Self {
            is_script: config["job"]["script"].is_string(),
            checkpoint_folder: checkpoint["folder"].as_str().unwrap_or_default().into(),
            save_interval: time(&checkpoint["interval_minutes"], 60.0).or(default.save_interval),
            permanent_interval: checkpoint["permanent_interval"]
                .as_u64()
                .unwrap_or(default.permanent_interval),
            checkpoint_interval: checkpoint["interval"]
                .as_u64()
                .unwrap_or(default.checkpoint_interval),
            keep_best: checkpoint["keep_best"] == true,
            validation_freq: match validation["enable"] == true {
                true => validation["freq"].as_u64().unwrap_or(0),
                false => 0,
            },
            validation_scope: validation_scope(&config),
            recovery: checkpoint["recovery"].as_bool().unwrap_or(default.recovery),
            background_connect: elastic["background_connect"]
                .as_bool()
                .unwrap_or(default.background_connect),
            min_growth: number(&elastic["min_growth"], default.min_growth),
            probe_links: match elastic["probe_links"].as_str() {
                Some("always") => Mode::Always,
                Some("off") => Mode::Off,
                _ => default.probe_links,
            },
            storage_timeout: time(&elastic["storage_timeout_s"], 1.0)
                .unwrap_or(default.storage_timeout),
            max_node_failures: number(&elastic["max_node_failures"], default.max_node_failures),
            health_command: elastic["health_command"].as_str().map(Into::into),
            health_timeout: time(&elastic["health_timeout_s"], 1.0)
                .unwrap_or(default.health_timeout),
            uses_gpus: elastic["device"] == "cuda",
            auto_recompute: config["activation_checkpoint"]["mode"] == "auto",
            rotate_mib: config["metrics"]["rotate_mib"].as_u64().or(default.rotate_mib),
            rollout_batches: number(&sizes["rollout_batches"], default.rollout_batches),
            rollout_steps: number(&sizes["rollout_steps"], default.rollout_steps),
        }
    }
}

fn validation_scope(config: &Value) -> String {
    // A script's fingerprint begins with that of its data.
    let script = config["job"]["script_fingerprint"].as_str().unwrap_or_default();
    let data = script.split(", hyperparameters").next().unwrap_or_default();
    match config["validation"]["steps"].as_u64() {
        Some(steps) => format!("{data}{steps} × {}", config["training"]["local_batch_size"]),
        None => data.into(),
    }
}
