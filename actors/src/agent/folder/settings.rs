//! The settings of an era, as the ledger records them.

use dcp::{
    Folder,
    folder::{Genesis, Record},
};
use job::{state::hex, unstable::JobState};
use serde::{Deserialize, Serialize};

/// The note on the ledger record that creates or restarts a job.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    /// They apply to the steps after this one.
    pub(crate) step: u64,
    pub(crate) changes: Vec<String>,
    pub(crate) config: serde_json::Value,
    pub(crate) config_digest: String,
    pub(crate) dataset: Option<String>,
    /// The [`fresh_note`](super::restart::fresh_note) of a job that `--fresh` created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fresh: Option<serde_json::Value>,
}

impl Settings {
    /// Those with which a job runs.
    pub(crate) fn of(job: &JobState) -> Self {
        Self {
            config: serde_json::from_str(&job.spec.config).unwrap_or_default(),
            config_digest: hex(&job.spec.config_digest),
            dataset: job.digests.map(|digests| hex(&digests.dataset)),
            ..Self::default()
        }
    }

    pub(crate) fn latest(
        folder: &Folder,
        records: &[(u64, Record)],
        genesis: &Genesis,
    ) -> Result<Self, String> {
        for (seq, record) in records.iter().rev() {
            let has_settings = match record {
                // One without founders was inferred from a commit, and shares its number and note.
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
