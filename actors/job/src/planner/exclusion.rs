//! Which nodes are kept out of a mesh that trains, and why.
//!
//! Detectors such as [`slow`] only name nodes. Those are dropped from the [`Pool`] only if the job
//! [can do without](Pool::can_shrink_to) them.
//!
//! A bad host differs in one way. It is worth a transfer or a save to get its shards off it, so it
//! stays in the pool and is drained like a node that leaves ([`JobState::stays_out`]).

use std::collections::BTreeSet;

use job_types::NodeId;

use crate::{
    plan::Member,
    planner::{
        growth, memory,
        pool::{Exclusion, Pool, Reason, eligible},
        ranks::{by_node, has_writer, is_leaving, is_suspect, workers_of_plan},
        step_time::step_time,
        view::View,
        writers,
    },
    state::{JobState, Node, suspicion::among},
};

/// The ranks of the best mesh, in rank order: at most `max_nodes` nodes and no
/// more ranks than the mesh has places, those that hold the training state first,
/// different parts of it before the same; the rest stands by. Leaving nodes are not in it, except when nobody who stays has
/// the state: then they hand it over before they go.
pub(super) fn wanted(state: &JobState, view: &View) -> Vec<Member> {
    fastest(state, view).ranks(state, view).to_vec()
}

/// The [`eligible`] workers, less those of non-writers, of slow, unproven or incomplete nodes, and
/// of joiners that do not fit.
pub(super) fn fastest(state: &JobState, view: &View) -> Pool {
    let is_possible = |all: &Pool, rest: &Pool| all.can_shrink_to(state, view, rest);
    let is_faster =
        |all: &Pool, rest: &Pool| is_possible(all, rest) && is_slower(state, view, all, rest);
    let pool = exclude_non_writers(state, view, eligible(state, view));
    let pool = pool.exclude(slow(view), is_faster);
    let unproven = unproven(state, view, &pool.workers);
    let pool = pool.exclude(unproven, is_possible);
    let incomplete = incomplete(state, view, &pool.workers);
    // Try to drop the incomplete standbys, then the incomplete members, and then both together.
    let (members, others) =
        incomplete.iter().cloned().partition(|found| trains(state, &found.node));
    let pool = [others, members, incomplete]
        .into_iter()
        .fold(pool, |pool, found| pool.exclude(found, is_faster));
    memory::exclude_joiners(state, view, pool)
}

/// Drops the nodes that cannot write. If some must stay, drops them one at a time until the mesh
/// has room for a writer, to which the rest can hand over.
fn exclude_non_writers(state: &JobState, view: &View, pool: Pool) -> Pool {
    let mut found = non_writers(state, &pool.workers);
    if found.is_empty() {
        return pool;
    }
    // If only one node can write, a non-writer may stay to hold its peer copies.
    let partner = writers::partner(state, view, &pool.workers);
    found.retain(|exclusion| Some(&exclusion.node) != partner.as_ref());
    let others_train =
        |_: &Pool, rest: &Pool| writers::can_train_alone(state, view, rest.ranks(state, view));
    let mut pool = pool.exclude(found.clone(), others_train);
    for one in found {
        if !has_writer(state, &pool.workers) || has_writer(state, pool.ranks(state, view)) {
            break;
        }
        pool = pool.exclude(vec![one], others_train);
    }
    pool
}

/// Whether the best mesh of `all` workers is slower than that of the `rest`.
fn is_slower(state: &JobState, view: &View, all: &Pool, rest: &Pool) -> bool {
    let with = all.ranks(state, view);
    let without = rest.ranks(state, view);
    if with == without {
        return true;
    }
    // Dropping a healthy node from an intact mesh must save a margin. Unlike a straggler, it
    // has no backoff that would keep a wrong estimate from moving it in and out.
    let is_ready = among(all.workers.iter().map(|member| &member.worker));
    let breaks_up_mesh = workers_of_plan(state).all(is_ready)
        && all
            .dropped_in(rest)
            .iter()
            .any(|new| new.reason.is_healthy() && trains(state, &new.node));
    let margin = if breaks_up_mesh { growth::MIN_SAVING } else { 0.0 };
    match (step_time(state, view, with), step_time(state, view, without)) {
        (Some(with), Some(without)) => without < (1.0 - margin) * with,
        _ => false,
    }
}

fn trains(state: &JobState, name: &NodeId) -> bool {
    workers_of_plan(state).any(|worker| worker.node == *name)
}

/// In a storm of preemptions, each further node is a further way to lose the mesh. The newest nodes
/// stand by, but at most half of all, because a smaller mesh also has longer steps.
fn unproven(state: &JobState, view: &View, workers: &[Member]) -> Vec<Exclusion> {
    let Some(probation) = state.incidents.churn.probation(view.clock) else {
        return Vec::new();
    };
    let ranks = state.holders().chain(workers_of_plan(state));
    let members: BTreeSet<&NodeId> = ranks.map(|worker| &worker.node).collect();
    let mut nodes = Vec::from_iter(by_node(state, workers));
    nodes.retain(|(name, ..)| !is_leaving(state, name));
    let spare = nodes.len().saturating_sub(state.spec.min_nodes as usize).min(nodes.len() / 2);
    let age = |name| view.heard.get(name).map(|heard| view.now.saturating_sub(heard.first_heard));
    nodes.retain(|(name, ..)| !members.contains(name) && age(*name) < Some(probation));
    nodes.sort_by_key(|(_, node, _)| node.incarnation);
    let newest = nodes.into_iter().rev().take(spare);
    newest.map(|(name, ..)| Exclusion { node: name.clone(), reason: Reason::Unproven }).collect()
}

fn non_writers(state: &JobState, workers: &[Member]) -> Vec<Exclusion> {
    if state.non_writers().is_empty() {
        return Vec::new();
    }
    let exclusion = |(name, _, ready): (&NodeId, &Node, u32)| {
        let why = state.non_writers().get(name)?.clone();
        Some(Exclusion { node: name.clone(), reason: Reason::CannotWrite { ready, why } })
    };
    by_node(state, workers).filter_map(exclusion).collect()
}

/// The nodes with a worker that asks to be replaced, or with a slow link.
fn slow(view: &View) -> Vec<Exclusion> {
    let stragglers = view.heartbeats().filter_map(|(name, beat)| {
        let percent = beat.health.iter().filter_map(|(_, health)| health.slowdown).max()?;
        Some((name, Reason::Straggler { percent }))
    });
    let links = view.pricing.slow_links().map(|(name, rate)| (name, Reason::SlowLink { rate }));
    stragglers.chain(links).map(|(name, reason)| Exclusion { node: name.clone(), reason }).collect()
}

/// Losing one GPU must not make a step slower than losing its whole node.
fn incomplete(state: &JobState, view: &View, workers: &[Member]) -> Vec<Exclusion> {
    let exclusion = |(name, node, ready): (&NodeId, &Node, u32)| {
        let reason = Reason::Incomplete { ready, slots: node.slots };
        let is_incomplete = ready < node.slots && !is_leaving(state, name);
        is_incomplete.then(|| Exclusion { node: name.clone(), reason })
    };
    let found: Vec<Exclusion> = by_node(state, workers).filter_map(exclusion).collect();
    // SDC-1: any rank may be needed to outvote a faulty node.
    let needs_all = || {
        view.corruption(state).is_some()
            || state.live_nodes().any(|(name, _)| is_suspect(state, name))
    };
    if found.is_empty() || needs_all() { Vec::new() } else { found }
}
