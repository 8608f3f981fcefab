//! A job without a mesh: it gathers the survivors of a lost quorum, and saves while it waits for
//! nodes (STOP-2).

use crate::{
    deadlines::PlannerDeadline,
    planner::{Limits, donors, layout, pool, savers, view::View},
    report::WorkerState,
    state::JobState,
};

/// Whether the survivors that started this era are still entering it. A plan without them would
/// cost a second mesh change, or their unsaved steps if a new node has begun the era (STORE-5).
pub(super) fn is_gathering(state: &JobState, view: &View, limits: &Limits) -> bool {
    let Some(origin) = &state.origin else { return false };
    let has_entered = |name| {
        let rejoins = |worker: &crate::report::WorkerReport| worker.state == WorkerState::Starting;
        state.nodes.contains_key(name)
            && view.heard.get(name).is_some_and(|heard| !heard.workers().iter().any(rejoins))
    };
    let lacks_state = state.chain.is_empty() && !origin.unsaved.is_zero();
    let deadline = PlannerDeadline::Gather { lacks_state };
    view.now.saturating_sub(view.leader_since) < deadline.of(limits)
        && !origin.members.difference(&view.absences.declared).all(has_entered)
}

/// Whether a job with too few nodes saves now. The state must fit on them, or it would be lost.
pub(super) fn saves_while_waiting(state: &JobState, view: &View, limits: &Limits) -> bool {
    let Some(plan) = state.plan.as_ref().filter(|plan| plan.members.is_empty()) else {
        return false;
    };
    let before_era = state.origin.as_ref().map(|origin| origin.waited).unwrap_or_default();
    let waited = before_era + view.now.saturating_sub(view.planned_since);
    // Any other empty plan follows a save, which is repeated if it has failed.
    let delay = if plan.failure { PlannerDeadline::SaveWhileIdle.of(limits) } else { limits.step };
    if waited < delay || !pool::can_save(state, view) {
        return false;
    }
    let savers = savers::savers(state, view);
    donors::step_in_memory(state, view, &savers) > Some(state.saved_step())
        && layout::has_room(state, view, &savers)
}
