//! `job.json` in a node's folder: the settings that the dashboard needs and events do not carry.

use std::{fs, io, path::Path};

use actors::agent::folder::record::JobRecord;
use job::spec::JobSpec;
use job_types::{JobId, Step};
use layouts::{Sharding, mesh::Parallel, model::PRETRAINED};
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
    /// With `parallel`, gives the mesh of a `Planned` event. `None` if there are no logs.
    pub(crate) sharding: Option<Sharding>,
    pub(crate) parallel: Parallel,
}

impl About {
    /// Records the job that the node of `folder` has entered. Fails if it cannot write there.
    pub fn write(folder: &Path, spec: &JobSpec) -> io::Result<()> {
        let config: Value = serde_json::from_str(&spec.config)?;
        let about = Self {
            sharding: Some(spec.sharding),
            parallel: spec.parallel,
            ..Self::new(spec.job, &config, spec.total_steps)
        };
        fs::write(folder.join(FILE), serde_json::to_vec(&about)?)
    }

    pub(crate) fn of_record(record: &JobRecord) -> Self {
        Self::new(record.job, &record.config, record.overview.total_steps)
    }

    fn new(job: JobId, config: &Value, total_steps: Step) -> Self {
        let text = |section: &str, key: &str| config[section][key].as_str();
        let name = text("model", "name").unwrap_or_default();
        let given = text("job", "script").or(text("model", "pretrained"));
        let model = match (given, text("model", "flavor")) {
            (Some(given), _) => given.to_owned(),
            (None, Some(PRETRAINED) | None) => name.to_owned(),
            (None, Some(flavor)) => format!("{name} {flavor}"),
        };
        Self {
            job: job.to_string(),
            description: text("job", "description").unwrap_or_default().into(),
            model,
            total_steps: total_steps.0,
            sharding: None,
            parallel: Parallel::default(),
        }
    }

    pub(crate) fn read(folder: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(folder.join(FILE)).ok()?).ok()
    }
}
