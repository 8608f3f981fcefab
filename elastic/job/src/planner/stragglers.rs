//! When a slow node is swapped for a standby, or dropped (SLOW-1).

use std::collections::BTreeSet;

use crate::{
    NodeId,
    mesh::Mesh,
    plan::Member,
    planner::{Observed, first_of, handover, layout, mesh::distinct_nodes},
    state::JobState,
    stragglers::{NORMAL, Workload},
    unstable::cost::Speeds,
};

/// The nodes with a worker that asks to be replaced, or with a slow link.
pub(super) fn slow_nodes<'a>(view: &Observed<'a>) -> BTreeSet<&'a NodeId> {
    let nodes = view.health.iter();
    let slow = nodes.filter(|(_, workers)| workers.iter().any(|(_, of)| of.slowdown.is_some()));
    slow.map(|(node, _)| node).chain(view.pricing.slow_links().map(|(node, _)| node)).collect()
}

/// Whether the `healthy` ranks train faster than `all`, and can take over without a rollback.
pub(super) fn is_better(
    state: &JobState,
    view: &Observed,
    healthy: &[Member],
    all: &[Member],
) -> bool {
    let step_time = |members: &[Member]| {
        let mesh = layout::of(state, view, members.len())?;
        let slowdowns: Vec<u32> =
            members.iter().map(|member| slowdown(state, view, member).unwrap_or(NORMAL)).collect();
        let (_, time) =
            Workload::balanced(mesh, state.spec.sharding, state.micro_batches?, &slowdowns);
        let time = time * u64::from(state.spec.parallel.stages()) / u64::from(mesh.stages);
        Some((time as f64 * link_factor(view, mesh, members).unwrap_or(1.0)) as u64)
    };
    let Some(plan) = &state.plan else { return false };
    let trains = plan.members.iter().any(|member| why_slow(state, view, member).is_some());
    distinct_nodes(healthy) >= state.spec.min_nodes as usize
        && step_time(healthy).is_some_and(|time| Some(time) < step_time(all))
        && (!trains || handover::hold_every_shard(state, view, plan, healthy))
}

/// Names the slow ranks of the current plan that are not among the `wanted` ones.
pub(super) fn replaced(state: &JobState, view: &Observed, wanted: &[Member]) -> Option<String> {
    let members = state.plan.iter().flat_map(|plan| &plan.members);
    let slow = members.filter_map(|member| Some((member, why_slow(state, view, member)?)));
    let mut slow: Vec<_> =
        slow.filter(|(member, _)| !wanted.contains(member)).map(|(_, why)| why).collect();
    slow.dedup();
    (!slow.is_empty()).then(|| first_of(&slow, ", ", String::clone))
}

fn why_slow(state: &JobState, view: &Observed, member: &Member) -> Option<String> {
    let node = &member.worker.node;
    let compute = slowdown(state, view, member)
        .map(|percent| format!("{node} is slow ({percent} % of the median compute time)"));
    compute.or_else(|| {
        let (_, rate) = view.pricing.slow_links().find(|(name, _)| *name == node)?;
        Some(format!("{node} has a slow network link ({:.2} Gbit/s)", rate * 8e-9))
    })
}

/// How many times as long the slowest link of these members makes a step, if there is a slow one.
fn link_factor(view: &Observed, mesh: Mesh, members: &[Member]) -> Option<f64> {
    let is_member = |name: &NodeId| members.iter().any(|member| member.worker.node == *name);
    let slow = view.pricing.slow_links().filter(|(name, _)| is_member(name));
    let link = slow.map(|(_, rate)| rate).reduce(f64::min)?;
    let (costs, given) = view.pricing.known()?;
    let seconds = |speeds| costs.price(mesh).seconds(speeds);
    Some((seconds(Speeds { link, ..given.speeds }) / seconds(given.speeds)).max(1.0))
}

fn slowdown(state: &JobState, view: &Observed, member: &Member) -> Option<u32> {
    view.health(state, &member.worker)?.slowdown
}
