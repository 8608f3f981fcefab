//! The job's settings as the ledger records them, with which a restart compares its own (RES-2).

use dcp::{
    Folder,
    folder::{Genesis, Record},
};
use job::state::{JobState, hex};
use serde::{Deserialize, Serialize};

/// The note on the ledger record that creates or restarts a job.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    /// The settings apply to the steps after this one.
    pub(crate) step: u64,
    /// What a restart has changed, in words for the user.
    pub(crate) changes: Vec<String>,
    pub(crate) config: serde_json::Value,
    pub(crate) config_digest: String,
    /// The digest of the dataset.
    pub(crate) dataset: Option<String>,
    /// The command line's note on the `--fresh` that created the job. The agent does not parse it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fresh: Option<serde_json::Value>,
}

impl Settings {
    pub(crate) fn of(job: &JobState) -> Self {
        Self {
            config: serde_json::from_str(&job.spec.config).unwrap_or_default(),
            config_digest: hex(&job.spec.config_digest),
            dataset: job.digests.map(|digests| hex(&digests.dataset)),
            ..Self::default()
        }
    }

    /// The settings noted at the job's latest creation or restart, or else those in `genesis`.
    pub(crate) fn latest(
        folder: &Folder,
        records: &[(u64, Record)],
        genesis: &Genesis,
    ) -> Result<Self, String> {
        for (seq, record) in records.iter().rev() {
            let has_settings = match record {
                // `Reform` begins an era. If that record was deleted, the reader infers one without
                // founders from a checkpoint's commit, and the note at `seq` is the commit's.
                Record::Reform { founders, .. } => !founders.is_empty(),
                record => matches!(record, Record::Genesis(_)),
            };
            if has_settings
                && let Some(settings) = folder.note(*seq).map_err(|error| error.to_string())?
            {
                return Ok(settings);
            }
        }
        let Genesis { config, config_digest, .. } = genesis.clone();
        Ok(Self { config, config_digest, ..Self::default() })
    }
}
