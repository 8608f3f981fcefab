//! `job.json` in a node's folder: the settings that the page needs and events do not carry.

use std::{fs, io, path::Path};

use job::{
    mesh::Parallel,
    spec::{JobSpec, Sharding},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

const FILE: &str = "job.json";

/// Describes a job, without its secrets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct About {
    pub(crate) job: String,
    pub(crate) description: String,
    pub(crate) model: String,
    pub(crate) total_steps: u64,
    pub(crate) sharding: Sharding,
    pub(crate) parallel: Parallel,
}

impl About {
    /// Records the job that the node of `folder` has entered.
    ///
    /// # Errors
    /// If the folder cannot be written.
    pub fn write(folder: &Path, spec: &JobSpec) -> io::Result<()> {
        let config: Value = serde_json::from_str(&spec.config)?;
        let text = |section: &str, key: &str| config[section][key].as_str().unwrap_or_default();
        let about = Self {
            job: spec.job.to_string(),
            description: text("job", "description").into(),
            model: format!("{} {}", text("model", "name"), text("model", "flavor")),
            total_steps: spec.total_steps.0,
            sharding: spec.sharding,
            parallel: spec.parallel,
        };
        fs::write(folder.join(FILE), serde_json::to_vec(&about)?)
    }

    pub(crate) fn read(folder: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(folder.join(FILE)).ok()?).ok()
    }
}
