//! Uses the cost model (`view.pricing`) to choose how many ranks train, in which order, and under
//! `sharding = "auto"` in which *layout*: the numbers of replicas and shards (GR).

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    NodeId,
    mesh::Mesh,
    plan::{Member, Plan, Timestamp},
    planner::{
        cover, growth, handover,
        health::is_suspect,
        memory,
        mesh::{is_leaving, is_training, mesh, ready, wanted, workers_of_plan},
        view::View,
    },
    state::{plan_cause::LAYOUT_CHANGES, suspicion::among},
    unstable::{
        JobState,
        cost::{Candidate, order, saves},
    },
};

/// The share of a step that a plan must save, if it changes nothing but the layout.
pub(super) const MIN_SAVING: f64 = 0.07;
/// At most [`LAYOUT_CHANGES`] such plans in this time, or a wrong estimate could keep resharding.
const CHANGE_WINDOW_MICROS: u64 = 6 * 3600 * 1_000_000;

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
    let hurries = only_saves || members.iter().any(|member| is_leaving(state, &member.worker.node));
    let is_same = members.iter().map(|member| &member.worker).eq(&state.sealed_members);
    let kept = if hurries && is_same { state.sealed_mesh() } else { None };
    let old = memory::old_mesh(state, view).filter(|(ranks, _)| only_saves && ranks == members);
    old.map(|(_, mesh)| mesh).or(kept).or_else(|| of(state, view, members.len()))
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
        let least = least.max(most.min(view.settings.rollout_batches as usize));
        let ranks = least.max(ranks_of_min_nodes.unwrap_or(most)) as u32..=most as u32;
        costs.choose(ranks, given).map_or(most, |mesh| mesh.ranks() as usize)
    };
    let holds = among(state.holders().chain(workers_of_plan(state)));
    let holders = candidates.iter().rposition(|of| holds(&of.worker)).map_or(0, |last| last + 1);
    let may_shrink = costs.model.auto && state.is_sealed() && is_training(state, view);
    let Some(plan) = state.plan.as_ref().filter(|_| may_shrink) else { return fastest(holders) };
    let loses_state = |size: &usize| {
        *size < holders && !handover::hold_every_shard(state, view, plan, &candidates[..*size])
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

/// Whether the `wanted` ranks, which all train already, are worth a new layout.
pub(super) fn improves(state: &JobState, view: &View, plan: &Plan, wanted: &[Member]) -> bool {
    let step = view.pricing.step_seconds(plan.generation);
    let Some(((costs, given), step)) = view.pricing.auto().zip(step) else { return false };
    let Some(next) = of(state, view, wanted.len()) else { return false };
    let [before, after] = [state.mesh(), next].map(|mesh| costs.score(mesh, given));
    // Without a probe, the estimates may be far below the real step.
    let [before, after] = [before, after].map(|time| time + (step - before).max(0.0));
    let is_recent = |at: &&Timestamp| view.clock.0.saturating_sub(at.0) < CHANGE_WINDOW_MICROS;
    saves(before, after, MIN_SAVING)
        && state.layout_changes.iter().filter(is_recent).count() < LAYOUT_CHANGES
        && growth::pays(state, view, before, after)
        && handover::hold_every_shard(state, view, plan, wanted)
}

/// For the console, once the current mesh is measured: why ranks stand by, and which keys
/// would make it much faster.
pub(crate) fn notes(
    state: &JobState,
    view: &View,
    with_hints: bool,
) -> Option<(Option<String>, Vec<String>)> {
    let is_measured = view.pricing.step_seconds(state.generation()).is_some();
    let (costs, given) = view.pricing.calibrated().filter(|_| is_measured)?;
    let mesh = state.mesh();
    let per_node = costs.machine.ranks;
    let most = (ready(state, view).len() as u32).min(state.spec.max_nodes.saturating_mul(per_node));
    let all = of(state, view, most as usize)?;
    let [step, larger] = [mesh, all].map(|mesh| costs.price(mesh).seconds(given.speeds));
    let stands_by = larger > step && wanted(state, view).len() < all.ranks() as usize;
    let standby = (stands_by && mesh.ranks() < all.ranks()).then(|| {
        format!(
            "{} of {} ranks train, and the rest stand by: with all, a step would take an estimated \
             {larger:.2} s instead of {step:.2} s",
            mesh.ranks(),
            all.ranks(),
        )
    });
    let least = state.spec.min_nodes.max(2).saturating_mul(per_node);
    Some((standby, if with_hints { costs.hints(mesh, least..=most, given) } else { Vec::new() }))
}
