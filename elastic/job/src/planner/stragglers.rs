//! When a slow node is swapped for a standby, or dropped (SLOW-1).

use std::collections::BTreeSet;

use crate::{
    NodeId,
    plan::Member,
    planner::{Observed, first_of, handover, layout, mesh::distinct_nodes},
    state::JobState,
    stragglers::{NORMAL, Workload},
};

/// The nodes with a worker that asks to be replaced.
pub(super) fn slow_nodes<'a>(view: &Observed<'a>) -> BTreeSet<&'a NodeId> {
    let nodes = view.health.iter();
    let slow = nodes.filter(|(_, workers)| workers.iter().any(|(_, of)| of.slowdown.is_some()));
    slow.map(|(node, _)| node).collect()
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
        Some(time * u64::from(state.spec.parallel.stages()) / u64::from(mesh.stages))
    };
    let Some(plan) = &state.plan else { return false };
    let trains = plan.members.iter().any(|member| slowdown(state, view, member).is_some());
    distinct_nodes(healthy) >= state.spec.min_nodes as usize
        && step_time(healthy).is_some_and(|time| Some(time) < step_time(all))
        && (!trains || handover::hold_every_shard(state, view, plan, healthy))
}

/// Names the slow ranks of the current plan that are not among the `wanted` ones.
pub(super) fn replaced(state: &JobState, view: &Observed, wanted: &[Member]) -> Option<String> {
    let members = state.plan.iter().flat_map(|plan| &plan.members);
    let slow = members.filter_map(|member| Some((member, slowdown(state, view, member)?)));
    let slow: Vec<_> = slow.filter(|(member, _)| !wanted.contains(member)).collect();
    (!slow.is_empty()).then(|| {
        first_of(&slow, ", ", |(member, percent)| {
            format!("{} is slow ({percent} % of the median compute time)", member.worker.node)
        })
    })
}

fn slowdown(state: &JobState, view: &Observed, member: &Member) -> Option<u32> {
    view.health(state, &member.worker)?.slowdown
}
