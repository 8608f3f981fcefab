//! Reads the files of the job's record, which outlasts all nodes (OBS-1, OBS-2). Blocking.
//!
//! The leader writes two files beside the ledger: [`HISTORY`] has the incidents, and [`LAST_STEP`]
//! the latest status. Each node also keeps a copy of the incidents in its own folder.

use std::{io, path::Path};

use dcp::Folder;
use job::{
    curve::Curve,
    incident::{History, LastStep},
    overview::Overview,
    plan::Timestamp,
    state::JobState,
};
use job_types::JobId;
use serde::{Deserialize, Serialize};

use super::sidecar;
use crate::observer;

/// The cause of the incident with which a job restarts after a crash.
pub(crate) const LOST_ALL_NODES: &str = "lost all nodes";

pub(crate) const HISTORY: &str = ".history";
/// A file of its own, because it changes with each step and the history has up to megabytes.
pub(crate) const LAST_STEP: &str = ".last-step";

/// What the last leader has written beside the ledger.
#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) history: Option<History>,
    pub(crate) latest: Option<(JobId, Latest)>,
}

/// The contents of [`LAST_STEP`], after the job's ID. Older releases wrote and read only the step.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Latest {
    #[serde(flatten)]
    pub(crate) last_step: Option<LastStep>,
    pub(crate) overview: Option<Overview>,
    pub(crate) curve: Curve,
}

impl Latest {
    /// The node time used so far. Zero for a new job, or if its release did not count node time.
    pub(crate) fn node_micros(&self) -> u64 {
        self.overview.as_ref().and_then(|overview| overview.node_micros).unwrap_or(0)
    }

    pub(crate) fn validations(&self) -> job::validations::Validations {
        self.overview.as_ref().map(|overview| overview.validations).unwrap_or_default()
    }
}

impl Shared {
    /// Treats an unreadable file as missing.
    pub(crate) fn read(folder: &Folder) -> Self {
        let history = sidecar::dir(folder).read(HISTORY, observer::MAX_HISTORY_BYTES).ok();
        Self::parse(history, sidecar::read(folder, LAST_STEP))
    }

    /// Fails on an unreadable file. A missing or damaged file is no error.
    pub(super) fn try_read(folder: &Folder) -> io::Result<Self> {
        let history = sidecar::read_large(folder, HISTORY, observer::MAX_HISTORY_BYTES)?;
        Ok(Self::parse(history, sidecar::read_if_present(folder, LAST_STEP)?))
    }

    fn parse(history: Option<Vec<u8>>, latest: Option<Vec<u8>>) -> Self {
        Self {
            history: history.and_then(|bytes| serde_json::from_slice(&bytes).ok()),
            latest: latest.and_then(|bytes| serde_json::from_slice(&bytes).ok()),
        }
    }
}

/// The status that earlier leaders have recorded. A failed read is an error, not an empty status,
/// because the caller's next write would overwrite the stored one.
pub(crate) fn stored_latest(folder: &Folder, job: JobId) -> io::Result<Latest> {
    let bytes = sidecar::read_if_present(folder, LAST_STEP)?.unwrap_or_default();
    Ok(match serde_json::from_slice::<(JobId, Latest)>(&bytes) {
        Ok((owner, latest)) if owner == job => latest,
        _ => Latest::default(),
    })
}

/// Makes `state`, the first state of an era, continue the newest history that can be found. `known`
/// is the job as this node last saw it, and `cause` names the incident that ended the last era.
pub(crate) fn inherit(
    state: &mut JobState,
    known: Option<&JobState>,
    (shared, node_folder): (Shared, &Path),
    cause: &str,
    at: Timestamp,
) {
    let job = state.spec.job;
    let copies = [shared.history, known.map(JobState::history)].into_iter().flatten();
    let Some(mut past) = copies.filter(|past| past.job == job).max_by_key(History::version) else {
        return;
    };
    let status = shared.latest.filter(|(owner, _)| *owner == job);
    let leaders_step = status.and_then(|(_, latest)| latest.last_step);
    let own_step =
        known.and_then(|known| known.incidents.last_step().max(observer::last_step(node_folder)));
    past.incidents.observe(leaders_step.max(own_step));
    state.continue_history(past, cause, at);
}
