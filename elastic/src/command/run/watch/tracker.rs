//! What experiment trackers get: one run for each job, from the node that holds rank 0.

use std::{collections::BTreeMap, sync::Arc};

use job::{plan::Timestamp, state::JobState};
use serde_json::{Value, json};
use settings::{Config, Key, Scope};

/// A job, as a tracker shows it.
#[derive(Debug)]
pub(super) struct Run {
    /// The job's ID, which restarts and rollbacks keep.
    pub(super) id: String,
    pub(super) name: String,
    pub(super) created: Timestamp,
    /// The keys that all nodes share, without secrets.
    pub(super) settings: BTreeMap<String, Value>,
}

#[derive(Clone, Debug)]
pub(super) enum Entry {
    Point(Arc<Run>, Point),
    /// This node logs no more, for now.
    End(End),
}

#[derive(Clone, Debug)]
pub(super) struct Point {
    pub(super) step: u64,
    /// On the job's clock.
    pub(super) at: Timestamp,
    /// The metrics, named by their TensorBoard tags.
    pub(super) values: Vec<(&'static str, f64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum End {
    /// The job continues with rank 0 on another node.
    Moved,
    Stopped,
    Finished,
    Failed,
}

impl Run {
    pub(super) fn new(name: &str, state: &JobState) -> Self {
        let mut config: Value = serde_json::from_str(&state.spec.config).unwrap_or_default();
        report::redact(&mut config);
        // A script's job has the built-in model's defaults, which would mislead. Others hide none.
        let hidden = json!(config["job"]["script"].is_string().then(Config::default));
        let settings = Key::all().filter(|key| key.scope != Scope::Node).filter_map(|key| {
            let [value, hidden] = [&config, &hidden].map(|all| &all[key.section][key.name]);
            (!value.is_null() && value != hidden).then(|| (key.full_name(), value.clone()))
        });
        let (id, name) = (state.spec.job.0.simple().to_string(), name.to_owned());
        Self { id, name, created: state.founded, settings: settings.collect() }
    }
}

/// JSON has only finite numbers, so others become strings that Python and protobuf can read.
pub(super) fn number(value: f64) -> Value {
    match value {
        f64::INFINITY => json!("Infinity"),
        f64::NEG_INFINITY => json!("-Infinity"),
        _ if value.is_nan() => json!("NaN"),
        _ => json!(value),
    }
}
