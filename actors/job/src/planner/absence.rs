//! Waiting for workers that may only be slow (GRAY-1).
//!
//! A worker that may hold the newest state ([`JobState::holders`]) is *absent* if it is unreachable
//! but not known to be dead. The job does not roll back until it is back, dead or timed out.

mod patience;

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use job_types::{Generation, NodeId, WorkerId, first_of};

use crate::{
    deadlines::PlannerDeadline,
    era::{EVICT_ADVICE, former},
    failure::FailureKind,
    plan::{Member, Plan, Purpose, Stop, WorkerRef},
    planner::{
        Limits, donors, holdings, pool,
        ranks::{is_leaving, is_suspected, members, workers_of_plan},
        view::View,
    },
    report::{Progress, WorkerState},
    state::{JobState, Phase, suspicion::among},
    trust::Trust,
};
use patience::Missing;

/// The longest wait for an absent rank, in step timeouts.
pub(super) const MAX_WAIT: u32 = 10;

/// `Absences::durations` after `elapsed`. Trying a broken link again does not restart its wait.
pub(crate) fn advance(
    state: &JobState,
    view: &View,
    elapsed: Duration,
) -> BTreeMap<WorkerRef, Duration> {
    let mut durations = view.absences.durations.clone();
    durations.retain(|worker, _| view.trust.get(&worker.node) == Some(&Trust::OnProbation));
    for worker in absent(state, view) {
        let so_far = view.absences.durations.get(worker);
        // LIVE-4: if the node has not entered this era, the wait before the era counts too.
        let origin = state.origin.as_ref().filter(|origin| {
            !origin.members.contains(&worker.node) && !state.nodes.contains_key(&worker.node)
        });
        let before = origin.map_or(Duration::ZERO, |origin| origin.waited);
        durations.insert(worker.clone(), so_far.map_or(before, |so_far| *so_far + elapsed));
    }
    durations
}

/// Whether the last sealed generation was formed to save, and its step has a checkpoint. An earlier
/// generation may have written that.
fn is_saved(state: &JobState) -> bool {
    state.sealed_to_save
        && state.chain.last().is_some_and(|link| state.checkpoints.contains_key(&link.restore))
}

/// The holders of the newest state that are absent. None count once that state is saved.
fn absent<'a>(state: &'a JobState, view: &View) -> Vec<&'a WorkerRef> {
    if is_saved(state) {
        return Vec::new();
    }
    let planned = LazyCell::new(|| workers_of_plan(state).collect::<BTreeSet<_>>());
    let dead = LazyCell::new(|| view.certainly_dead());
    let is_absent = |worker: &&WorkerRef| {
        let node = match state.nodes.get(&worker.node) {
            _ if !state.may_be_alive(worker) => return false,
            Some(node) if node.is_live() => node,
            _ if view.absences.declared.contains(&worker.node) => return false,
            Some(node) => return !dead.contains(&(worker.node.clone(), node.boot)),
            None => return true,
        };
        let heard = view.heard.get(&worker.node).filter(|heard| heard.is_from(node));
        let Some(heard) = heard else { return true };
        let mut reports = heard.workers().iter();
        reports.find(|report| report.worker == worker.worker).is_some_and(|report| {
            match report.state {
                // It has yet to leave the previous era.
                WorkerState::Starting => **worker == former(worker),
                // Its node is kept out of the mesh because its tensor links broke.
                WorkerState::Ready if view.trust.get(&worker.node) == Some(&Trust::Apart) => true,
                // The worker is back, but has not yet reported its state for the newest plan.
                WorkerState::Ready => report.sealed.as_ref().is_some_and(|answer| {
                    ![Generation(0), state.generation()].contains(&answer.generation)
                        && !planned.contains(worker)
                }),
                WorkerState::Dying(_) => view.is_unresponsive(worker),
                WorkerState::Lost(_) | WorkerState::Fatal(_) => false,
            }
        })
    };
    state.holders().filter(is_absent).collect()
}

/// The timeout for absent ranks: the time to redo the unsaved steps, within limits.
fn wait_limit(state: &JobState, view: &View, limits: &Limits) -> Duration {
    let workers = view.heard.values().flat_map(|heard| heard.workers());
    let latest = workers.filter_map(|worker| worker.progress).max_by_key(|progress| progress.step);
    let inherited = state.origin.as_ref().map(|origin| origin.unsaved);
    let redo = latest.map(|at| time_to_redo(state, at)).or(inherited).unwrap_or_default();
    redo.clamp(limits.step, limits.step.saturating_mul(MAX_WAIT))
}

/// An estimate of the time from the newest checkpoint to this step.
pub(crate) fn time_to_redo(state: &JobState, at: Progress) -> Duration {
    Duration::from_micros(at.step.0.saturating_sub(state.saved_step().0).saturating_mul(at.micros))
}

/// The absent ranks that still have time to return.
pub(super) fn awaited<'a>(state: &'a JobState, view: &View, limits: &Limits) -> Vec<&'a WorkerRef> {
    let mut absent = absent(state, view);
    let limit = LazyCell::new(|| wait_limit(state, view, limits));
    absent.retain(|rank| view.absences.durations.get(rank).copied().unwrap_or_default() < *limit);
    absent
}

/// If a rollback must still wait for absent ranks, returns the reason for the user.
pub(super) fn forbids_rollback(state: &JobState, view: &View, limits: &Limits) -> Option<String> {
    let nodes = BTreeSet::from_iter(awaited(state, view, limits).into_iter().map(|of| &of.node));
    let nodes = Vec::from_iter(nodes);
    (!nodes.is_empty()).then(|| {
        format!(
            "waiting up to {} s for unresponsive workers on {}, which hold the newest state{EVICT_ADVICE}",
            wait_limit(state, view, limits).as_secs(),
            first_of(&nodes, ", ", ToString::to_string),
        )
    })
}

/// If the mesh is kept although it has `lost` members, returns the reason for the user. The
/// generation continues when they answer, or the next one includes their replacements. `enough` is
/// whether the job can train without them.
pub(super) fn postpones_plan(
    state: &JobState,
    view: &View,
    limits: &Limits,
    (plan, lost): (&Plan, &[&Member]),
    enough: bool,
) -> Option<String> {
    // The previous mesh trains on while a plan waits for its step boundary.
    let has_mesh =
        state.is_sealed() || (plan.stop, plan.purpose) == (Stop::AtStepBoundary, Purpose::Train);
    let hurries = state.phase != Phase::Running
        || state.latest_workers().any(|worker| is_leaving(state, &worker.node));
    if !has_mesh || hurries {
        return None;
    }
    let awaited = BTreeSet::from_iter(awaited(state, view, limits));
    let is_silent_joiner = |worker: &WorkerRef| {
        !state.is_sealed()
            && !state.sealed_members.contains(worker)
            && is_suspected(state, view, worker)
    };
    let (silent, crashed): (Vec<&Member>, Vec<&Member>) = lost.iter().partition(|member| {
        (awaited.contains(&member.worker) || is_silent_joiner(&member.worker))
            && state.removal(&member.worker.node) != Some(FailureKind::BrokenLinks)
    });
    if !patience::are_restarted(state, view, &crashed) {
        return None;
    }
    if crashed.is_empty() && hold_only_copy(state, view, plan, &silent) {
        let ends_upload = upload_lacks_node(state, view, limits, &silent);
        return forbids_rollback(state, view, limits).filter(|_| !ends_upload);
    }
    patience::waits(state, view, limits, plan, &Missing { silent, crashed }, enough)
}

/// SAVE-1: whether ranks upload a save that has long lacked a `silent` node. A new plan cancels that
/// upload, and repeats the save if the node returns. Its seal still waits for the node.
fn upload_lacks_node(state: &JobState, view: &View, limits: &Limits, silent: &[&Member]) -> bool {
    let stall = PlannerDeadline::UploadStall.of(limits);
    let is_overdue =
        |worker| !state.is_current(worker) && view.absences.durations.get(worker) >= Some(&stall);
    let mut uploads = view.heartbeats().flat_map(|(_, beat)| &beat.uploads);
    silent.iter().any(|member| is_overdue(&member.worker))
        && uploads.any(|(_, upload)| upload.is_running)
}

/// Whether the mesh is known to lose unsaved steps without these members.
fn hold_only_copy(state: &JobState, view: &View, plan: &Plan, lost: &[&Member]) -> bool {
    let gone: BTreeSet<&WorkerRef> = lost.iter().map(|member| &member.worker).collect();
    let mut rest = plan.members.clone();
    rest.retain(|member| !gone.contains(&member.worker));
    // During a transfer, only the answers to a new plan show who holds what.
    let has_unsaved_step = |member: &Member| {
        let progress = view.worker(state, &member.worker).and_then(|report| report.progress);
        progress.is_some_and(|of| of.generation == plan.generation && of.step > state.saved_step())
    };
    state.is_sealed()
        && rest.iter().all(has_unsaved_step)
        && !holdings::hold_throughout(state, view, plan, &rest)
}

/// The holders that are back from an absence, if the unsealed plan would lose steps without them.
pub(super) fn returned(state: &JobState, view: &View) -> Vec<WorkerRef> {
    let members = members(state);
    let may_lack_holder = || {
        state.is_recovering()
            || state.has_notice()
            || state.holders().any(|holder| !state.is_writer(&holder.node))
    };
    if state.is_sealed() || members.is_empty() || !may_lack_holder() || is_saved(state) {
        return Vec::new();
    }
    let planned = among(workers_of_plan(state));
    let holds = among(state.holders());
    let ready = pool::ready(state, view).into_iter().map(|member| member.worker);
    let back: Vec<_> = ready.filter(|worker| holds(worker) && !planned(worker)).collect();
    let is_needed = || donors::lose_no_step(state, view, members) == Some(false);
    if !back.is_empty() && is_needed() { back } else { Vec::new() }
}

/// The unresponsive workers whose state the job does not need.
pub(crate) fn unneeded(state: &JobState, view: &View, limits: &Limits) -> Vec<(NodeId, WorkerId)> {
    let needed = LazyCell::new(|| {
        let is_idle = state.plan.as_ref().is_none_or(|plan| plan.members.is_empty());
        let ready = || pool::ready(state, view);
        let others_suffice = is_idle && donors::lose_no_step(state, view, &ready()) == Some(true);
        let awaited = awaited(state, view, limits).into_iter().filter(|_| !others_suffice);
        awaited.map(|worker| (worker.node.clone(), worker.worker)).collect::<BTreeSet<_>>()
    });
    let workers = view
        .heartbeats()
        .flat_map(|(node, beat)| beat.unresponsive.iter().map(|id| (node.clone(), *id)));
    workers.filter(|worker| !needed.contains(worker)).collect()
}
