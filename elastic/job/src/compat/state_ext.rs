//! Converts between the internal state ([`LiveState`]) and the frozen public ("released") one,
//! which is also the format of Raft snapshots. Fields that it lacks go into [`StateExt`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    incidents::Incidents,
    state::{JobState, Node},
};
use crate::{
    Incarnation, NodeId, Step,
    access::NonWriters,
    codec,
    era::Origin,
    explosion::Rise,
    failure::{FailureKind, worker_errors::WorkerErrors},
    hosts::Hosts,
    incident::{Totals, timeline::Timeline},
    mesh::Mesh,
    overview::Overview,
    plan::{Timestamp, WorkerRef},
    state::suspicion::Excused,
    storage::StorageError,
    unstable::{Arithmetic, JobState as LiveState, Node as LiveNode, PlanCause, Standby},
};

/// Extends [`JobState`]. A snapshot holds it as JSON, after the bincode of the frozen fields.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StateExt {
    pub(super) totals: Totals,
    pub(super) failure: Option<FailureKind>,
    pub(super) removals: BTreeMap<NodeId, (Incarnation, FailureKind)>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) all_left: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) saved: Option<(Step, Timestamp)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) distrusted: Option<Step>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) recovery: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) leavers: Vec<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rise: Option<Rise>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) checksums: Option<[String; 2]>,
    #[serde(skip_serializing_if = "Hosts::is_empty")]
    pub(super) hosts: Hosts,
    #[serde(skip_serializing_if = "WorkerErrors::is_empty")]
    pub(super) worker_errors: WorkerErrors,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) excused: Option<Excused>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) evicted_leavers: BTreeSet<Incarnation>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) left_out: Vec<WorkerRef>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) idle_seals: Vec<crate::state::ChainLink>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) origin: Option<Origin>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) shards: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) plan_cause: Option<PlanCause>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) layout_changes: Vec<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sealed_mesh: Option<Mesh>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) last_mesh: Option<crate::state::LastMesh>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) sealed_to_save: bool,
    #[serde(skip_serializing_if = "NonWriters::is_empty")]
    pub(super) non_writers: NonWriters,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) preempted: BTreeMap<NodeId, Incarnation>,
    #[serde(skip)]
    pub(super) overview: Option<Box<Overview>>,
    #[serde(skip)]
    pub(super) storage_error: Option<StorageError>,
    #[serde(skip)]
    pub(super) standbys: Vec<Standby>,
}

/// Implements both conversions from the fields that are equal in the live state and in the released
/// one, or in its extension. A field that is missing from these lists does not compile.
macro_rules! conversions {
    (frozen: [$($frozen:ident),+ $(,)?], ext: [$($ext:ident),+ $(,)?] $(,)?) => {
        impl From<&LiveState> for JobState {
            fn from(live: &LiveState) -> Self {
                let nodes = live.nodes.iter().map(|(name, node)| (name.clone(), node.into()));
                Self {
                    nodes: nodes.collect(),
                    incidents: Incidents::of(live),
                    $($frozen: Clone::clone(&live.$frozen),)+
                }
            }
        }

        impl StateExt {
            pub(super) fn of(live: &LiveState) -> Self {
                Self {
                    totals: live.incidents.totals.clone(),
                    removals: by_node(live, |node| node.removal),
                    preempted: by_node(live, |node| node.preempted),
                    $($ext: Clone::clone(&live.$ext),)+
                }
            }
        }

        impl From<&JobState> for LiveState {
            fn from(state: &JobState) -> Self {
                let node = |(name, node): (&NodeId, _)| (name.clone(), live_node(state, name, node));
                Self {
                    nodes: state.nodes.iter().map(node).collect(),
                    incidents: Timeline::of(&state.incidents).clone(),
                    $($frozen: Clone::clone(&state.$frozen),)+
                    $($ext: Clone::clone(&state.ext().$ext),)+
                }
            }
        }
    };
}

conversions! {
    frozen: [
        spec, era, founded, phase, incarnations, micro_batches, tokens, digests, reforming, plan,
        seal, committed, chain, sealed_members, checkpoints, furthest, failures_in_a_row,
        preemptions_in_a_row,
    ],
    ext: [
        failure, all_left, saved, recovery, leavers, rise, checksums, hosts, worker_errors, excused,
        evicted_leavers, left_out, origin, shards, plan_cause, layout_changes, sealed_mesh,
        sealed_to_save, idle_seals, non_writers, overview, storage_error, standbys, distrusted,
        last_mesh,
    ],
}

fn by_node<T>(live: &LiveState, field: fn(&LiveNode) -> Option<T>) -> BTreeMap<NodeId, T> {
    let nodes = live.nodes.iter();
    nodes.filter_map(|(name, node)| field(node).map(|value| (name.clone(), value))).collect()
}

impl From<&LiveNode> for Node {
    fn from(node: &LiveNode) -> Self {
        let LiveNode { store, incarnation, boot, address, slots, pid, held_back, .. } = *node;
        let standing = node.standing.clone();
        let differs = node.arithmetic != Arithmetic::Matches;
        Self { store, incarnation, boot, address, slots, pid, standing, differs, held_back }
    }
}

fn live_node(state: &JobState, name: &NodeId, node: &Node) -> LiveNode {
    let Node { store, incarnation, boot, address, slots, pid, differs, held_back, .. } = *node;
    LiveNode {
        store,
        incarnation,
        boot,
        address,
        slots,
        pid,
        standing: node.standing.clone(),
        arithmetic: if differs { Arithmetic::differing(&state.spec) } else { Arithmetic::Matches },
        held_back,
        removal: state.ext().removals.get(name).copied(),
        preempted: state.ext().preempted.get(name).copied(),
    }
}

impl LiveState {
    /// A copy for a released function or type.
    #[must_use]
    pub fn to_released(&self) -> JobState {
        self.into()
    }

    pub(crate) fn to_snapshot(&self) -> Vec<u8> {
        self.to_released().to_snapshot()
    }

    pub(crate) fn from_snapshot(bytes: &[u8]) -> Result<Self, String> {
        JobState::from_snapshot(bytes).map(|state| Self::from(&state))
    }
}

impl JobState {
    pub(super) fn to_snapshot(&self) -> Vec<u8> {
        let mut bytes = codec::encode(self);
        if *self.ext() != StateExt::default() {
            // PANIC: its maps have strings or numbers as keys.
            serde_json::to_writer(&mut bytes, self.ext()).expect("plain data serializes");
        }
        bytes
    }

    pub(super) fn from_snapshot(bytes: &[u8]) -> Result<Self, String> {
        let (mut state, rest) =
            job_types::unstable::decode_prefix::<Self>(bytes).map_err(|error| error.to_string())?;
        if !rest.is_empty() {
            let ext = serde_json::from_slice(rest)
                .map_err(|error| format!("cannot decode the end of the job's state: {error}"))?;
            state.incidents.set_ext(ext);
        }
        Ok(state)
    }
}
