//! The job's state as a Raft snapshot, and as JSON in an agent's status.
//!
//! A snapshot is the bincode of a [`Head`], whose fields are fixed, and then the JSON of a [`Tail`],
//! which takes new fields.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use job_types::{Era, Incarnation, NodeId, Step, StoreId, codec, explosion::Rise};
use layouts::mesh::Mesh;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    copy_fields,
    history::{self, Incidents, IncidentsJson, Totals},
    plan::StoredPlan,
    sentences::{failure_kind, removal_kind},
};
use crate::{
    access::NonWriters,
    admission::TokenRecord,
    era::Origin,
    failure::{FailureKind, worker_errors::WorkerErrors},
    hosts::Hosts,
    incident::timeline::Timeline,
    plan::{Plan, Seal, Timestamp, WorkerRef},
    reforming::Reforming,
    report::Digests,
    spec::JobSpec,
    state::{
        Arithmetic, ChainLink, CheckpointRecord, JobState, LastMesh, Node, Phase, PlanCause,
        Standing, suspicion::Excused,
    },
};

/// The part of a snapshot that is bincode.
pub type SnapshotHead = Head<Incidents>;

#[derive(Serialize, Deserialize)]
#[serde(rename = "JobState")]
pub struct Head<I> {
    spec: JobSpec,
    era: Era,
    founded: Timestamp,
    phase: Phase,
    nodes: BTreeMap<NodeId, StoredNode>,
    incarnations: u64,
    micro_batches: Option<u32>,
    tokens: BTreeMap<String, TokenRecord>,
    digests: Option<Digests>,
    reforming: Reforming,
    plan: Option<StoredPlan>,
    seal: Option<Seal>,
    committed: Step,
    chain: Vec<ChainLink>,
    sealed_members: Vec<WorkerRef>,
    checkpoints: BTreeMap<Step, CheckpointRecord>,
    furthest: Step,
    failures_in_a_row: u32,
    preemptions_in_a_row: u32,
    incidents: I,
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "Node")]
struct StoredNode {
    store: StoreId,
    incarnation: Incarnation,
    boot: u64,
    address: SocketAddr,
    slots: u32,
    pid: u32,
    standing: Standing,
    differs: bool,
    held_back: bool,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Tail {
    totals: Totals,
    failure: Option<FailureKind>,
    removals: BTreeMap<NodeId, (Incarnation, FailureKind)>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    all_left: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    saved: Option<(Step, Timestamp)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    distrusted: Option<Step>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    recovery: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    leavers: Vec<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rise: Option<Rise>,
    #[serde(skip_serializing_if = "Option::is_none")]
    checksums: Option<[String; 2]>,
    #[serde(skip_serializing_if = "Hosts::is_empty")]
    hosts: Hosts,
    #[serde(skip_serializing_if = "WorkerErrors::is_empty")]
    worker_errors: WorkerErrors,
    #[serde(skip_serializing_if = "Option::is_none")]
    excused: Option<Excused>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    evicted_leavers: BTreeSet<Incarnation>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    left_out: Vec<WorkerRef>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    idle_seals: Vec<ChainLink>,
    #[serde(skip_serializing_if = "Option::is_none")]
    origin: Option<Origin>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shards: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    plan_cause: Option<PlanCause>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    layout_changes: Vec<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sealed_mesh: Option<Mesh>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_mesh: Option<LastMesh>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    sealed_to_save: bool,
    #[serde(skip_serializing_if = "NonWriters::is_empty")]
    non_writers: NonWriters,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    preempted: BTreeMap<NodeId, Incarnation>,
}

/// A field of [`JobState`] that is missing from these lists does not compile.
macro_rules! state_parts {
    (head: $head:tt, tail: [$($tail:ident),+ $(,)?] $(,)?) => {
        fn head<I>(state: &JobState, incidents: I) -> Head<I> {
            let nodes = state.nodes.iter().map(|(name, node)| (name.clone(), node.into()));
            let plan = state.plan.as_ref().map(StoredPlan::from);
            copy_fields!(state => Head, $head nodes: nodes.collect(), plan, incidents)
        }

        fn tail(state: &JobState, totals: Totals) -> Tail {
            copy_fields!(state => Tail, [$($tail),+]
                totals,
                removals: by_node(state, |node| node.removal),
                preempted: by_node(state, |node| node.preempted),
                shards: state.chosen_shards(),
                plan_cause: state.plan_cause(state.generation()),
            )
        }

        fn join<I>(head: &Head<I>, tail: &Tail, incidents: Timeline) -> JobState {
            let node = |name: &NodeId, node: &StoredNode| node.read(name, &head.spec, tail);
            let plan = |plan: &StoredPlan| Plan {
                shards: tail.shards,
                cause: tail.plan_cause,
                ..plan.into()
            };
            let mut state = copy_fields!(head => JobState, $head
                $($tail: Clone::clone(&tail.$tail),)+
                nodes: head.nodes.iter().map(|(name, it)| (name.clone(), node(name, it))).collect(),
                plan: head.plan.as_ref().map(plan),
                incidents,
                overview: None,
                storage_error: None,
                standbys: Vec::new(),
            );
            if let Phase::Failed { why, .. } = &state.phase {
                state.failure.get_or_insert_with(|| failure_kind(why));
            }
            state
        }
    };
}

state_parts! {
    head: [
        spec, era, founded, phase, incarnations, micro_batches, tokens, digests, reforming, seal,
        committed, chain, sealed_members, checkpoints, furthest, failures_in_a_row,
        preemptions_in_a_row,
    ],
    tail: [
        failure, all_left, saved, recovery, leavers, rise, checksums, hosts, worker_errors, excused,
        evicted_leavers, left_out, origin, layout_changes, sealed_mesh, sealed_to_save, idle_seals,
        non_writers, distrusted, last_mesh,
    ],
}

fn by_node<T>(state: &JobState, field: fn(&Node) -> Option<T>) -> BTreeMap<NodeId, T> {
    let nodes = state.nodes.iter();
    nodes.filter_map(|(name, node)| field(node).map(|value| (name.clone(), value))).collect()
}

impl From<&Node> for StoredNode {
    fn from(node: &Node) -> Self {
        copy_fields!(node => Self,
            [store, incarnation, boot, address, slots, pid, standing, held_back]
            differs: node.arithmetic != Arithmetic::Matches)
    }
}

impl StoredNode {
    fn read(&self, name: &NodeId, spec: &JobSpec, tail: &Tail) -> Node {
        let mut removal = tail.removals.get(name).copied();
        if let Some((cause, _)) = self.standing.fenced()
            && removal.is_none_or(|(removed, _)| removed != self.incarnation)
        {
            removal = Some((self.incarnation, removal_kind(cause)));
        }
        copy_fields!(self => Node,
            [store, incarnation, boot, address, slots, pid, standing, held_back]
            arithmetic: if self.differs { Arithmetic::differing(spec) } else { Arithmetic::Matches },
            removal,
            preempted: tail.preempted.get(name).copied(),
        )
    }
}

impl JobState {
    pub(crate) fn to_snapshot(&self) -> Vec<u8> {
        let (incidents, totals) = history::split(&self.incidents);
        let mut bytes = codec::encode(&head(self, incidents));
        let tail = tail(self, totals);
        if tail != Tail::default() {
            // PANIC: its maps have strings or numbers as keys.
            serde_json::to_writer(&mut bytes, &tail).expect("plain data serializes");
        }
        bytes
    }

    pub(crate) fn from_snapshot(bytes: &[u8]) -> Result<Self, String> {
        let (head, rest) =
            codec::decode_prefix::<SnapshotHead>(bytes).map_err(|error| error.to_string())?;
        let tail = match rest {
            [] => Tail::default(),
            json => serde_json::from_slice(json)
                .map_err(|error| format!("cannot decode the end of the job's state: {error}"))?,
        };
        Ok(join(&head, &tail, history::join(&head.incidents, &tail.totals)))
    }
}

/// The JSON of an agent's status. Of the tail, it has only what reports need.
impl Serialize for JobState {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let (incidents, totals) = history::split(&self.incidents);
        let json = copy_fields!(self => IncidentsJson,
            [saved, recovery, storage_error, rise, hosts, standbys, overview] incidents, totals);
        head(self, json).serialize(to)
    }
}

impl<'de> Deserialize<'de> for JobState {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let head = Head::<IncidentsJson>::deserialize(from)?;
        let json = &head.incidents;
        let state = join(&head, &Tail::default(), history::join(&json.incidents, &json.totals));
        Ok(copy_fields!(json => Self,
            [saved, recovery, storage_error, rise, hosts, standbys, overview] ..state))
    }
}
