//! The part of the replicated state that can grow.

use std::collections::BTreeMap;

use job_types::finish::FinalDigests;
use serde::{Deserialize, Serialize};

use crate::{
    Incarnation, NodeId, Step,
    access::NonWriters,
    codec,
    explosion::Rise,
    failure::{FailureKind, worker_errors::WorkerErrors},
    mesh::{Mesh, Parallel},
    plan::Timestamp,
    state::{JobState, Phase},
    storage::StorageError,
    unstable::{Standby, hosts::Hosts},
};

/// Extends [`JobState`]. A snapshot holds it as JSON, after the bincode of the frozen fields.
/// It starts empty in each era: [`crate::reforming::inherit_history`] copies what must last.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StateExt {
    /// What the incidents and wall time need to span eras.
    pub(crate) totals: crate::incident::Totals,
    /// The kind of the latest `Command::Fail`.
    pub(crate) failure: Option<FailureKind>,
    /// The latest eviction or refusal under each name in `JobState::nodes`.
    pub(crate) removals: BTreeMap<NodeId, (Incarnation, FailureKind)>,
    /// The latest stop began because all nodes were leaving.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) all_left: bool,
    /// The latest commit of a checkpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) saved: Option<(Step, Timestamp)>,
    /// The staging names of recovery checkpoints, newest first. All others are regular.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub(crate) recovery: Vec<String>,
    /// See [`JobState::leavers`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) leavers: Vec<u32>,
    /// See [`JobState::loss_explosion`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rise: Option<Rise>,
    /// The final checksums, if the report of the finished job holds SHA-256 digests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) checksums: Option<[String; 2]>,
    /// Failures and exclusions by node.
    #[serde(skip_serializing_if = "Hosts::is_empty")]
    pub(crate) hosts: Hosts,
    #[serde(skip_serializing_if = "WorkerErrors::is_empty")]
    pub(crate) worker_errors: WorkerErrors,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) excused: Option<crate::suspicion::Excused>,
    /// Nodes that were leaving when they were evicted on a suspicion.
    #[serde(skip_serializing_if = "std::collections::BTreeSet::is_empty")]
    pub(crate) evicted_leavers: std::collections::BTreeSet<Incarnation>,
    /// See [`JobState::holders`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) left_out: Vec<crate::plan::WorkerRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<crate::era::Origin>,
    /// See [`JobState::chosen_shards`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shards: Option<u32>,
    /// See [`JobState::plan_cause`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) plan_cause: Option<crate::plan_cause::PlanCause>,
    /// The times of the latest plans that only changed the layout, newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) layout_changes: Vec<Timestamp>,
    /// The layout of the newest sealed generation, if it was chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sealed_mesh: Option<Mesh>,
    /// The newest sealed generation only saves, and so makes no step.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) sealed_to_save: bool,
    #[serde(skip_serializing_if = "NonWriters::is_empty")]
    pub(crate) non_writers: NonWriters,
    /// See [`JobState::is_preempted`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) preempted: BTreeMap<NodeId, Incarnation>,
    /// See [`JobState::attach_overview`].
    #[serde(skip)]
    pub(crate) overview: Option<Box<crate::overview::Overview>>,
    /// See [`JobState::report_storage_error`].
    #[serde(skip)]
    pub(crate) storage_error: Option<StorageError>,
    /// See [`JobState::report_standbys`].
    #[serde(skip)]
    pub(crate) standbys: Vec<Standby>,
}

impl JobState {
    /// The rest of the replicated state.
    #[must_use]
    pub fn ext(&self) -> &StateExt {
        &self.incidents.ext
    }

    /// Whether the latest stop began because all nodes were leaving, and not by `elastic stop`.
    #[must_use]
    pub fn stopped_by_departures(&self) -> bool {
        self.ext().all_left
    }

    /// The ranks of the newest plan whose nodes were leaving, or could not write, when it was
    /// committed, in order. Its generation copies their shards to ranks that stay (STOP-1).
    #[must_use]
    pub fn leavers(&self) -> &[u32] {
        &self.ext().leavers
    }

    /// The shard degree that `sharding = "auto"` has chosen for the newest plan.
    #[doc(hidden)]
    #[must_use]
    pub fn chosen_shards(&self) -> Option<u32> {
        self.ext().shards
    }

    /// What is asked of the newest plan's mesh.
    #[doc(hidden)]
    #[must_use]
    pub fn parallel(&self) -> Parallel {
        let asked = self.spec.parallel;
        Parallel { shards: self.chosen_shards().unwrap_or(asked.shards), ..asked }
    }

    /// The layout that holds the state, as far as it is known.
    pub(crate) fn sealed_mesh(&self) -> Option<Mesh> {
        self.ext().sealed_mesh.or_else(|| self.is_sealed().then(|| self.mesh()))
    }

    pub(crate) fn ext_mut(&mut self) -> &mut StateExt {
        &mut self.incidents.ext
    }

    pub(crate) fn to_snapshot(&self) -> Vec<u8> {
        let mut bytes = codec::encode(self);
        if *self.ext() != StateExt::default() {
            // PANIC: its maps have strings or numbers as keys.
            serde_json::to_writer(&mut bytes, self.ext()).expect("plain data serializes");
        }
        bytes
    }

    /// The digests of a finished job.
    #[doc(hidden)]
    #[must_use]
    pub fn final_digests(&self) -> FinalDigests {
        let Phase::Finished(report) = &self.phase else { return FinalDigests::default() };
        FinalDigests::new(report, self.ext().checksums.clone())
    }

    pub(crate) fn from_snapshot(bytes: &[u8]) -> Result<Self, String> {
        let (mut state, rest) =
            job_types::unstable::decode_prefix::<Self>(bytes).map_err(|error| error.to_string())?;
        if !rest.is_empty() {
            *state.ext_mut() = serde_json::from_slice(rest)
                .map_err(|error| format!("cannot decode the end of the job's state: {error}"))?;
        }
        Ok(state)
    }
}
