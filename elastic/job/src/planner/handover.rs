//! A graceful departure loses no step (STOP-1).
//!
//! A plan drops a leaving rank only if the other ranks hold every shard, peer copies included, and
//! can train on. Otherwise the current mesh saves a checkpoint first, which the next one restores.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    NodeId, Step,
    plan::{Member, Plan, Purpose, Restore, Shard, WorkerRef},
    planner::{
        Observed, View, checkpoints,
        mesh::{can_save, is_leaving},
    },
    report::{WorkerReport, WorkerState},
    state::JobState,
};

/// The checkpoint that a generation was planned for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Save<'a> {
    Pending,
    /// Committed, or there is nothing to save.
    Done,
    Failed(Step, &'a str),
}

/// `None` if the newest generation was planned to train.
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
pub(super) fn must_save(state: &JobState, view: &Observed, heirs: &[Member]) -> bool {
    let Some(plan) = state.plan.as_ref().filter(|_| state.spec.checkpoints) else { return false };
    if matches!(save(state, view), Some(Save::Done | Save::Failed(..))) {
        return false;
    }
    if plan.members.is_empty() {
        let at_risk = |name| is_leaving(state, name) && holds_unsaved(state, view, name);
        return state.nodes.keys().any(at_risk);
    }
    if state.preemptions_in_a_row > state.spec.max_preemptions {
        // The job is about to fail.
        return true;
    }
    plan.members.iter().any(|member| is_leaving(state, &member.worker.node))
        && !hold_every_shard(state, view, plan, heirs)
}

/// Whether a node may hold unsaved steps of a job that a failure has left waiting for nodes.
pub(super) fn holds_unsaved(state: &JobState, view: &View, name: &NodeId) -> bool {
    let Some(plan) = state.plan.as_ref().filter(|plan| plan.failure) else { return false };
    let saved = state.checkpoints.keys().next_back().copied().unwrap_or_default();
    let holds = |report: &WorkerReport| {
        let answer = report.sealed.as_ref().filter(|sealed| sealed.generation == plan.generation);
        report.state == WorkerState::Ready
            && answer.is_none_or(|sealed| sealed.position.step() > Some(saved))
    };
    let workers = state.sealed_members.iter().filter(|worker| worker.node == *name);
    workers.filter_map(|worker| view.worker(state, worker)).any(holds) && can_save(state, view)
}

/// Until the generation has restored, its ranks may end up in the old or in the new layout.
pub(super) fn hold_every_shard(
    state: &JobState,
    view: &Observed,
    plan: &Plan,
    heirs: &[Member],
) -> bool {
    let Some(seal) = &state.seal else { return false };
    let heirs: BTreeSet<&WorkerRef> = heirs.iter().map(|heir| &heir.worker).collect();
    let staying = (0..).zip(&plan.members).filter(|(_, member)| heirs.contains(&member.worker));
    let report = |member: &Member| view.worker(state, &member.worker);
    let restored = plan.members.iter().filter_map(report).any(|report| {
        report.resumed.is_some_and(|timing| timing.generation == plan.generation)
            || report.progress.is_some_and(|progress| progress.generation == plan.generation)
    });
    let old_layout = match &seal.restore {
        Restore::Live { receivers, .. } if !restored => {
            let holders = staying.clone().filter(|(rank, _)| !receivers.contains(rank));
            is_complete(holders.flat_map(|(_, held)| {
                let own = report(held).and_then(|report| Some(report.sealed.as_ref()?.shard));
                view.shards(state, &held.worker).iter().copied().chain(own)
            }))
        }
        _ => true,
    };
    let mesh = state.mesh();
    let health = staying.clone().filter_map(|(_, member)| view.health(state, &member.worker));
    let protecting = health.filter(|health| health.tolerance_in(plan.generation).is_some());
    let copies = protecting.flat_map(|health| health.shards.iter().copied());
    old_layout && is_complete(staying.map(|(rank, _)| mesh.shard(rank)).chain(copies))
}

pub(super) fn is_complete(shards: impl Iterator<Item = Shard>) -> bool {
    let mut layouts: BTreeMap<(u32, u32), BTreeSet<u32>> = BTreeMap::new();
    for Shard { index, of, stages } in shards {
        layouts.entry((of, stages)).or_default().insert(index);
    }
    layouts.iter().any(|((of, _), indexes)| indexes.len() == *of as usize)
}
