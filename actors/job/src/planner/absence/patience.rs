//! How long a mesh waits for a member that may return (GRAY-3).
//!
//! It waits for a share of what going on without the member would cost: the step in progress, the
//! mesh changes to leave it out and to take it back, and the slower steps in between.

use std::{collections::BTreeSet, time::Duration};

use job_types::{NodeId, Step};

use crate::{
    deadlines::PlannerDeadline,
    plan::{Member, Plan},
    planner::{
        Limits, exclusion, growth, layout,
        progress::is_training,
        ranks::{node_names, workers_of_plan},
        view::{View, Waited},
        worker_errors,
    },
    report::WorkerState,
    spec::SELF_MANAGED,
    state::JobState,
};

/// The share of the cost for a silent node. On spot machines, it is usually dead.
const NODE_SHARE: f64 = 0.25;
/// The share for a silent worker whose agent answers, and would have reported its death.
const WORKER_SHARE: f64 = 0.5;
/// Steps on the smaller mesh: a join is planned after the first, and waits for the second.
const STEPS_WITHOUT: f64 = 2.0;

impl Waited {
    pub(crate) fn after(self, state: &JobState, view: &View, elapsed: Duration) -> Self {
        let mut step = Step(0);
        let mut is_whole = true;
        for worker in workers_of_plan(state) {
            let report = view.worker(state, worker);
            if let Some(progress) = report.and_then(|report| report.progress) {
                step = step.max(progress.step);
            }
            is_whole &= report.is_some_and(|report| report.state == WorkerState::Ready);
        }
        let since = (state.generation(), step);
        let time = if since != self.since {
            Duration::ZERO
        } else if is_whole {
            self.time
        } else {
            self.time + elapsed
        };
        Self { since, time }
    }
}

/// The lost members of a mesh, all of which may return.
pub(super) struct Missing<'a> {
    pub(super) silent: Vec<&'a Member>,
    /// Dead workers on nodes that replace them.
    pub(super) crashed: Vec<&'a Member>,
}

/// If the mesh keeps waiting for the `missing` members, returns the reason for the user. `enough`
/// is whether the job can train without them.
pub(super) fn waits(
    state: &JobState,
    view: &View,
    limits: &Limits,
    plan: &Plan,
    missing: &Missing,
    enough: bool,
) -> Option<String> {
    let step = latest_step_time(state, view, plan);
    let is_step_lost = !missing.crashed.is_empty() || view.accused_since.is_some();
    let mut cost = cost_of_shrinking(state, view, plan, step.unwrap_or_default(), enough);
    if !is_step_lost {
        cost += step.unwrap_or_default().max(time_in_first_step(state, view));
        cost += mesh_change_time(state, view, plan);
    }
    if cost < PlannerDeadline::ShortWait.of(limits) {
        cost = Duration::ZERO;
    }
    let waited = view.absences.waited.time;

    let mut restarting = missing.crashed.clone();
    restarting.retain(|member| !is_replaced(view, member));
    let restart_limit = cost.min(limits.step);
    if !restarting.is_empty() && waited.max(view.absences.start_time) >= restart_limit {
        return None;
    }
    if missing.silent.is_empty() {
        let whom = || format!("workers to restart on {}", node_names(restarting.clone()));
        return (!restarting.is_empty()).then(|| postponed_for(restart_limit, &whom()));
    }

    // In these cases `cost` is too low, so a grace period applies. For example, any new mesh
    // restarts the script of `elastic torchrun` (`SELF_MANAGED`).
    let costs_more = step.is_none()
        || !enough
        || state.spec.total_steps == SELF_MANAGED
        || most_nodes_lag(view, limits, plan);
    let grace = if costs_more && missing.crashed.is_empty() {
        PlannerDeadline::Grace.of(limits)
    } else {
        Duration::ZERO
    };
    let mut shortest = Duration::MAX;
    for member in &missing.silent {
        let (share, cap) = match view.worker(state, &member.worker) {
            None => (NODE_SHARE, PlannerDeadline::ShortWait.of(limits)),
            // A worker that is reported as hung has already had the step timeout.
            Some(_) if view.has_crashed(&member.worker) => (0.0, Duration::ZERO),
            Some(_) => (WORKER_SHARE, limits.step),
        };
        let allowed = cost.mul_f64(share); // For all waits in this step. `cap` is for this absence.
        // A joiner holds no state, so its absence is not timed.
        let absence = view.absences.durations.get(&member.worker).copied().unwrap_or(waited);
        if absence >= grace && (waited >= allowed || absence >= cap) {
            return None;
        }
        shortest = shortest.min(allowed.min(cap).max(grace));
    }
    let nodes = node_names(missing.silent.clone());
    Some(postponed_for(shortest, &format!("unresponsive workers on {nodes}")))
}

/// Whether the processes of these lost members have died, and their agents start others. A crash
/// before the generation's first step may repeat, so the job then goes on without them.
pub(super) fn are_restarted(state: &JobState, view: &View, lost: &[&Member]) -> bool {
    let is_restarted = |member: &&Member| {
        state.is_current(&member.worker)
            && !view.is_unresponsive(&member.worker)
            && !state.exclusions().contains_key(&member.worker.node)
            && !view.heard.get(&member.worker.node).is_some_and(worker_errors::has_error)
    };
    lost.is_empty() || (lost.iter().all(is_restarted) && is_training(state, view))
}

fn is_replaced(view: &View, member: &Member) -> bool {
    let mut workers =
        view.heard.get(&member.worker.node).into_iter().flat_map(|node| node.workers());
    workers.any(|report| report.slot == member.slot && report.state == WorkerState::Ready)
}

/// Whether most nodes are late together, which points at an overload or at the network (GRAY-2).
fn most_nodes_lag(view: &View, limits: &Limits, plan: &Plan) -> bool {
    let nodes: BTreeSet<&NodeId> = plan.members.iter().map(|member| &member.worker.node).collect();
    let limit = PlannerDeadline::NodeLags.of(limits);
    let lags = |name: &NodeId| {
        let silence = view.heard.get(name).map(|heard| view.now.saturating_sub(heard.at));
        (*name != view.me && silence.is_none_or(|silence| silence > limit))
            || view.heartbeat(name).is_some_and(|beat| !beat.unresponsive.is_empty())
    };
    let lagging = nodes.iter().filter(|name| lags(name)).count();
    lagging >= 2 && lagging * 2 > nodes.len()
}

/// The duration of the latest step, or else the cost model's estimate. All of it counts, wherever
/// in the step the member was lost, so that a pause has the same outcome at any moment.
fn latest_step_time(state: &JobState, view: &View, plan: &Plan) -> Option<Duration> {
    let reports = plan.members.iter().filter_map(|member| view.worker(state, &member.worker));
    let latest = reports
        .filter_map(|report| report.progress)
        .max_by_key(|progress| (progress.generation, progress.micros));
    if let Some(progress) = latest {
        return Some(Duration::from_micros(progress.micros));
    }
    let (costs, given) = view.pricing.known().filter(|(_, given)| given.speeds.turn > 0.0)?;
    Duration::try_from_secs_f64(costs.price(state.mesh()).seconds(given.speeds)).ok()
}

/// How long a new mesh has worked since its seal, or zero once it has made a step.
fn time_in_first_step(state: &JobState, view: &View) -> Duration {
    match &state.seal {
        Some(seal) if !is_training(state, view) => {
            let since_seal = Duration::from_micros(view.clock.0.saturating_sub(seal.at.0));
            since_seal.saturating_sub(view.absences.waited.time)
        }
        _ => Duration::ZERO,
    }
}

/// The median pause of the recent mesh changes or, before the first, this mesh's startup time.
fn mesh_change_time(state: &JobState, view: &View, plan: &Plan) -> Duration {
    let start = || {
        let reports = plan.members.iter().filter_map(|member| view.worker(state, &member.worker));
        let timings = reports.filter_map(|report| report.resumed);
        timings.map(|timing| timing.rebuild_micros.saturating_add(timing.restore_micros)).max()
    };
    let recent = growth::median_pause(state.incidents().iter().map(AsRef::as_ref));
    Duration::from_micros(recent.or_else(start).unwrap_or(0))
}

/// The cost of training on a smaller mesh until the members are back. There is none if standbys
/// take their places, or if the job cannot train without them.
fn cost_of_shrinking(
    state: &JobState,
    view: &View,
    plan: &Plan,
    step: Duration,
    enough: bool,
) -> Duration {
    let ranks = exclusion::wanted(state, view).len();
    if !enough || ranks >= plan.members.len() {
        return Duration::ZERO;
    }
    let slowdown = layout::of(state, view, ranks).map_or(0.0, |smaller| {
        let whole = growth::step_time(state, view, state.mesh());
        growth::step_time(state, view, smaller) / whole - 1.0
    });
    let slower_steps = Duration::try_from_secs_f64(STEPS_WITHOUT * slowdown * step.as_secs_f64());
    mesh_change_time(state, view, plan) + slower_steps.unwrap_or_default()
}

fn postponed_for(limit: Duration, whom: &str) -> String {
    let seconds = limit.as_secs_f64().ceil();
    format!("waiting up to {seconds} s for {whom}, because changing the mesh would cost more")
}
