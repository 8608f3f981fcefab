//! A job's incidents and accounting, as a snapshot, the history and an agent's status hold them.

use std::sync::Arc;

use job_types::{Era, Generation, Incarnation, JobId, NodeId, Step, explosion::Rise};
use serde::{Deserialize, Serialize};

use super::copy_fields;
use crate::{
    failure::worker_errors::WorkerErrors,
    hosts::Hosts,
    incident::{
        Accounting, Doing, History, Incident, LastStep, churn::Churn, history::PastEra,
        pause::Pause, timeline::Timeline,
    },
    overview::Overview,
    plan::Timestamp,
    state::{Standby, preemption::StopCause},
    storage::StorageError,
};

/// The fields of a [`Timeline`] that a snapshot holds as bincode.
#[derive(Default, Serialize, Deserialize)]
pub struct Incidents {
    list: Vec<Arc<Incident>>,
    forgotten: u64,
    accounting: Accounting,
    doing: Doing,
    mark: Option<Timestamp>,
    mesh: Vec<NodeId>,
}

/// Its other fields, which are always JSON.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Totals {
    forgotten_failures: u64,
    first_step: Step,
    eras: Vec<PastEra>,
    last_step: Option<LastStep>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pauses: Arc<Vec<Pause>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    before_incident: Option<Accounting>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stop: Option<StopCause>,
    #[serde(skip_serializing_if = "Option::is_none")]
    restarted_by: Option<(Era, Incarnation)>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    awaits_replacements: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    may_have_trained: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    steps_redone_is_lower_bound: bool,
    #[serde(skip_serializing_if = "Churn::is_empty")]
    churn: Churn,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    revisions: Vec<(Timestamp, String)>,
}

/// A field of [`Timeline`] that is missing from these lists does not compile.
macro_rules! timeline_parts {
    (incidents: $incidents:tt, totals: [$($total:ident),+ $(,)?] $(,)?) => {
        pub(super) fn split(timeline: &Timeline) -> (Incidents, Totals) {
            let totals = copy_fields!(timeline => Totals, [$($total),+]);
            (copy_fields!(timeline => Incidents, $incidents), totals)
        }

        pub(super) fn join(incidents: &Incidents, totals: &Totals) -> Timeline {
            copy_fields!(incidents => Timeline, $incidents $($total: Clone::clone(&totals.$total)),+)
        }
    };
}

timeline_parts! {
    incidents: [list, forgotten, accounting, doing, mark, mesh],
    totals: [
        forgotten_failures, first_step, eras, last_step, pauses, before_incident, stop, restarted_by,
        awaits_replacements, may_have_trained, steps_redone_is_lower_bound, churn, revisions,
    ],
}

/// The JSON under the key `incidents`: the timeline, and the other state that reports need.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct IncidentsJson {
    #[serde(flatten)]
    pub(super) incidents: Incidents,
    #[serde(default)]
    pub(super) totals: Totals,
    pub(super) saved: Option<(Step, Timestamp)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) recovery: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) storage_error: Option<StorageError>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rise: Option<Rise>,
    #[serde(default, skip_serializing_if = "Hosts::is_empty")]
    pub(super) hosts: Hosts,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) standbys: Vec<Standby>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) overview: Option<Box<Overview>>,
}

/// The JSON of a [`History`].
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredHistory {
    job: JobId,
    founded: Timestamp,
    incidents: IncidentsJson,
    era: Era,
    generation: Generation,
    committed: Step,
    failure: Option<String>,
    #[serde(default, skip_serializing_if = "WorkerErrors::is_empty")]
    worker_errors: WorkerErrors,
}

impl From<History> for StoredHistory {
    fn from(history: History) -> Self {
        let (incidents, totals) = split(&history.incidents);
        let incidents = copy_fields!(history => IncidentsJson, [saved, recovery, hosts, overview]
            incidents, totals, ..IncidentsJson::default());
        copy_fields!(history => Self,
            [job, founded, era, generation, committed, failure, worker_errors] incidents)
    }
}

impl From<StoredHistory> for History {
    fn from(stored: StoredHistory) -> Self {
        let IncidentsJson { incidents, totals, saved, recovery, hosts, overview, .. } =
            stored.incidents;
        copy_fields!(stored => Self,
            [job, founded, era, generation, committed, failure, worker_errors]
            incidents: join(&incidents, &totals), saved, recovery, hosts, overview)
    }
}
