//! What a job is doing and why, how far it has come, and how many nodes it needs (OBS-2).
//!
//! `elastic status`, the page, the console, the alerts and the record in the checkpoint folder all
//! take these values from an [`Overview`].

use std::collections::{BTreeMap, BTreeSet};

use job_types::{Era, Generation, NodeId, Step};
use layouts::mesh::Mesh;
use serde::{Deserialize, Serialize};
use settings::{Config, schema::DEFAULT_MAX_NODES};

use crate::{
    curve::Curve,
    failure::FailureKind,
    incident::{Doing, LastStep},
    plan::Timestamp,
    state::{JobState, Phase, Standing, preemption::StopCause},
    stored::without_layout,
    validations::{Forecast, Validations},
};

const MAX_REASON: usize = 2000;
/// How long a job wants nodes after a failure that a restart may mend, in microseconds.
const RESTART_TIMEOUT: u64 = 30 * 60 * 1_000_000;

/// A job at one moment. It is stored as JSON, where a missing field has its default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Overview {
    /// The era of the node that made this overview.
    pub era: Era,
    /// The newest generation that the node knew.
    pub generation: Generation,
    /// When the overview was made, on the job's clock.
    pub at: Timestamp,
    /// What the job is doing.
    pub condition: Condition,
    /// The reason for the condition, unless the job trains or has finished.
    pub reason: Option<String>,
    /// Why a node was last refused, unless a newer node has trained since.
    pub refusal: Option<String>,
    /// In a record of 0.6.0: why a node trained on its CPU, although it had GPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unused_gpus: Option<String>,
    /// When training paused or ended, or the job fell silent.
    pub since: Option<Timestamp>,
    /// The step after which the job continues.
    pub step: Step,
    /// The step at which the job finishes.
    pub total_steps: Step,
    /// The step of its newest checkpoint.
    pub checkpoint: Option<Step>,
    /// When that was saved, if it is known.
    pub saved_at: Option<Timestamp>,
    /// The step of the save that is being written, and the percentage that its slowest rank has yet
    /// to send. Only a node's status has it, and only the leader's covers all nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upload: Option<(Step, u32)>,
    /// The latest known loss up to `step`.
    pub loss: Option<f32>,
    /// The latest validation loss.
    pub validation_loss: Option<f64>,
    /// The time that validation has taken, and its lowest losses.
    pub validations: Validations,
    /// While it trains: the time to its last step at the current pace, in microseconds.
    pub time_left: Option<u64>,
    /// See [`JobState::loss_explosion`].
    pub loss_explosion: Option<job_types::explosion::Rise>,
    /// How many nodes the job has, needs and wants.
    pub capacity: Capacity,
    /// The node time that it has used, in node microseconds, if that is known.
    pub node_micros: Option<u64>,
    /// The number of nodes that the job wants whenever it has steps to take.
    usable: u32,
    /// It has failed, and a rollback or `--restart` is expected to start it again.
    awaits_restart: bool,
    /// It saves for `elastic stop`, or has ended by it.
    is_stop_requested: bool,
    /// The layout of the newest plan, if that has ranks.
    pub mesh: Option<Mesh>,
    /// Set once it has finished.
    pub digests: Option<ResultDigests>,
    /// `elastic.failure_domain` by node. Only the leader's status has them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub domains: BTreeMap<NodeId, String>,
}

/// Equality is total, because an overview's losses are never NaN.
impl Eq for Overview {}

/// What a job is doing. The names are values of `elastic status --json` and of alerts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// It has enough nodes, and their workers are starting.
    #[default]
    Starting,
    /// It takes steps.
    Training,
    /// It has enough nodes, and has taken no step since a failure.
    Recovering,
    /// It has fewer nodes than it needs.
    WaitingForNodes,
    /// It saves, and will then be stopped or preempted.
    Stopping,
    /// It was told to stop.
    Stopped,
    /// It stopped because all its nodes were preempted.
    Preempted,
    /// It has taken its last step.
    Finished,
    /// It ended with an error.
    Failed,
    /// It has not ended, but no node shows a sign of life. Only readers of the record set this.
    Silent,
}

/// The numbers by which a script scales a group of machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Capacity {
    /// The members that stay and may train.
    pub present: u32,
    /// The fewest with which the job trains.
    pub needed: u32,
    /// The most that it can use, or 0 if it was stopped, has finished or has failed for good.
    pub wanted: u32,
}

/// The digests of a finished job, with the names of the run summary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResultDigests {
    pub weights_sha256: Option<String>,
    pub state_sha256: Option<String>,
    pub loss_sha256: Option<String>,
    pub weights_checksum: Option<String>,
    pub state_checksum: Option<String>,
}

/// What an agent knows besides the replicated state.
#[derive(Debug)]
pub struct Observation<'a> {
    /// The job's time.
    pub now: Timestamp,
    /// The latest step of any node.
    pub last_step: Option<LastStep>,
    /// The losses.
    pub curve: &'a Curve,
    /// The validations to come.
    pub forecast: Forecast,
    /// Set while the agent has no leader: the number of nodes that it reaches, including its own.
    pub reachable: Option<u32>,
    /// What the job is waiting for.
    pub waiting: Option<String>,
}

impl Condition {
    /// Whether the job has recorded an end, so that no node is expected to run.
    #[must_use]
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Stopped | Self::Preempted | Self::Finished | Self::Failed)
    }

    /// The condition's name in text for the user.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Training => "training",
            Self::Recovering => "recovering",
            Self::WaitingForNodes => "waiting for nodes",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Preempted => "preempted",
            Self::Finished => "finished",
            Self::Failed => "failed",
            Self::Silent => "silent",
        }
    }
}

impl Overview {
    /// Computes the overview from the replicated state and from what an agent has `seen`.
    #[must_use]
    pub fn new(job: &JobState, seen: Observation<'_>) -> Self {
        let active = job.nodes.iter().filter(|(_, node)| node.standing == Standing::Active);
        let active = active.filter(|(name, _)| !job.stays_out(name)).count() as u32;
        let usable = usable_nodes(job, active);
        let capacity = Capacity {
            present: seen.reachable.unwrap_or(active),
            needed: job.spec.min_nodes,
            wanted: nodes_to_finish(job).map_or(usable, |nodes| nodes.min(usable)),
        };
        let step = current_step(job, seen.last_step.max(job.incidents.last_step()));
        let has_ranks = job.plan.as_ref().is_some_and(|plan| !plan.members.is_empty());
        let mut overview = Self {
            era: job.era,
            generation: job.generation(),
            at: seen.now,
            step,
            total_steps: job.spec.total_steps,
            checkpoint: job.checkpoints.keys().next_back().copied(),
            saved_at: job.saved_at(),
            loss_explosion: job.loss_explosion(),
            refusal: latest_refusal(job),
            capacity,
            usable,
            mesh: has_ranks.then(|| job.mesh()),
            ..Self::default()
        };
        overview.add_losses(seen.curve);
        let open = job.incidents().last().filter(|last| last.resumed.is_none());
        let condition = condition(job, capacity, seen.reachable.is_none());
        let stop = job.stop_in_force();
        let is_ending = job.phase == Phase::Stopping
            || matches!(condition, Condition::Stopped | Condition::Failed);
        overview.is_stop_requested = is_ending && stop == Some(StopCause::Request);
        overview.awaits_restart = match (&job.phase, condition) {
            (Phase::Failed { final_, .. }, Condition::Failed) => {
                !final_ && matches!(stop, None | Some(StopCause::Preemption))
            }
            (Phase::Failed { .. }, Condition::Recovering) => true,
            _ => false,
        };
        let reason = match (&job.phase, condition) {
            (_, Condition::Training | Condition::Finished) => None,
            (Phase::Failed { why, .. }, Condition::Failed | Condition::Recovering) => {
                Some(why.clone())
            }
            (_, Condition::Stopping | Condition::Stopped | Condition::Preempted) => {
                Some(stop_reason(job.stop_cause()).to_owned())
            }
            (_, Condition::Recovering) if seen.reachable.is_none() => {
                job.churn_warning(seen.now).or(open.map(|open| without_layout(&open.cause)))
            }
            // The job is resuming. The open incident's cause is the stop, which no longer applies.
            _ if job.stop_cause().is_some() => seen.waiting,
            _ => seen.waiting.or_else(|| open.map(|open| without_layout(&open.cause))),
        };
        overview.set_condition(condition, reason);
        let mark = job.incidents.until();
        overview.since = match (condition, open) {
            (Condition::Training, _) => None,
            _ if condition.has_ended() => Some(mark),
            (_, Some(open)) => Some(open.noticed),
            (_, None) => Some(seen.last_step.map_or(mark, |last| last.at.max(mark))),
        };
        if condition == Condition::Training && overview.counts_steps() {
            let steps_left = job.spec.total_steps.0.saturating_sub(step.0);
            let validating = seen.forecast.left(step, job.spec.total_steps);
            let left = |pace: u64| pace.saturating_mul(steps_left).saturating_add(validating);
            overview.time_left = seen.curve.pace(&seen.forecast).map(left);
        }
        if let Phase::Finished(report) = &job.phase {
            overview.step = report.step;
            overview.loss = (report.step.0 > 0 && report.loss.is_finite()).then_some(report.loss);
            let validation = report.validation_loss.filter(|loss| loss.is_finite());
            overview.validation_loss = validation.or(overview.validation_loss);
            overview.digests = Some(ResultDigests::new(job, &report.loss_sha256));
        }
        overview
    }

    /// The overview that an agent has attached to `job`, or else one computed from `job` alone.
    #[must_use]
    pub fn of(job: &JobState) -> Self {
        if let Some(attached) = &job.overview {
            return Self::clone(attached);
        }
        let seen = Observation {
            now: job.incidents.until(),
            last_step: None,
            curve: &Curve::default(),
            forecast: Forecast::default(),
            reachable: None,
            waiting: None,
        };
        Self::new(job, seen)
    }

    /// Orders the overviews of one job.
    #[must_use]
    pub fn version(&self) -> (Era, Generation, Timestamp) {
        (self.era, self.generation, self.at)
    }

    /// The node time that the job has used, if that is known.
    #[must_use]
    pub fn node_hours(&self) -> Option<f64> {
        self.node_micros.map(|micros| micros as f64 / 3.6e9)
    }

    /// False under `elastic torchrun`, whose steps and checkpoints are not the script's.
    #[must_use]
    pub fn counts_steps(&self) -> bool {
        self.total_steps != crate::spec::SELF_MANAGED
    }

    /// Whether the job saves for `elastic stop`, or has ended by it.
    #[must_use]
    pub fn is_stop_requested(&self) -> bool {
        self.is_stop_requested
    }

    /// Sets the condition, and what follows from it.
    pub fn set_condition(&mut self, condition: Condition, reason: Option<String>) {
        self.condition = condition;
        self.reason = reason.map(|reason| reason.chars().take(MAX_REASON).collect());
        if condition != Condition::Training {
            self.time_left = None;
        }
        if condition.has_ended() || condition == Condition::Silent {
            self.capacity.present = 0;
        }
        let wants_none = match condition {
            Condition::Stopped | Condition::Finished => true,
            Condition::Failed => !self.awaits_restart,
            Condition::Silent => self.is_stop_requested,
            _ => false,
        };
        if wants_none {
            self.capacity.wanted = 0;
        }
    }

    /// Makes a job that has ended want its nodes again.
    pub fn want_nodes(&mut self) {
        self.capacity.wanted = self.capacity.wanted.max(self.usable).max(self.capacity.needed);
    }

    /// Updates a stored overview whose reader finds that a node has since begun a later era.
    pub fn mark_restarted(&mut self) {
        if self.condition.has_ended() || self.condition == Condition::Stopping {
            self.set_condition(Condition::Starting, None);
            self.since = None;
            self.digests = None;
        }
        self.awaits_restart = false;
        self.is_stop_requested = false;
        self.want_nodes();
    }

    /// Updates a stored overview: the job has failed for good if no restart has followed in time.
    pub fn expire_restart(&mut self, now: Timestamp) {
        if self.awaits_restart && now.0.saturating_sub(self.at.0) > RESTART_TIMEOUT {
            self.awaits_restart = false;
            if self.condition != Condition::Finished {
                let reason = self.reason.take();
                self.set_condition(Condition::Failed, reason);
            }
        }
    }

    /// Updates a stored overview whose reader has found no sign of life.
    pub fn mark_silent(&mut self) {
        // Between a divergence and its rollback, no node writes a heartbeat.
        if !self.condition.has_ended() && !self.awaits_restart {
            let reason = format!("its last record says: {}", self.condition.label());
            self.set_condition(Condition::Silent, Some(reason));
            self.since = (self.at.0 > 0).then_some(self.at);
        }
    }

    /// Fills in the losses that are missing.
    pub fn add_losses(&mut self, curve: &Curve) {
        let point = curve.points().iter().rfind(|point| point.step <= self.step);
        self.loss = self.loss.or(point.and_then(|point| point.loss));
        let validation = curve.validations().iter().rfind(|(step, _)| *step <= self.step);
        self.validation_loss = self.validation_loss.or(validation.and_then(|(_, loss)| *loss));
    }
}

impl ResultDigests {
    fn new(job: &JobState, loss_sha256: &str) -> Self {
        let digests = job.final_digests();
        let (weights_sha256, state_sha256) = digests.sha256.map(<(_, _)>::from).unzip();
        let (weights_checksum, state_checksum) = digests.checksums.map(<(_, _)>::from).unzip();
        let loss_sha256 = Some(loss_sha256.to_owned());
        Self { weights_sha256, state_sha256, loss_sha256, weights_checksum, state_checksum }
    }
}

impl JobState {
    /// Sets the overview in the copy of the state that an agent reports. It is not replicated.
    pub fn attach_overview(&mut self, overview: Overview) {
        self.overview = Some(Box::new(overview));
    }
}

fn condition(job: &JobState, capacity: Capacity, has_leader: bool) -> Condition {
    let is_short = capacity.present < capacity.needed;
    match (&job.phase, job.incidents.doing) {
        (Phase::Finished(_), _) => Condition::Finished,
        (Phase::Failed { .. }, _) if rolls_back(job) => Condition::Recovering,
        (Phase::Failed { final_: true, .. }, _) => Condition::Failed,
        _ if !has_leader && is_short => Condition::WaitingForNodes,
        _ if !has_leader && job.can_start() => Condition::Starting,
        _ if !has_leader => Condition::Recovering,
        (Phase::Failed { .. }, _) => Condition::Failed,
        (Phase::Stopped, _) if job.stop_cause() == Some(StopCause::Preemption) => {
            Condition::Preempted
        }
        (Phase::Stopped, _) => Condition::Stopped,
        (Phase::Stopping, _) => Condition::Stopping,
        (Phase::Running, Doing::Training) => Condition::Training,
        _ if is_short => Condition::WaitingForNodes,
        (Phase::Running, Doing::Startup) => Condition::Starting,
        _ if job.is_recovering() => Condition::Recovering,
        (Phase::Running, Doing::Waiting) => Condition::Starting,
        // A join or a departure finishes the step in progress, and the next one follows.
        (Phase::Running, _) => Condition::Training,
    }
}

/// A quarantined node is left out: it has trained, and is listed as excluded.
fn latest_refusal(job: &JobState) -> Option<String> {
    let newest_member = job.latest_workers().map(|worker| worker.incarnation).max();
    let refused = job.nodes.iter().filter_map(|(name, node)| match &node.standing {
        Standing::Refused(why) if !node.was_removed_for(FailureKind::Quarantined) => {
            Some((node.incarnation, name, why))
        }
        _ => None,
    });
    let (_, name, why) = refused.max().filter(|(last, ..)| Some(*last) > newest_member)?;
    Some(format!("{name} was refused, because {why}").chars().take(MAX_REASON).collect())
}

fn stop_reason(cause: Option<StopCause>) -> &'static str {
    match cause {
        Some(StopCause::Departure) => "all nodes were drained, got a signal or had a fault",
        cause => cause.unwrap_or(StopCause::Request).reason(),
    }
}

/// The job's step. `committed` lags: it moves with plans and checkpoints, from zero in each era.
fn current_step(job: &JobState, last: Option<LastStep>) -> Step {
    let open = job.incidents().last().filter(|last| last.resumed.is_none());
    let restored = job.seal.as_ref().map(|seal| seal.at).or(open.and_then(|open| open.sealed));
    // A step from before the latest seal may have been rolled back.
    let is_held = |last: &LastStep| !job.sealed_members.is_empty() && Some(last.at) > restored;
    let trained = last.filter(is_held).map_or(Step(0), |last| last.step);
    trained.max(job.committed).max(job.saved_step())
}

/// Whether the job has diverged, and its nodes return to a checkpoint by themselves.
fn rolls_back(job: &JobState) -> bool {
    job.failure().and_then(FailureKind::divergence).is_some()
        && Config::of_job(&job.spec.config).may_roll_back()
}

/// The nodes that `max_nodes` and the global batch leave work for, and at least those that train.
fn usable_nodes(job: &JobState, active: u32) -> u32 {
    let spec = &job.spec;
    let slots = typical_slots(job);
    let limit = if spec.max_nodes == DEFAULT_MAX_NODES {
        // The user has set no limit, so the job wants as many nodes as it has ever had.
        let sizes = job.incidents().iter().map(|past| BTreeSet::from_iter(&past.mesh_before).len());
        (sizes.max().unwrap_or(0) as u32).max(active)
    } else {
        spec.max_nodes
    };
    let workers = limit.max(1).saturating_mul(slots);
    // There is no global batch to limit the mesh until the first plan has fixed one.
    let mesh =
        job.micro_batches.and_then(|batch| spec.parallel.fit(spec.sharding, workers, Some(batch)));
    let usable = mesh.map_or(active.min(limit), |mesh| mesh.ranks().div_ceil(slots));
    let members = job.plan.iter().flat_map(|plan| &plan.members);
    let training = BTreeSet::from_iter(members.map(|member| &member.worker.node));
    usable.max(training.len() as u32).max(spec.min_nodes)
}

/// Once the last step is saved, more nodes do not speed up the final digests. The state fits on
/// `min_nodes`, and with one more node a loss costs neither a wait nor the unfinished hash.
fn nodes_to_finish(job: &JobState) -> Option<u32> {
    let spec = &job.spec;
    let ranks_per_pipeline = spec.parallel.stages().saturating_mul(spec.parallel.team());
    let fewest = ranks_per_pipeline.div_ceil(typical_slots(job)).max(spec.min_nodes);
    job.checkpoints.contains_key(&spec.total_steps).then_some(fewest.saturating_add(1))
}

/// The workers that one more node is expected to bring: the median of the live nodes.
fn typical_slots(job: &JobState) -> u32 {
    let mut slots: Vec<u32> = job.live_nodes().map(|(_, node)| node.slots).collect();
    slots.sort_unstable();
    let newest = || job.nodes.values().max_by_key(|node| node.incarnation).map(|node| node.slots);
    slots.get(slots.len() / 2).copied().or_else(newest).unwrap_or(1).max(1)
}
