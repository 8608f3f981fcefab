//! Which ranks save the state, when a generation is formed only for that.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    NodeId,
    plan::Member,
    planner::{
        absence, exclusion, holdings, layout, mesh, pool, progress,
        ranks::{
            distinct_nodes, has_notice, has_writer, is_leaving, members, non_writers, staying,
        },
        view::View,
        writers,
    },
    state::Phase,
    unstable::JobState,
};

/// The ranks that save the state. There are none if it is safer in the memory of those that stay.
pub(super) fn savers(state: &JobState, view: &View) -> Vec<Member> {
    let usual = usual_savers(state, view); // Normally the current mesh, leavers included.
    let heirs = staying(state, &pool::ready(state, view));
    let may_wait = state.phase != Phase::Stopping || state.stopped_by_departures();
    if !may_wait || !holdings::hold_now(state, view, &heirs) {
        return usual;
    }
    let has_handed_over = state.sealed_to_save && !state.leavers().is_empty();
    let moves_shards = usual.iter().map(|member| &member.worker).ne(&state.sealed_members)
        || (!state.is_sealed() && !progress::has_restored(state, view))
        || (has_handed_over && writers::hand_over_first(state, view, &usual));
    let is_mixed = has_notice(state, &usual) && !staying(state, &usual).is_empty();
    let gives_shards_back = moves_shards && is_mixed;
    if !gives_shards_back && layout::has_room(state, view, &usual) {
        return usual;
    }
    staying_savers(state, view)
}

/// The mesh of the nodes that stay, if it can save alone. It has non-writers only if it needs their
/// shards.
pub(super) fn staying_savers(state: &JobState, view: &View) -> Vec<Member> {
    let mut meshes = vec![exclusion::wanted(state, view)];
    if !non_writers(state, &meshes[0]).is_empty() {
        let mut ready = staying(state, &pool::ready(state, view));
        ready.retain(|member| state.is_writer(&member.worker.node));
        let with_leavers = true;
        meshes.insert(0, mesh::best(state, view, ready, with_leavers));
    }
    let can_save = |ranks: &Vec<Member>| {
        has_writer(state, ranks)
            && holdings::hold_now(state, view, ranks)
            && layout::has_room(state, view, ranks)
    };
    meshes.into_iter().find(can_save).unwrap_or_default()
}

/// The ranks that save in place of the [`holders`]: only writers, if they hold the state.
pub(super) fn usual_savers(state: &JobState, view: &View) -> Vec<Member> {
    let usual = holders(state, view);
    if non_writers(state, &usual).is_empty() {
        return usual;
    }
    let writers = all_writers(state, view);
    if layout::has_room(state, view, &writers)
        && writers::hold_all_that_others_do(state, view, &writers)
    {
        return writers;
    }
    if has_writer(state, &usual) {
        return usual;
    }
    let best_to_train = exclusion::wanted(state, view);
    if has_writer(state, &best_to_train)
        && writers::hold_all_that_others_do(state, view, &best_to_train)
    {
        return best_to_train;
    }
    // All writers stand by and leave. They take ranks, so that the others can hand over to them.
    let ready = pool::ready(state, view);
    let nodes = writers.iter().map(|member| &member.worker.node).collect();
    with_newcomers(state, view, &usual, &ready, &nodes).unwrap_or(usual)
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
    let mut holders = pool::ready(state, view);
    holders.retain(|member| current.contains(member) || was_just_dropped(state, view, member));
    if holders.len() > current.len() {
        mesh::best(state, view, holders, true)
    } else {
        current.to_vec()
    }
}

/// Whether a leaver still holds the step that a training mesh is resharding without it.
fn was_just_dropped(state: &JobState, view: &View, member: &Member) -> bool {
    let step = holdings::of(state, view, &member.worker).step();
    is_leaving(state, &member.worker.node)
        && step.is_some_and(|step| step.next() >= state.committed)
        && !state.sealed_to_save
        && progress::is_transferring(state, view)
}

/// The mesh that an unsealed plan is about to replace, if it is intact. It still holds the shards.
pub(super) fn outgoing(state: &JobState, view: &View) -> Option<Vec<Member>> {
    state.plan.as_ref().filter(|plan| !plan.members.is_empty() && !plan.breaks_mesh())?;
    if state.is_sealed() || state.sealed_members.is_empty() {
        return None;
    }
    let able = pool::able(state, view).workers;
    let able: BTreeMap<_, _> = able.iter().map(|member| (&member.worker, member)).collect();
    state.sealed_members.iter().map(|worker| able.get(worker).copied().cloned()).collect()
}

/// The best mesh of the ready workers on nodes that can write, leaving ones included.
pub(super) fn all_writers(state: &JobState, view: &View) -> Vec<Member> {
    let mut ready = pool::ready(state, view);
    ready.retain(|member| state.is_writer(&member.worker.node));
    let with_leavers = true;
    mesh::best(state, view, ready, with_leavers)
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
