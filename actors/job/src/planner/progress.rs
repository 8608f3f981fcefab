//! How far the newest generation has come. After its seal, its ranks load a checkpoint or transfer
//! shards, then *restore*, make their peer copies, and train.

use job_types::{NodeId, Step};

use crate::{
    plan::{Member, Plan, Restore},
    planner::view::View,
    state::{JobState, Phase, Standing},
};

pub(super) fn restores_from_memory(state: &JobState) -> bool {
    state.seal.as_ref().is_some_and(|seal| matches!(seal.restore, Restore::Live { .. }))
}

/// Whether the generation starts from a checkpoint or from initial weights, and has made no step.
pub(super) fn is_loading(state: &JobState, view: &View) -> bool {
    !restores_from_memory(state) && !is_training(state, view)
}

/// Whether the new mesh still builds its shards and copies. Nodes that are planned out stay for
/// that long, since a further loss may make their shards the last ones.
pub(super) fn is_transferring(state: &JobState, view: &View) -> bool {
    let may_have_copies = view.has_copies() || awaits_heartbeats(state, view);
    restores_from_memory(state) && may_have_copies && !has_restored(state, view)
}

/// Whether nodes are leaving, and a new leader does not know yet which shards they and the ranks
/// hold, or how long they can stay. A node's heartbeat or its eviction ends the wait.
pub(super) fn awaits_heartbeats(state: &JobState, view: &View) -> bool {
    // An excluded node never goes, and must not delay each new leader.
    let leaves = |name: &&NodeId| state.nodes[*name].standing == Standing::Leaving;
    let leavers = || state.nodes.keys().filter(leaves);
    let ranks = state.latest_workers().filter(|worker| state.is_current(worker));
    let mut nodes = leavers().chain(ranks.map(|worker| &worker.node));
    (state.phase == Phase::Running || state.stopped_by_departures())
        && leavers().next().is_some()
        && nodes.any(|name| !view.heard.contains_key(name))
}

/// Whether any rank of the newest sealed generation has restored, which it does only once all have
/// their new shards.
pub(super) fn has_restored(state: &JobState, view: &View) -> bool {
    let generation = state.chain.last().map(|seal| seal.generation);
    state.sealed_members.iter().filter_map(|worker| view.worker(state, worker)).any(|report| {
        report.resumed.map(|timing| timing.generation) == generation
            || report.progress.map(|progress| progress.generation) == generation
    })
}

/// Whether all ranks have restored, and so have reported the shards that they hold now.
pub(super) fn have_all_restored(state: &JobState, view: &View, plan: &Plan) -> bool {
    plan.members.iter().all(|member| {
        let timing = view.worker(state, &member.worker).and_then(|report| report.resumed);
        timing.is_some_and(|timing| timing.generation == plan.generation)
    })
}

/// Whether the generation has made all the copies that it will make, and reported them.
pub(super) fn has_settled(state: &JobState, view: &View, plan: &Plan) -> bool {
    let has_copies = |member: &Member| {
        let health = view.health(state, &member.worker);
        health.is_some_and(|health| health.tolerance_in(plan.generation).is_some())
    };
    state.is_sealed() && (plan.members.iter().all(has_copies) || is_training(state, view))
}

/// Whether the newest generation has committed a step, or has nothing left to
/// compute.
pub(crate) fn is_training(state: &JobState, view: &View) -> bool {
    let generation = state.generation();
    state.plan.as_ref().is_some_and(|plan| {
        plan.members.iter().any(|member| {
            view.worker(state, &member.worker).is_some_and(|report| {
                report.progress.is_some_and(|progress| progress.generation == generation)
            })
        })
    })
}

/// The newest step that is known to be applied in the newest generation. When
/// all that trained is gone, the nodes' records tell; while somebody lives they
/// do not: the job may have gone back behind them and know so.
pub(super) fn reached(state: &JobState, view: &View) -> Step {
    let trained = &state.sealed_members;
    if trained.iter().all(|member| view.worker(state, member).is_none()) {
        let recorded = view.heard.values().map(|heard| heard.heartbeat.recorded);
        return recorded.max().unwrap_or_default();
    }
    let members = state.plan.iter().flat_map(|plan| &plan.members);
    let progress = members.filter_map(|member| view.worker(state, &member.worker)?.progress);
    let steps = progress.filter(|progress| progress.generation == state.generation());
    steps.map(|progress| progress.step).max().unwrap_or_default()
}

/// The configured last step, or the earlier one at which a rank's script stopped training.
pub(super) fn last_step(state: &JobState, view: &View) -> Step {
    let members = state.plan.iter().flat_map(|plan| &plan.members);
    let done = members.filter_map(|member| view.worker(state, &member.worker)?.finished.as_ref());
    done.map(|done| done.step).fold(state.spec.total_steps, Step::min)
}
