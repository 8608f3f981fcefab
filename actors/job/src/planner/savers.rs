//! Which ranks save the state, when a generation is formed only for that.

use std::collections::{BTreeMap, BTreeSet};

use job_types::NodeId;

use crate::{
    plan::{Member, WorkerRef},
    planner::{
        absence, exclusion, holdings, layout, memory, mesh, pool, progress,
        ranks::{
            distinct_nodes, has_notice, has_writer, is_leaving, members, non_writers, staying,
            workers_of_plan,
        },
        view::View,
        writers,
    },
    state::{JobState, Phase, suspicion::among},
};

struct Search<'a> {
    state: &'a JobState,
    view: &'a View,
    /// See [`holders`].
    holders: Vec<Member>,
}

type Candidate = fn(&Search) -> Option<Vec<Member>>;

/// The meshes that may save, the best first. Each is `None` unless it holds the state, and can
/// write it or hand it over to ranks that can.
const CANDIDATES: &[Candidate] = &[
    before_failed_transfer,
    holders_that_all_write,
    only_writers,
    only_writers_that_stay,
    holders_with_a_writer,
    best_to_train,
    holders_and_standbys_that_write,
];

/// The ranks that save the state. There are none if it is safer in the memory of those that stay.
pub(super) fn savers(state: &JobState, view: &View) -> Vec<Member> {
    // STOP-3: once the nodes that stay hold every shard, only `elastic stop` may risk that.
    let may_wait = state.phase != Phase::Stopping || state.stopped_by_departures();
    let is_safe =
        may_wait && holdings::hold_now(state, view, &staying(state, &pool::ready(state, view)));
    candidates(state, view)
        .find(|ranks| !is_safe || is_harmless(state, view, ranks))
        .unwrap_or_else(|| on_staying_nodes(state, view))
}

/// Those of the [`CANDIDATES`] that exist, whether or not their resharding is a risk.
pub(super) fn candidates<'a>(
    state: &'a JobState,
    view: &'a View,
) -> impl Iterator<Item = Vec<Member>> {
    let search = Search { state, view, holders: holders(state, view) };
    CANDIDATES.iter().filter_map(move |candidate| candidate(&search))
}

/// MEM-2: a transfer has run out of memory, and the last mesh needs none, or the smallest.
fn before_failed_transfer(&Search { state, view, .. }: &Search) -> Option<Vec<Member>> {
    memory::survivors(state, view)
}

fn holders_that_all_write(Search { state, holders, .. }: &Search) -> Option<Vec<Member>> {
    non_writers(state, holders).is_empty().then(|| holders.clone())
}

fn only_writers(&Search { state, view, .. }: &Search) -> Option<Vec<Member>> {
    without_handover(state, view, all_writers(state, view))
}

/// They save where a mesh of all writers would give shards back to a warned node.
fn only_writers_that_stay(&Search { state, view, .. }: &Search) -> Option<Vec<Member>> {
    without_handover(state, view, staying_writers(state, view))
        .filter(|ranks| holdings::hold_now(state, view, ranks))
}

/// The `ranks`, if they have room for the state and need nothing from the non-writers.
fn without_handover(state: &JobState, view: &View, ranks: Vec<Member>) -> Option<Vec<Member>> {
    let can_save = layout::has_room(state, view, &ranks)
        && writers::hold_all_that_others_do(state, view, &ranks);
    can_save.then_some(ranks)
}

/// Its non-writers hand over first.
fn holders_with_a_writer(Search { state, holders, .. }: &Search) -> Option<Vec<Member>> {
    has_writer(state, holders).then(|| holders.clone())
}

fn best_to_train(&Search { state, view, .. }: &Search) -> Option<Vec<Member>> {
    let ranks = exclusion::wanted(state, view);
    let can_save =
        has_writer(state, &ranks) && writers::hold_all_that_others_do(state, view, &ranks);
    can_save.then_some(ranks)
}

/// All writers stand by and leave. They take ranks, so that the others can hand over to them.
/// Where that is impossible, the holders can only try to write.
fn holders_and_standbys_that_write(search: &Search) -> Option<Vec<Member>> {
    let &Search { state, view, ref holders } = search;
    if has_writer(state, holders) {
        return None;
    }
    let writers = all_writers(state, view);
    let ready = pool::ready(state, view);
    let nodes = writers.iter().map(|member| &member.worker.node).collect();
    with_newcomers(state, view, holders, &ready, &nodes).or_else(|| Some(holders.clone()))
}

/// Whether these ranks have room for the state, and no shard would go back to a warned node.
fn is_harmless(state: &JobState, view: &View, ranks: &[Member]) -> bool {
    if memory::in_place(state, view, ranks).is_some() {
        return true;
    }
    let has_handed_over = state.sealed_to_save && !state.leavers().is_empty();
    let moves_shards = ranks.iter().map(|member| &member.worker).ne(&state.sealed_members)
        || (!state.is_sealed() && !progress::has_restored(state, view))
        || (has_handed_over && writers::hand_over_first(state, view, ranks));
    let is_mixed = has_notice(state, ranks) && !staying(state, ranks).is_empty();
    !(moves_shards && is_mixed) && layout::has_room(state, view, ranks)
}

/// The mesh of the nodes that stay, if it can save alone. It has non-writers only if it needs their
/// shards.
pub(super) fn on_staying_nodes(state: &JobState, view: &View) -> Vec<Member> {
    let mut meshes = vec![exclusion::wanted(state, view)];
    if !non_writers(state, &meshes[0]).is_empty() {
        meshes.insert(0, staying_writers(state, view));
    }
    meshes.into_iter().find(|ranks| can_save_alone(state, view, ranks)).unwrap_or_default()
}

fn can_save_alone(state: &JobState, view: &View, ranks: &[Member]) -> bool {
    has_writer(state, ranks)
        && holdings::hold_now(state, view, ranks)
        && layout::has_room(state, view, ranks)
}

/// The ranks that hold the state, leaving ones and non-writers included: the current mesh if it is
/// intact, so that no shard has to move.
fn holders(state: &JobState, view: &View) -> Vec<Member> {
    // Going back to a mesh without a writer would undo the handover that makes a save possible.
    if let Some(members) = outgoing(state, view)
        && has_writer(state, &members)
    {
        return members;
    }
    let able: BTreeSet<Member> = pool::able(state, view).workers.into_iter().collect();
    let current = members(state);
    let is_intact = !current.is_empty() && current.iter().all(|member| able.contains(member));
    if !is_intact || !absence::returned(state, view).is_empty() {
        return mesh::best(state, view, pool::ready(state, view), true);
    }
    // STOP-3: a mesh that is still shrinking would only delay its save, and then have fewer links.
    if state.sealed_to_save || !progress::is_transferring(state, view) {
        return current.to_vec();
    }
    let is_member = among(workers_of_plan(state));
    let is_current = holdings::is_current(state, view);
    let was_just_dropped = |worker: &WorkerRef| {
        let row = holdings::of(state, view, worker);
        is_leaving(state, &worker.node) && row.step().is_some() && is_current(&row)
    };
    let mut holders = pool::ready(state, view);
    holders.retain(|member| is_member(&member.worker) || was_just_dropped(&member.worker));
    if holders.len() > current.len() {
        mesh::best(state, view, holders, true)
    } else {
        current.to_vec()
    }
}

/// The mesh that an unsealed plan is about to replace, if it is intact. It still holds the shards.
pub(super) fn outgoing(state: &JobState, view: &View) -> Option<Vec<Member>> {
    state.plan.as_ref().filter(|plan| !plan.members.is_empty() && !plan.breaks_mesh())?;
    // STOP-3: a warned rank that has yet to receive its shard would only take it from a holder.
    let is_useless = |worker: &WorkerRef| {
        state.is_preempted(&worker.node)
            && view.worker(state, worker).is_some()
            && !holdings::of(state, view, worker).has_state()
    };
    let ranks = &state.sealed_members;
    if state.is_sealed() || ranks.is_empty() || ranks.iter().any(is_useless) {
        return None;
    }
    let able = pool::able(state, view).workers;
    let able: BTreeMap<_, _> = able.iter().map(|member| (&member.worker, member)).collect();
    state.sealed_members.iter().map(|worker| able.get(worker).copied().cloned()).collect()
}

/// The best mesh of the ready workers on nodes that can write, leaving ones included.
pub(super) fn all_writers(state: &JobState, view: &View) -> Vec<Member> {
    mesh_of_writers(state, view, pool::ready(state, view))
}

fn staying_writers(state: &JobState, view: &View) -> Vec<Member> {
    mesh_of_writers(state, view, staying(state, &pool::ready(state, view)))
}

fn mesh_of_writers(state: &JobState, view: &View, mut workers: Vec<Member>) -> Vec<Member> {
    workers.retain(|member| state.is_writer(&member.worker.node));
    let with_leavers = true;
    mesh::best(state, view, workers, with_leavers)
}

/// A mesh of the `members` and the `newcomers`. If it has no room for all of them, the newcomers
/// replace leavers whose shards the others hold too. If they cannot, further workers fill the mesh
/// up to a size that has a place for them.
pub(super) fn with_newcomers(
    state: &JobState,
    view: &View,
    members: &[Member],
    ready: &[Member],
    newcomers: &BTreeSet<&NodeId>,
) -> Option<Vec<Member>> {
    if newcomers.is_empty() {
        return None;
    }
    let is_new = |member: &&Member| newcomers.contains(&member.worker.node);
    let mesh_with = |old: &[Member]| {
        let mut workers = Vec::from_iter(old.iter().chain(ready.iter().filter(is_new)).cloned());
        workers.sort();
        let with_leavers = true;
        mesh::best(state, view, workers, with_leavers)
    };
    let planned = BTreeSet::from_iter(members);
    let hold_state = |ranks: &[Member]| {
        let old = ranks.iter().filter(|member| planned.contains(member));
        holdings::is_complete(holdings::shards(state, view, old))
    };
    let all = mesh_with(members);
    let added_nodes = distinct_nodes(&all).saturating_sub(distinct_nodes(members));
    let mut unplaced = newcomers.len().saturating_sub(added_nodes);
    let mut kept = members.to_vec();
    for node in BTreeSet::from_iter(members.iter().map(|member| &member.worker.node)) {
        if unplaced == 0 || !is_leaving(state, node) {
            continue;
        }
        let rest = Vec::from_iter(kept.iter().filter(|rank| rank.worker.node != *node).cloned());
        if hold_state(&rest) {
            kept = rest;
            unplaced -= 1;
        }
    }
    let helps = |ranks: &Vec<Member>| hold_state(ranks) && ranks.iter().any(|rank| is_new(&rank));
    let spare = ready.iter().filter(|member| !planned.contains(member) && !is_new(member));
    let larger = spare.scan(members.to_vec(), |workers, member| {
        workers.push(member.clone());
        Some(mesh_with(workers))
    });
    std::iter::once(mesh_with(&kept)).chain(larger).find(helps)
}
