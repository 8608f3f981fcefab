//! The output of `elastic status --json`: a stable summary, followed by the internal state.

use std::{collections::BTreeMap, net::SocketAddr};

use actors::agent::{Status, folder::record::JobRecord};
use job::{
    incident::Timeline,
    overview::{Capacity, Condition, Overview, ResultDigests},
    state::{Node, Phase, Standing},
};
use job_types::{JobId, NodeId};
use serde::Serialize;

use super::{overview, status_health::HealthSummary, status_storage::StorageSummary};

#[derive(Serialize)]
pub(super) struct StatusJson<'a> {
    /// `nodes` or `record`.
    source: &'static str,
    job: JobSummary<'a>,
    step: u64,
    loss: Option<f32>,
    validation_loss: Option<f64>,
    best_validation: Option<job::validations::Score>,
    /// A part of the productive time.
    validation_seconds: f64,
    time_left_seconds: Option<f64>,
    node_hours: Option<f64>,
    capacity: Capacity,
    incidents: IncidentCounts,
    digests: Option<&'a ResultDigests>,
    /// `None` while no ranks are planned.
    mesh: Option<MeshSummary>,
    nodes: Vec<NodeSummary<'a>>,
    workers: Vec<WorkerSummary<'a>>,
    #[serde(flatten)]
    live: Option<Live<'a>>,
}

/// What only the nodes know.
#[derive(Serialize)]
struct Live<'a> {
    #[serde(flatten)]
    health: HealthSummary<'a>,
    storage: StorageSummary<'a>,
    status: serde_json::Value,
    agents: serde_json::Value,
}

#[derive(Serialize)]
struct JobSummary<'a> {
    id: String,
    state: &'static str,
    condition: Condition,
    reason: Option<&'a str>,
    since: Option<String>,
    refusal: Option<&'a str>,
    unused_gpus: Option<&'a str>,
    /// Whether `elastic stop --hold` is in force. `None` while nodes answer.
    held: Option<bool>,
    total_steps: u64,
    era: u32,
    generation: u64,
    leader: Option<&'a NodeId>,
    latest_checkpoint: Option<u64>,
    upload: Option<UploadSummary>,
    loss_explosion: Option<job_types::explosion::Rise>,
}

#[derive(Serialize)]
struct UploadSummary {
    step: u64,
    percent_left: u32,
}

#[derive(Serialize)]
struct IncidentCounts {
    failures: u64,
    changes: u64,
}

#[derive(Serialize)]
struct MeshSummary {
    world_size: u32,
    pp: u32,
    dp_replicate: u32,
    dp_shard: u32,
    cp: u32,
    tp: u32,
}

#[derive(Serialize)]
struct NodeSummary<'a> {
    id: &'a NodeId,
    state: &'static str,
    address: SocketAddr,
    /// `elastic.failure_domain`, if the leader was asked.
    zone: Option<&'a str>,
    /// The agent's process, while the node is live.
    pid: Option<u32>,
}

#[derive(Serialize)]
struct WorkerSummary<'a> {
    node: &'a NodeId,
    local_rank: u32,
    pid: u32,
    /// `None` for a worker that is starting or standing by.
    rank: Option<u32>,
    /// Its pipeline stage.
    stage: Option<u32>,
    /// Known only for workers on this machine.
    step: Option<u64>,
}

impl<'a> StatusJson<'a> {
    /// `status` is the most recent view among the `agents` of this machine.
    pub(super) fn live(overview: &'a Overview, status: &'a Status, agents: &'a [Status]) -> Self {
        let job = &status.job;
        let node = |(id, node): (&'a NodeId, &Node)| NodeSummary {
            id,
            state: node_state(node),
            address: node.address,
            zone: overview.domains.get(id).map(String::as_str),
            pid: node.is_live().then_some(node.pid),
        };
        let mut json = Self::new(job.spec.job, overview, Some(&job.incidents));
        json.source = "nodes";
        // These agree with `status`, which may be newer than the leader's answer.
        json.job.state = job_state(&job.phase);
        json.job.era = job.era.0;
        json.job.generation = job.generation().0;
        json.job.latest_checkpoint = job.checkpoints.keys().next_back().map(|step| step.0);
        json.job.leader = status.leader.as_ref();
        json.job.loss_explosion = job.loss_explosion();
        let has_ranks = job.plan.as_ref().is_some_and(|plan| !plan.members.is_empty());
        json.mesh = has_ranks.then(|| MeshSummary::new(job.mesh()));
        json.nodes = job.nodes.iter().map(node).collect();
        json.workers = workers(status, agents);
        json.live = Some(Live {
            health: HealthSummary::new(status, agents),
            storage: StorageSummary::new(status, agents),
            status: serde_json::json!(status),
            agents: serde_json::json!(agents),
        });
        json
    }

    pub(super) fn recorded(record: &'a JobRecord, is_held: bool) -> Self {
        let incidents = record.history.as_ref().map(|history| &history.incidents);
        let mut json = Self::new(record.job, &record.overview, incidents);
        json.job.held = Some(is_held);
        json
    }

    fn new(id: JobId, job: &'a Overview, incidents: Option<&Timeline>) -> Self {
        let (failures, changes) = incidents.map(Timeline::counts).unwrap_or_default();
        let has_nodes = job.capacity.present > 0;
        Self {
            source: "record",
            job: JobSummary {
                id: id.to_string(),
                state: recorded_state(job.condition),
                condition: job.condition,
                reason: job.reason.as_deref(),
                since: job.since.map(overview::time),
                refusal: job.refusal.as_deref(),
                unused_gpus: job.unused_gpus.as_deref(),
                upload: job
                    .upload
                    .map(|(step, percent_left)| UploadSummary { step: step.0, percent_left }),
                held: None,
                total_steps: job.total_steps.0,
                era: job.era.0,
                generation: job.generation.0,
                leader: None,
                latest_checkpoint: job.checkpoint.map(|step| step.0),
                loss_explosion: job.loss_explosion,
            },
            step: job.step.0,
            loss: job.loss,
            validation_loss: job.validation_loss,
            best_validation: job.validations.best(),
            validation_seconds: job.validations.micros() as f64 / 1e6,
            time_left_seconds: job.time_left.map(|micros| micros as f64 / 1e6),
            node_hours: job.node_hours(),
            capacity: job.capacity,
            incidents: IncidentCounts { failures, changes },
            digests: job.digests.as_ref(),
            mesh: if has_nodes { job.mesh.map(MeshSummary::new) } else { None },
            nodes: Vec::new(),
            workers: Vec::new(),
            live: None,
        }
    }
}

impl MeshSummary {
    fn new(mesh: layouts::mesh::Mesh) -> Self {
        Self {
            world_size: mesh.ranks(),
            pp: mesh.stages,
            dp_replicate: mesh.replicas,
            dp_shard: mesh.shards,
            cp: mesh.context,
            tp: mesh.tensor,
        }
    }
}

/// The value of `job.state` that a node would give. A job is `running` until it records an end.
fn recorded_state(condition: Condition) -> &'static str {
    match condition {
        Condition::Starting
        | Condition::Training
        | Condition::Recovering
        | Condition::WaitingForNodes
        | Condition::Silent => "running",
        Condition::Stopping => "stopping",
        Condition::Stopped | Condition::Preempted => "stopped",
        Condition::Finished => "finished",
        Condition::Failed => "failed",
    }
}

/// All ranks of the job, and the other workers of this machine.
fn workers<'a>(status: &'a Status, agents: &'a [Status]) -> Vec<WorkerSummary<'a>> {
    let members = status.job.plan.iter().flat_map(|plan| &plan.members);
    let stage = |rank| status.job.mesh().place(rank).stage;
    let planned = (0..).zip(members).map(|(rank, member)| WorkerSummary {
        node: &member.worker.node,
        local_rank: member.slot,
        pid: member.pid,
        rank: Some(rank),
        stage: Some(stage(rank)),
        step: None,
    });
    let local = agents.iter().flat_map(|agent| {
        agent.workers.iter().map(|worker| WorkerSummary {
            node: &agent.node,
            local_rank: worker.slot,
            pid: worker.pid,
            rank: worker.rank,
            stage: worker.rank.map(stage),
            step: worker.step,
        })
    });
    // An agent's own report replaces the plan's entry.
    let mut workers = BTreeMap::new();
    workers.extend(planned.chain(local).map(|worker| ((worker.node, worker.local_rank), worker)));
    workers.into_values().collect()
}

fn job_state(phase: &Phase) -> &'static str {
    match phase {
        Phase::Running => "running",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
        Phase::Finished(_) => "finished",
        Phase::Failed { .. } => "failed",
    }
}

pub(super) fn node_state(node: &Node) -> &'static str {
    match node.standing {
        Standing::Active if node.held_back => "held back",
        Standing::Active => "active",
        Standing::Leaving => "leaving",
        Standing::Gone(_) => "gone",
        Standing::Refused(_) => "refused",
    }
}
