//! Uses the cost model (`view.pricing`) to choose how many ranks train, in which order, and under
//! `sharding = "auto"` in which *layout*: the numbers of replicas and shards (GR).

use std::collections::{BTreeMap, BTreeSet};

use job_types::NodeId;
use layouts::{
    cost::{Candidate, order},
    mesh::Mesh,
};

use crate::{
    plan::Member,
    planner::{
        cover, holdings,
        progress::is_training,
        ranks::{has_leaver, is_suspect, workers_of_plan},
        view::View,
    },
    state::{JobState, suspicion::among},
};

/// The best mesh of at most `ranks` ranks, if they can form one.
pub(super) fn mesh(state: &JobState, ranks: u32) -> Option<Mesh> {
    state.spec.parallel.fit(state.spec.sharding, ranks, state.micro_batches)
}

/// The layout of a new mesh of at most so many ranks.
pub(super) fn of(state: &JobState, view: &View, ranks: usize) -> Option<Mesh> {
    let ranks = ranks as u32;
    match view.pricing.auto() {
        Some((costs, given)) => costs.choose(ranks..=ranks, given),
        None => mesh(state, ranks),
    }
}

/// The layout of a plan. Ranks that save or hand over keep their shards, to meet their deadline.
pub(super) fn planned(
    state: &JobState,
    view: &View,
    members: &[Member],
    only_saves: bool,
) -> Option<Mesh> {
    let hurries = only_saves || has_leaver(state, members);
    let is_same = members.iter().map(|member| &member.worker).eq(&state.sealed_members);
    let kept = if hurries && is_same { state.sealed_mesh() } else { None };
    kept.or_else(|| of(state, view, members.len()))
}

/// Orders the candidates by node for [`size`], which drops them from the end: first nodes that lack
/// a worker, then joiners, and then equally many of each zone.
pub(super) fn prioritize(state: &JobState, view: &View, candidates: &mut Vec<Member>) {
    let Some((costs, _)) = view.pricing.calibrated().and(view.pricing.auto()) else { return };
    let mut nodes = Vec::<Vec<Member>>::new();
    let mut places = BTreeMap::<NodeId, usize>::new();
    for member in candidates.drain(..) {
        let place = *places.entry(member.worker.node.clone()).or_insert(nodes.len());
        nodes.resize_with(nodes.len().max(place + 1), Vec::new);
        nodes[place].push(member);
    }
    let trains = among(workers_of_plan(state));
    let mut nodes_per_zone = BTreeMap::<_, usize>::new();
    let mut keyed = Vec::from_iter(nodes.into_iter().map(|node| {
        let in_zone = nodes_per_zone.entry(view.pricing.zone(&node[0].worker.node)).or_default();
        *in_zone += 1;
        let lacks_worker = node.len() < costs.machine.ranks as usize;
        ((lacks_worker, !trains(&node[0].worker), *in_zone), node)
    }));
    keyed.sort_by_key(|(key, _)| *key);
    let mut nodes = keyed.into_iter().map(|(_, node)| node).collect();
    cover::holders_first(state, view, &mut nodes);
    candidates.extend(nodes.into_iter().flatten());
}

/// How many of the first `candidates` train fastest. Only `auto` leaves out ranks that hold state,
/// and only if the others hold every shard.
pub(super) fn size(state: &JobState, view: &View, candidates: &[Member]) -> usize {
    let Some((costs, given)) = view.pricing.calibrated() else { return candidates.len() };
    let most = candidates.len();
    // SDC-1: a standby may be needed to outvote a faulty node.
    let suspects = candidates.iter().any(|member| is_suspect(state, &member.worker.node));
    if suspects || view.corruption(state).is_some() {
        return most;
    }
    // A second node keeps the state alive.
    let min_nodes = state.spec.min_nodes.max(2) as usize;
    let mut nodes = BTreeSet::new();
    let ranks_of_min_nodes = candidates.iter().position(|member| {
        nodes.insert(&member.worker.node);
        nodes.len() > min_nodes
    });
    let fastest = |least: usize| {
        // The cost model ignores RL rollouts, which need a rank for each of their batches.
        let least = least.max(most.min(view.settings.rollout_batches() as usize));
        let ranks = least.max(ranks_of_min_nodes.unwrap_or(most)) as u32..=most as u32;
        costs.choose(ranks, given).map_or(most, |mesh| mesh.ranks() as usize)
    };
    let holds = among(state.holders().chain(workers_of_plan(state)));
    let holders = candidates.iter().rposition(|of| holds(&of.worker)).map_or(0, |last| last + 1);
    let may_shrink = costs.model.auto && state.is_sealed() && is_training(state, view);
    let Some(plan) = state.plan.as_ref().filter(|_| may_shrink) else { return fastest(holders) };
    let loses_state = |size: &usize| {
        *size < holders && !holdings::hold_throughout(state, view, plan, &candidates[..*size])
    };
    match fastest(0) {
        size if loses_state(&size) => {
            // Bisect, in whole nodes, for the fewest ranks that still hold every shard.
            let sizes = Vec::from_iter((size..holders).step_by(costs.machine.ranks as usize));
            fastest(sizes.get(sizes.partition_point(loses_state)).copied().unwrap_or(holders))
        }
        size => size,
    }
}

/// Puts the nodes of `members` in rank order. With a fixed sharding in one zone, the order stays.
pub(super) fn arrange(state: &JobState, view: &View, members: &mut Vec<Member>) {
    let known = view.pricing.known().map(|(costs, _)| costs);
    let Some(costs) = known.filter(|costs| costs.model.auto || costs.machine.zones > 1) else {
        return;
    };
    let Some(next) = of(state, view, members.len()) else { return };
    let current = state.mesh();
    let ranks = BTreeMap::from_iter(workers_of_plan(state).zip(0_u32..));
    if next == current && members.iter().all(|member| ranks.contains_key(&member.worker)) {
        return members.sort_by_cached_key(|member| ranks[&member.worker]);
    }
    let nodes = Vec::from_iter(members.chunk_by(|a, b| a.worker.node == b.worker.node));
    let candidates = nodes.iter().map(|node| Candidate {
        ranks: node.len() as u32,
        zone: view.pricing.zone(&node[0].worker.node),
        shard: ranks.get(&node[0].worker).map(|rank| current.shard(*rank)),
    });
    let order = order(next, costs.machine.ranks, &Vec::from_iter(candidates));
    *members = order.into_iter().flat_map(|at| nodes[at]).cloned().collect();
}

/// Whether the state fits on the devices of these ranks. One that holds such a shard proves it.
pub(super) fn has_room(state: &JobState, view: &View, savers: &[Member]) -> bool {
    let Some(mesh) = of(state, view, savers.len()) else { return false };
    let mut held = savers.iter().filter_map(|of| holdings::of(state, view, &of.worker).answer);
    held.any(|of| of.lineage.is_some() && of.shard.layout() == mesh.shard(0).layout())
        || is_no_larger(state, mesh)
        || view.pricing.holds_state(mesh)
}

/// Whether `mesh` has the newest plan's stages in at least as many shards, so no rank holds more.
pub(super) fn is_no_larger(state: &JobState, mesh: Mesh) -> bool {
    let has_mesh = state.plan.as_ref().is_some_and(|plan| !plan.members.is_empty());
    let new = mesh.shard(0);
    let old = state.mesh().shard(0);
    has_mesh && new.stages == old.stages && new.of >= old.of
}
