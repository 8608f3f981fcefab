//! Makes sure that a graceful departure loses no step (STOP-1). *Leavers* are the ranks on nodes
//! that leave, *heirs* those that train afterwards, and a *notice* announces a preemption.
//!
//! A plan drops a leaving rank only if the other ranks hold every shard, peer copies included, and
//! can train on. Otherwise the same ranks first form a generation that copies the missing shards to
//! those that stay ([`JobState::leavers`]). If that cannot help, or a notice may not leave the time
//! for it, they save a checkpoint, and hand over meanwhile (`evacuation`).

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Generation, NodeId, Step,
    plan::{Member, Plan, Purpose, Restore, Shard, WorkerRef},
    planner::{
        absence, checkpoints, evacuation,
        mesh::{can_save, is_leaving, is_training, savers},
        view::View,
    },
    report::{WorkerReport, WorkerState},
    state::{Phase, Standing},
    unstable::JobState,
};

/// The progress of the save that a generation was planned for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Save<'a> {
    Pending,
    /// Committed, or there is nothing to save.
    Done,
    Failed(Step, &'a str),
}

/// The progress of the newest plan's save. `None` if the plan is to train, or is empty.
pub(super) fn save<'a>(state: &JobState, view: &'a View) -> Option<Save<'a>> {
    let saves = |plan: &&Plan| plan.purpose == Purpose::SaveAndStop && !plan.members.is_empty();
    let plan = state.plan.as_ref().filter(saves)?;
    let Some(seal) = &state.seal else { return Some(Save::Pending) };
    let step = seal.restore.step();
    if !state.spec.checkpoints || step == Step(0) || state.checkpoints.contains_key(&step) {
        return Some(Save::Done);
    }
    let mut failures = checkpoints::failed(view).into_iter();
    let unwritten = failures.find(|failed| failed.generation == plan.generation);
    let unusable = view.verified.get(&step).and_then(|found| found.as_ref().err());
    let why = unwritten.map(|failed| &failed.why).or(unusable);
    Some(why.map_or(Save::Pending, |why| Save::Failed(step, why)))
}

/// Whether the state must be saved before `heirs` take over. They are empty if the job will wait.
pub(super) fn must_save(state: &JobState, view: &View, heirs: &[Member]) -> bool {
    let Some(plan) = state.plan.as_ref().filter(|_| state.spec.checkpoints) else { return false };
    if matches!(save(state, view), Some(Save::Done | Save::Failed(..))) {
        return false;
    }
    if plan.members.is_empty() {
        let at_risk = |name| is_leaving(state, name) && holds_unsaved(state, view, name);
        return state.nodes.keys().any(at_risk);
    }
    if absence::returned(state, view).iter().any(|worker| is_leaving(state, &worker.node)) {
        return true;
    }
    if state.preemptions_in_a_row > state.spec.max_preemptions {
        // The job is about to fail.
        return true;
    }
    plan.members.iter().any(|member| is_leaving(state, &member.worker.node))
        && !hold_every_shard(state, view, plan, heirs)
}

/// The ranks that must hand shards over before `heirs` can train alone, leavers included. `None`
/// if that is not needed or would not help.
pub(super) fn givers(state: &JobState, view: &View, heirs: &[Member]) -> Option<Vec<Member>> {
    let plan = state.plan.as_ref().filter(|plan| plan.purpose == Purpose::Train)?;
    let any_leaves = state.nodes.keys().any(|name| is_leaving(state, name));
    let is_loading = state.is_sealed() && !restores_from_memory(state) && !is_training(state, view);
    let is_failing = state.preemptions_in_a_row > state.spec.max_preemptions;
    if !any_leaves || is_loading || is_failing || !view.has_copies() {
        return None;
    }
    let leaves = |member: &Member| is_leaving(state, &member.worker.node);
    let is_safe = match plan.members.iter().any(leaves) {
        true => hold_every_shard(state, view, plan, heirs),
        // A loss during the transfer may have left a shard only with a node that is planned out.
        false => report_every_shard(state, view, heirs),
    };
    let saves_first = state.spec.checkpoints
        && has_notice(state, &plan.members)
        && !report_every_shard(state, view, heirs);
    if is_safe || saves_first {
        return None;
    }
    let givers = savers(state, view); // Normally the current mesh, leavers included.
    let has_tried =
        givers == plan.members && !has_new_leavers(state, plan) && has_settled(state, view, plan);
    let helps = givers.iter().any(leaves)
        && !givers.iter().all(leaves)
        && report_every_shard(state, view, &givers);
    (helps && !has_tried).then_some(givers)
}

pub(super) fn has_notice(state: &JobState, ranks: &[Member]) -> bool {
    ranks.iter().any(|member| state.is_preempted(&member.worker.node))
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
    let staying = evacuation::staying(state, wanted);
    // The peer copies in transit will probably suffice, and until then the old shards do.
    let may_wait = !has_settled(state, view, plan) && report_every_shard(state, view, &staying);
    staying.len() < wanted.len() && !may_wait
}

/// Whether the leavers, which the `wanted` ranks do not need, all have time for another step.
pub(super) fn train_on(
    state: &JobState,
    view: &View,
    leaving: &[&Member],
    wanted: &[Member],
) -> bool {
    // One rank's report will do: the leavers' may come a moment later.
    let has_copies = |worker| has_copies_in(state, view, worker, state.generation());
    let has_time = |node| view.heartbeat(node).is_some_and(|beat| beat.trains_on);
    leaving.iter().all(|member| has_time(&member.worker.node))
        && state.sealed_members.iter().any(has_copies)
        && !wanted.iter().any(|member| is_leaving(state, &member.worker.node))
}

/// Whether the new mesh still builds its shards and copies. Nodes that are planned out stay for
/// that long, since a further loss may make their shards the last ones.
pub(super) fn is_transferring(state: &JobState, view: &View) -> bool {
    let may_have_copies = view.has_copies() || is_uninformed(state, view);
    restores_from_memory(state) && may_have_copies && !has_restored(state, view)
}

/// Whether nodes are leaving, and a new leader does not know yet which shards they and the ranks
/// hold, or how long they can stay. A node's heartbeat or its eviction ends the wait.
pub(super) fn is_uninformed(state: &JobState, view: &View) -> bool {
    // An excluded node never goes, and must not delay each new leader.
    let leaves = |name: &&NodeId| state.nodes[*name].standing == Standing::Leaving;
    let leavers = || state.nodes.keys().filter(leaves);
    let ranks = state.latest_workers().filter(|worker| state.is_current(worker));
    let mut nodes = leavers().chain(ranks.map(|worker| &worker.node));
    (state.phase == Phase::Running || state.stopped_by_departures())
        && leavers().next().is_some()
        && nodes.any(|name| !view.heard.contains_key(name))
}

pub(super) fn restores_from_memory(state: &JobState) -> bool {
    state.seal.as_ref().is_some_and(|seal| matches!(seal.restore, Restore::Live { .. }))
}

pub(super) fn has_new_leavers(state: &JobState, plan: &Plan) -> bool {
    (0..).zip(&plan.members).any(|(rank, member)| {
        is_leaving(state, &member.worker.node) && state.leavers().binary_search(&rank).is_err()
    })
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
    let reported = |member: &Member| has_copies_in(state, view, &member.worker, plan.generation);
    state.is_sealed() && (plan.members.iter().all(reported) || is_training(state, view))
}

/// Whether the worker reports that this generation's peer copies are all in place.
fn has_copies_in(state: &JobState, view: &View, worker: &WorkerRef, of: Generation) -> bool {
    view.health(state, worker).is_some_and(|health| health.tolerance_in(of).is_some())
}

/// Whether these workers now hold the newest state between them, in any layout.
pub(super) fn report_every_shard(state: &JobState, view: &View, members: &[Member]) -> bool {
    let Some(seal) = state.chain.last() else { return false };
    let mut reports = state.sealed_members.iter().filter_map(|worker| view.worker(state, worker));
    let has_trained =
        reports.any(|report| report.progress.is_some_and(|of| of.generation == seal.generation));
    // Until the generation makes a step, a state at most one step behind its seal counts too.
    let is_current = |worker: &&WorkerRef| {
        let held_step =
            view.worker(state, worker).and_then(|of| of.sealed.as_ref()?.position.step());
        has_copies_in(state, view, worker, seal.generation)
            || (!has_trained && held_step.is_none_or(|step| step.next() >= seal.restore))
    };
    let workers = members.iter().map(|member| &member.worker).filter(is_current);
    is_complete(workers.flat_map(|worker| view.shards(state, worker)).copied())
}

/// Whether a node may hold unsaved steps of a job that waits for nodes.
pub(super) fn holds_unsaved(state: &JobState, view: &View, name: &NodeId) -> bool {
    let saved = state.saved_step();
    // An empty plan that is no failure may follow a failed save. Only a notice justifies a retry.
    let is_urgent = state.is_preempted(name) && state.committed > saved;
    let Some(plan) = state.plan.as_ref().filter(|plan| plan.failure || is_urgent) else {
        return false;
    };
    let holds = |report: &WorkerReport| {
        let answer = report.sealed.as_ref().filter(|sealed| sealed.generation == plan.generation);
        report.state == WorkerState::Ready
            && answer.is_none_or(|sealed| sealed.position.step() > Some(saved))
    };
    let incarnation = state.nodes.get(name).map(|node| node.incarnation);
    // A holder from the previous era has the incarnation 0.
    let report = |worker: &WorkerRef| {
        view.worker(state, &WorkerRef { incarnation: incarnation?, ..worker.clone() })
    };
    let workers = state.holders().filter(|of| of.node == *name && state.may_be_alive(of));
    workers.filter_map(report).any(holds) && can_save(state, view)
}

/// Whether `heirs` hold every shard. During a transfer, they must in the old and the new layout.
pub(super) fn hold_every_shard(
    state: &JobState,
    view: &View,
    plan: &Plan,
    heirs: &[Member],
) -> bool {
    let heirs: BTreeSet<&WorkerRef> = heirs.iter().map(|heir| &heir.worker).collect();
    if !state.is_sealed() {
        // The shards are still where the last sealed generation put them.
        let Some(seal) = state.chain.last() else { return false };
        let holders = state.sealed_members.iter().filter(|worker| {
            heirs.contains(worker) && has_copies_in(state, view, worker, seal.generation)
        });
        return is_complete(holders.flat_map(|worker| view.shards(state, worker)).copied());
    }
    let staying = (0..).zip(&plan.members).filter(|(_, member)| heirs.contains(&member.worker));
    let old_layout = hold_old_layout(state, view, plan, |worker| heirs.contains(worker));
    let mesh = state.mesh();
    let health = staying.clone().filter_map(|(_, member)| view.health(state, &member.worker));
    // A generation that only saves makes no step, so the copies that it has kept are current.
    let only_saves = plan.purpose == Purpose::SaveAndStop && have_all_restored(state, view, plan);
    let with_current_copies =
        health.filter(|health| only_saves || health.tolerance_in(plan.generation).is_some());
    let copies = with_current_copies.flat_map(|health| health.shards.iter().copied());
    old_layout != Some(false)
        && is_complete(staying.map(|(rank, _)| mesh.shard(rank)).chain(copies))
}

/// Whether the heirs would hold every shard if the transfer were aborted. `None` if there is none.
pub(super) fn hold_old_layout(
    state: &JobState,
    view: &View,
    plan: &Plan,
    is_heir: impl Fn(&WorkerRef) -> bool,
) -> Option<bool> {
    let Restore::Live { receivers, .. } = &state.seal.as_ref()?.restore else { return None };
    let workers = (0..).zip(plan.members.iter().map(|member| &member.worker));
    let holders = workers.filter(|(rank, worker)| is_heir(worker) && !receivers.contains(rank));
    let shards = holders.flat_map(|(_, worker)| {
        let answer = view.worker(state, worker).and_then(|report| report.sealed.as_ref());
        view.shards(state, worker).iter().copied().chain(answer.map(|answer| answer.shard))
    });
    (!has_restored(state, view)).then(|| is_complete(shards))
}

/// Whether `shards` include every shard of at least one layout.
pub(crate) fn is_complete(shards: impl Iterator<Item = Shard>) -> bool {
    let mut layouts: BTreeMap<(u32, u32), BTreeSet<u32>> = BTreeMap::new();
    for Shard { index, of, stages } in shards {
        layouts.entry((of, stages)).or_default().insert(index);
    }
    layouts.iter().any(|((shard_count, _), indexes)| indexes.len() == *shard_count as usize)
}
