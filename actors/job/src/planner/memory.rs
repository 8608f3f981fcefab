//! Answers a rank that has run out of memory. It gets a smaller layout, or else a save before it
//! tries for the last time (MEM-1). If it ran out before a new mesh's first step, the change is
//! undone (MEM-2): the joiners stand by, or the last mesh saves.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use job_types::NodeId;

use crate::{
    measurements::Shortage,
    plan::{Member, Purpose},
    planner::{
        holdings, layout, mesh,
        pool::{self, Exclusion, Pool, Reason},
        ranks::{by_node, members, non_writers, staying},
        uploads::{self, Save},
        view::View,
    },
    state::{JobState, LastMesh},
};

fn shortages(view: &View) -> impl Iterator<Item = (&NodeId, &Shortage)> {
    view.heartbeats().filter_map(|(name, beat)| Some((name, beat.shortage.as_ref()?)))
}

/// Whether a rank without a smaller layout waits for a save of its step. Undoing the change makes
/// that needless, which the `next` pool does if it has dropped a member for its memory.
pub(super) fn awaits_save(state: &JobState, view: &View, next: &Pool) -> bool {
    let is_due = |shortage: &Shortage| match uploads::planned_save(state, view) {
        None => shortage.generation == state.generation(),
        Some(save) => save == Save::Pending,
    };
    let is_dropped = |member: &Member| {
        matches!(next.reason(&member.worker.node), Some(Reason::OutOfMemory { .. }))
    };
    state.spec.checkpoints
        && shortages(view)
            .any(|(_, it)| it.retreat.from.is_none() && it.step > state.saved_step() && is_due(it))
        && !members(state).iter().any(is_dropped)
}

/// MEM-2: drops the joiners with which a mesh has not fit. A mesh that is larger than the failed one
/// gets a try, since each of its ranks may hold less.
pub(super) fn exclude_joiners(state: &JobState, view: &View, mut pool: Pool) -> Pool {
    let last = state.last_mesh.as_ref().map_or(&state.sealed_members, |last| &last.ranks);
    let marks = view.heartbeats().filter_map(|(name, beat)| Some((name, beat.failed_growth?)));
    let mut marks = Vec::from_iter(marks);
    // Dropping one joiner may leave a size that has failed too.
    marks.sort_by_key(|(_, (_, failed))| Reverse(*failed));
    for (name, (before, failed)) in marks {
        let fitting = last.len().max(before as usize);
        if !(fitting + 1..=failed as usize).contains(&pool.ranks(state, view).len()) {
            continue;
        }
        let old_nodes = BTreeSet::from_iter(last.iter().map(|worker| &worker.node));
        let joiners = match old_nodes.contains(name) {
            true => surplus_joiners(state, &pool.workers, &old_nodes, fitting),
            false => vec![name.clone()],
        };
        let reason = Reason::OutOfMemory { on: name.clone(), ranks: failed };
        let found = joiners.into_iter().map(|node| Exclusion { node, reason: reason.clone() });
        pool = pool.exclude(found.collect(), |all, rest| can_go_back(state, view, all, rest));
    }
    pool
}

/// The nodes beyond those that fill the `old_nodes` up to so many `ranks`.
fn surplus_joiners(
    state: &JobState,
    workers: &[Member],
    old_nodes: &BTreeSet<&NodeId>,
    ranks: usize,
) -> Vec<NodeId> {
    let (old, new): (Vec<_>, Vec<_>) = (staying(state, workers).into_iter())
        .partition(|member| old_nodes.contains(&member.worker.node));
    let mut total = old.len();
    let surplus = by_node(state, &new).filter(|(.., workers)| {
        total += *workers as usize;
        total > ranks
    });
    surplus.map(|(name, ..)| name.clone()).collect()
}

/// Whether the `rest` can train, and loses no step. If not, the failed mesh saves first.
fn can_go_back(state: &JobState, view: &View, all: &Pool, rest: &Pool) -> bool {
    let ranks = rest.ranks(state, view);
    let is_saved = state.last_mesh.is_some() && state.committed <= state.saved_step();
    pool::can_train(state, view, ranks)
        && (is_saved || !all.drops_holder(state, rest) || hold_state(state, view, ranks))
}

fn hold_state(state: &JobState, view: &View, ranks: &[Member]) -> bool {
    (before_failed_transfer(state, view).is_some() && holdings::hold_now(state, view, ranks))
        || state.plan.as_ref().is_some_and(|it| holdings::hold_throughout(state, view, it, ranks))
}

/// The last mesh, if its successor has run out of memory before any rank could free its old shards.
fn before_failed_transfer<'a>(state: &'a JobState, view: &View) -> Option<&'a LastMesh> {
    let sealed = state.chain.last()?.generation;
    shortages(view).find(|(_, it)| it.generation == sealed && it.in_transfer)?;
    state.last_mesh.as_ref()
}

/// After a failed transfer, what is left of the last mesh, if it can save. Leavers take part.
pub(super) fn survivors(state: &JobState, view: &View) -> Option<Vec<Member>> {
    let last = before_failed_transfer(state, view)?;
    let ready = pool::ready(state, view);
    let ready = BTreeMap::from_iter(ready.iter().map(|member| (&member.worker, member)));
    let mut ranks =
        Vec::from_iter(last.ranks.iter().filter_map(|it| ready.get(it).copied().cloned()));
    if ranks.len() < last.ranks.len() {
        ranks.sort();
        ranks = mesh::best(state, view, ranks, /* with_leavers */ true);
    }
    (non_writers(state, &ranks).is_empty() && hold_state(state, view, &ranks)).then_some(ranks)
}

/// The last mesh, if these are its ranks after a failed transfer. They can save in place.
pub(super) fn in_place<'a>(
    state: &'a JobState,
    view: &View,
    ranks: &[Member],
) -> Option<&'a LastMesh> {
    before_failed_transfer(state, view)
        .filter(|last| ranks.iter().map(|it| &it.worker).eq(&last.ranks))
}

/// The reason for the `next` plan, if a rank has run out of memory in the newest one.
pub(super) fn reason(state: &JobState, view: &View, next: (Purpose, &[Member])) -> Option<String> {
    let (node, shortage) = shortages(view).find(|(_, it)| it.generation == state.generation())?;
    let (purpose, ranks) = next;
    let price = || {
        let (costs, _) = view.pricing.known()?;
        Some(costs.price(layout::planned(state, view, ranks, false)?).tradeoffs())
    };
    let remedy = match (purpose, shortage.retreat.from.zip(price())) {
        (Purpose::SaveAndStop, _) => "saves before it tries again".into(),
        (Purpose::Train, Some((failed, next))) => failed.given_up(next),
        (Purpose::Train, None) if ranks.len() >= members(state).len() => "tries again".into(),
        (Purpose::Train, None) => "goes on with fewer ranks".into(),
    };
    Some(format!("node {node} has too little memory, so the job {remedy}"))
}
