//! A job without a mesh: it gathers the survivors of a lost quorum, and saves while it waits for
//! nodes (STOP-2).

use crate::{
    deadlines::PlannerDeadline,
    mesh::Mesh,
    planner::{Limits, layout, mesh, sealing, view::View},
    report::WorkerState,
    unstable::JobState,
};

/// Whether the survivors that started this era are still entering it. A plan without them would
/// cost a second mesh change.
pub(super) fn is_gathering(state: &JobState, view: &View, limits: &Limits) -> bool {
    let Some(origin) = &state.origin else { return false };
    let has_entered = |name| {
        let rejoins = |worker: &crate::report::WorkerReport| worker.state == WorkerState::Starting;
        state.nodes.contains_key(name)
            && view.heard.get(name).is_some_and(|heard| !heard.workers().iter().any(rejoins))
    };
    view.now.saturating_sub(view.leader_since) < PlannerDeadline::Gather.of(limits)
        && !origin.members.iter().all(has_entered)
}

/// Whether a job with too few nodes saves now. It does not if the state
/// would not fit on them: running out of memory would lose it.
pub(super) fn must_save(state: &JobState, view: &View, limits: &Limits) -> bool {
    let Some(plan) = state.plan.as_ref().filter(|plan| plan.members.is_empty()) else {
        return false;
    };
    let before = state.origin.as_ref().map(|origin| origin.waited).unwrap_or_default();
    let waited = before + view.now.saturating_sub(view.planned_since);
    // Any other empty plan follows a save, which is repeated if it has failed.
    let delay = if plan.failure { PlannerDeadline::SaveWhileIdle.of(limits) } else { limits.step };
    if waited < delay || !mesh::can_save(state, view) {
        return false;
    }
    let savers = mesh::savers(state, view);
    let fits = |mesh: Mesh| {
        let mut answers =
            savers.iter().filter_map(|of| view.worker(state, &of.worker)?.sealed.as_ref());
        let is_no_larger =
            answers.any(|of| of.lineage.is_some() && of.shard.layout() == mesh.shard(0).layout());
        is_no_larger || view.pricing.holds_state(mesh)
    };
    sealing::step_in_memory(state, view, &savers) > Some(state.saved_step())
        && layout::of(state, view, savers.len()).is_some_and(fits)
}
