//! Whether growing is worth a pause now (GR).

use std::{sync::Arc, time::Duration};

use layouts::{cost::saves, mesh::Mesh};

use crate::{
    incident::Incident,
    plan::{Member, Plan, Purpose, Stop, Timestamp},
    planner::{
        Limits, holdings,
        layout::{self, mesh},
        ranks::distinct_nodes,
        view::View,
    },
    report::WorkerState,
    state::{JobState, Standing, plan_cause::LAYOUT_CHANGES, suspicion::among},
};

/// Incidents that say what is to be expected.
const RECENT: usize = 8;

/// With fewer nodes, a further one adds redundancy.
const MIN_NODES_TO_WAIT: usize = 3;
/// With fewer nodes and shorter steps, resharding takes too little time to matter.
const LARGE_JOB: (usize, Duration) = (8, Duration::from_secs(5));

/// A smaller share of a step is within the error of its estimate.
const MIN_GAIN: f64 = 0.01;
/// The seconds that abandoning a step must save. The new mesh cannot connect in the background.
const MIN_ABANDONED: f64 = 60.0;

/// The share of a step that a plan must save, if it changes nothing but the layout.
pub(super) const MIN_SAVING: f64 = 0.07;
/// At most [`LAYOUT_CHANGES`] such plans in this time, or a wrong estimate could keep resharding.
const CHANGE_WINDOW_MICROS: u64 = 6 * 3600 * 1_000_000;

/// In seconds. Without measurements, in the micro-batches of the busiest pipeline.
pub(super) fn step_time(state: &JobState, view: &View, mesh: Mesh) -> f64 {
    match view.pricing.calibrated() {
        Some((costs, given)) => costs.price(mesh).seconds(given.speeds),
        None => state.micro_batches.unwrap_or(1).div_ceil(mesh.degree()).into(),
    }
}

/// Whether it is worth a pause to shorten the step from `before` to `after`.
pub(super) fn pays(state: &JobState, view: &View, before: f64, after: f64) -> bool {
    let [after, saved] = [after, before - after].map(|time| (time * 1e6) as usize);
    worth(state.incidents(), view.clock, after, saved)
}

/// Whether to replace the mesh of `plan` by the `wanted` ranks, `joiners` of which are new.
pub(super) fn grows(
    state: &JobState,
    view: &View,
    plan: &Plan,
    wanted: &[Member],
    joiners: usize,
) -> bool {
    if is_too_small(state, view, wanted.len()) {
        return false;
    }
    let worth = |ranks, more| worth(state.incidents(), view.clock, ranks, more);
    let (now, next) = (state.mesh(), layout::of(state, view, wanted.len()));
    let Some(next) = next.filter(|next| next.stages == now.stages) else {
        return worth(plan.members.len(), joiners);
    };
    let rollout_batches = view.settings.rollout_batches();
    let rollout_turns = |mesh: Mesh| rollout_batches.div_ceil(mesh.degree());
    if rollout_turns(next) < rollout_turns(now) {
        // The rollout takes most of such a step.
        return pays(state, view, rollout_turns(now).into(), rollout_turns(next).into());
    }
    let [before, after] = [now, next].map(|mesh| step_time(state, view, mesh));
    if after < (1.0 - view.pricing.calibrated().map_or(0.0, |_| MIN_GAIN)) * before {
        return pays(state, view, before, after);
    }
    let progress =
        plan.members.iter().find_map(|member| view.worker(state, &member.worker)?.progress);
    let step = Duration::from_micros(progress.map_or(0, |progress| progress.micros));
    let nodes = distinct_nodes(&plan.members);
    let waits = nodes >= MIN_NODES_TO_WAIT && (nodes >= LARGE_JOB.0 || step >= LARGE_JOB.1);
    !waits && worth(plan.members.len(), joiners)
}

/// Whether a mesh of `wanted` ranks adds less than `elastic.min_growth`. That does not hold back a
/// mesh whose last step trained on nothing, such as a launcher's before it starts its script.
pub(super) fn is_too_small(state: &JobState, view: &View, wanted: usize) -> bool {
    let Some(plan) = &state.plan else { return false };
    let percent = view.settings.elastic.min_growth as usize;
    let has_work = |member: &Member| {
        let progress = view.worker(state, &member.worker).and_then(|report| report.progress);
        progress.is_some_and(|progress| progress.tokens > 0)
    };
    percent > 0
        && wanted * 100 < plan.members.len() * (100 + percent)
        && plan.members.iter().any(has_work)
}

/// Whether to abandon the step that is under way, because the `wanted` ranks would finish it much
/// sooner. They include all ranks that compute it, so no state is lost.
pub(super) fn abandons_step(state: &JobState, view: &View, plan: &Plan, wanted: &[Member]) -> bool {
    // Joiners take no part in a rollout that has begun.
    if view.settings.rollout_batches() > 0 {
        return false;
    }
    let is_under_way = state.is_sealed() || plan.stop == Stop::AtStepBoundary;
    let grows =
        wanted.len() > state.sealed_members.len() && !is_too_small(state, view, wanted.len());
    let sooner = || {
        let [remaining, restarted] = times_to_finish(state, view, plan, wanted.len())?;
        Some(remaining - restarted > restarted.max(MIN_ABANDONED))
    };
    is_under_way && grows && plan.purpose == Purpose::Train && sooner() == Some(true) && {
        let is_wanted = among(wanted.iter().map(|member| &member.worker));
        state.sealed_members.iter().all(is_wanted)
    }
}

/// The estimated seconds until the ranks that train finish their step, and those in which so many
/// `ranks` would compute it anew. `None` unless a step is under way.
fn times_to_finish(state: &JobState, view: &View, plan: &Plan, ranks: usize) -> Option<[f64; 2]> {
    let generation = state.chain.last()?.generation;
    let first = state.sealed_members.first()?;
    let report = view.worker(state, first)?;
    let progress = report.progress.filter(|progress| progress.generation == generation);
    let has_restored =
        progress.is_some() || report.resumed.is_some_and(|of| of.generation == generation);
    let has_stopped =
        !state.is_sealed() && holdings::of(state, view, first).answer_to(plan.generation).is_some();
    let is_last = progress.is_some_and(|progress| progress.step >= state.spec.total_steps);
    if !has_restored || has_stopped || is_last {
        return None;
    }
    let now = state.sealed_mesh().or_else(|| mesh(state, state.sealed_members.len() as u32))?;
    let next = layout::of(state, view, ranks)?;
    let known = view.pricing.known().filter(|(_, given)| given.speeds.turn > 0.0);
    let [before, after] = [now, next].map(|mesh| match known {
        Some((costs, given)) => costs.price(mesh).seconds(given.speeds),
        None => step_time(state, view, mesh),
    });
    let sealed = state.seal.as_ref().map(|seal| seal.at);
    let sealed =
        sealed.or_else(|| state.incidents().iter().rev().find_map(|incident| incident.sealed));
    let elapsed = view.clock.0.saturating_sub(view.last_step.max(sealed?).0) as f64 / 1e6;
    // A step of unknown length is expected to take as long again as it has.
    let measured = progress.map(|progress| progress.micros as f64 / 1e6);
    let step = measured.unwrap_or(if known.is_some() { before } else { 2.0 * elapsed });
    Some([step - elapsed, step * after / before])
}

/// Nobody else is about to be ready, or that has lasted.
pub(super) fn settled(state: &JobState, view: &View, limits: &Limits) -> bool {
    let quiet = view.now.saturating_sub(view.quiet_since);
    let starting = state.live_nodes().any(|(name, node)| {
        node.standing == Standing::Active
            && view.heard.get(name).is_none_or(|heard| {
                heard.workers().len() < node.slots as usize
                    || heard.workers().iter().any(|w| w.state == WorkerState::Starting)
            })
    });
    quiet >= limits.settle_max || (!starting && quiet >= limits.settle)
}

/// k ranks more beside n compute k/(n+k) of what follows, until the next failure:
/// that has to be more than the pause. What has not happened yet is expected to
/// take at least as long again as it has not.
pub(super) fn worth(past: &[Arc<Incident>], now: Timestamp, ranks: usize, more: usize) -> bool {
    let incidents = || past.iter().rev();
    let announced = past.iter().map(AsRef::as_ref).filter(|incident: &&Incident| !incident.failure);
    let Some(pause) = median_pause(announced) else { return true };
    let failures: Vec<u64> =
        incidents().filter(|i| i.failure).take(RECENT).map(|i| i.noticed.0).collect();
    let [last, .., first] = failures[..] else { return true };
    let mean = last.saturating_sub(first) / (failures.len() as u64 - 1);
    let expected = mean.max(now.0.saturating_sub(last));
    let (ranks, more) = (ranks as u128, more as u128);
    u128::from(pause) * (ranks + more) < u128::from(expected) * more
}

/// The median [`pause`] of the latest of these incidents, which come oldest first.
pub(super) fn median_pause<'a>(past: impl DoubleEndedIterator<Item = &'a Incident>) -> Option<u64> {
    let mut pauses: Vec<u64> = past.rev().filter_map(pause).take(RECENT).collect();
    pauses.sort_unstable();
    pauses.get(pauses.len() / 2).copied()
}

/// Microseconds without training. The step that ended before the seal and the first one after it
/// are useful work.
fn pause(incident: &Incident) -> Option<u64> {
    let since_seal = incident.resumed?.0.saturating_sub(incident.sealed?.0);
    Some(since_seal.saturating_sub(incident.timing.step_micros))
}

/// Whether the `wanted` ranks, which all train already, are worth a new layout.
pub(super) fn improves(state: &JobState, view: &View, plan: &Plan, wanted: &[Member]) -> bool {
    let step = view.pricing.step_seconds(plan.generation);
    let Some(((costs, given), step)) = view.pricing.auto().zip(step) else { return false };
    let Some(next) = layout::of(state, view, wanted.len()) else { return false };
    let [before, after] = [state.mesh(), next].map(|mesh| costs.score(mesh, given));
    // Without a probe, the estimates may be far below the real step.
    let [before, after] = [before, after].map(|time| time + (step - before).max(0.0));
    let is_recent = |at: &&Timestamp| view.clock.0.saturating_sub(at.0) < CHANGE_WINDOW_MICROS;
    saves(before, after, MIN_SAVING)
        && state.layout_changes.iter().filter(is_recent).count() < LAYOUT_CHANGES
        && pays(state, view, before, after)
        && holdings::hold_throughout(state, view, plan, wanted)
}
