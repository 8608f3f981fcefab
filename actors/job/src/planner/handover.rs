//! Makes sure that a graceful departure loses no step (STOP-1).
//!
//! A plan drops a leaver only if the heirs hold every shard, peer copies included, and can train
//! on. Otherwise the same ranks first form a generation that copies the missing shards to the heirs
//! ([`JobState::leavers`]). That is a *handover*. If it cannot help, or a notice may not leave the
//! time for it, they save a checkpoint, and hand over meanwhile (`evacuation`).

use job_types::NodeId;

use crate::{
    plan::{Member, Plan, Purpose, WorkerRef},
    planner::{
        absence,
        holdings::{self, hold_now, hold_throughout},
        pool,
        progress::{has_settled, is_loading},
        ranks::{has_leaver, has_new_leavers, has_notice, is_leaving, staying, workers_of_plan},
        savers,
        uploads::{self, Save},
        view::View,
    },
    report::WorkerState,
    state::JobState,
};

/// The ranks of a handover to `heirs`, leavers included. `None` if none is needed or would help.
pub(super) fn ranks(state: &JobState, view: &View, heirs: &[Member]) -> Option<Vec<Member>> {
    let plan = state.plan.as_ref().filter(|plan| plan.purpose == Purpose::Train)?;
    let any_leaves = state.nodes.keys().any(|name| is_leaving(state, name));
    // A mesh that is still loading has nothing that the checkpoint lacks.
    let has_nothing_new = state.is_sealed() && is_loading(state, view);
    if !any_leaves || has_nothing_new || is_about_to_fail(state) || !view.has_copies() {
        return None;
    }
    let is_safe = if has_leaver(state, &plan.members) {
        hold_throughout(state, view, plan, heirs)
    } else {
        // A loss during the transfer may have left a shard only with a node that is planned out.
        hold_now(state, view, heirs)
    };
    // A handover needs a backend, which may take longer to start than a notice lasts.
    let saves_first =
        state.spec.checkpoints && has_notice(state, &plan.members) && !hold_now(state, view, heirs);
    if is_safe || saves_first {
        return None;
    }
    // Normally the current mesh, leavers included. The heirs lack the state, so any risk is worth it.
    let ranks = savers::candidates(state, view).next()?;
    // The same handover would fail again: the heirs lack the memory for the copies.
    let has_tried =
        ranks == plan.members && !has_new_leavers(state, plan) && has_settled(state, view, plan);
    let helps = has_leaver(state, &ranks)
        && !staying(state, &ranks).is_empty()
        && hold_now(state, view, &ranks);
    (helps && !has_tried).then_some(ranks)
}

/// Whether the state must be saved before `heirs` take over. They are empty if the job will wait.
pub(super) fn needs_save(state: &JobState, view: &View, heirs: &[Member]) -> bool {
    let Some(plan) = state.plan.as_ref().filter(|_| state.spec.checkpoints) else { return false };
    if matches!(uploads::planned_save(state, view), Some(Save::Done | Save::Failed(..))) {
        return false;
    }
    if plan.members.is_empty() {
        let at_risk = |name| is_leaving(state, name) && holds_unsaved(state, view, name);
        return state.nodes.keys().any(at_risk);
    }
    // The plan lacks shards that only a leaver has, which was absent when the plan was made.
    let returned = absence::returned(state, view);
    returned.iter().any(|worker| is_leaving(state, &worker.node))
        || is_about_to_fail(state)
        || (has_leaver(state, &plan.members) && !hold_throughout(state, view, plan, heirs))
}

/// Too many nodes have left without a step between them. The job saves before it fails.
fn is_about_to_fail(state: &JobState) -> bool {
    state.preemptions_in_a_row > state.spec.max_preemptions
}

/// Whether a training plan must be replaced by a mesh of the `wanted` ranks, because it was made
/// before some of its members began to leave.
pub(super) fn is_outdated(state: &JobState, view: &View, plan: &Plan, wanted: &[Member]) -> bool {
    if plan.purpose != Purpose::Train || !has_new_leavers(state, plan) || !view.has_copies() {
        return false;
    }
    if !state.is_sealed() {
        // Notices come a moment apart, and one resharding serves them all.
        return !plan.breaks_mesh();
    }
    let staying = staying(state, wanted);
    // The peer copies in transit will probably suffice, and until then the old shards do.
    let may_wait = !has_settled(state, view, plan) && hold_now(state, view, &staying);
    staying.len() < wanted.len() && !may_wait
}

/// STOP-3: whether an unsealed plan to save would spend its resharding on copies for ranks that have
/// since begun to leave too. The save waits for that transfer.
pub(super) fn goes_to_leavers(state: &JobState, plan: &Plan) -> bool {
    plan.purpose == Purpose::SaveAndStop
        && !state.is_sealed()
        && !state.leavers().is_empty()
        && has_new_leavers(state, plan)
        && workers_of_plan(state).ne(&state.sealed_members)
}

/// Whether the leavers, which the `wanted` ranks do not need, all have time for another step.
pub(super) fn train_on(
    state: &JobState,
    view: &View,
    leaving: &[&Member],
    wanted: &[Member],
) -> bool {
    // One rank's report will do: the leavers' may come a moment later.
    let has_copies = |worker| holdings::of(state, view, worker).has_copies_in(state.generation());
    let has_time = |node| view.heartbeat(node).is_some_and(|beat| beat.trains_on);
    leaving.iter().all(|member| has_time(&member.worker.node))
        && state.sealed_members.iter().any(has_copies)
        && !has_leaver(state, wanted)
}

/// Whether a node may hold unsaved steps of a job that waits for nodes.
pub(super) fn holds_unsaved(state: &JobState, view: &View, name: &NodeId) -> bool {
    // An empty plan that is no failure may follow a failed save. Only a notice justifies a retry.
    let is_urgent = state.is_preempted(name) && state.committed > state.saved_step();
    let plan = state.plan.as_ref().filter(|plan| plan.failure || is_urgent);
    let (Some(plan), Some(node)) = (plan, state.nodes.get(name)) else { return false };
    let holders = state.holders().filter(|of| of.node == *name && state.may_be_alive(of));
    // A holder from the previous era has the incarnation 0.
    let mut workers = holders.map(|of| WorkerRef { incarnation: node.incarnation, ..of.clone() });
    workers.any(|worker| may_be_ahead(state, view, plan, &worker)) && pool::can_save(state, view)
}

/// Whether a ready worker is ahead of the newest checkpoint, or has yet to say so for this plan.
fn may_be_ahead(state: &JobState, view: &View, plan: &Plan, worker: &WorkerRef) -> bool {
    let answer = holdings::of(state, view, worker).answer_to(plan.generation);
    view.worker(state, worker).is_some_and(|report| report.state == WorkerState::Ready)
        && answer.is_none_or(|answer| answer.position.step() > Some(state.saved_step()))
}
