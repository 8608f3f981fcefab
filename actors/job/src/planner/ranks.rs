//! What the job says of its nodes and ranks, and the planner's words for them.
//!
//! | Word | Meaning |
//! |---|---|
//! | member | A worker with a rank in the newest plan. Any other worker is a *standby*. |
//! | leaver | A rank on a node that is leaving. A *notice* is a cloud's warning of a preemption. |
//! | heir | A rank that has to carry the state on after the others have gone |
//! | holder | A worker that holds shards of the newest step |
//! | writer | A node that can write to the checkpoint folder |
//! | saver | A rank of a generation that only saves |

use job_types::{NodeId, first_of};

use crate::{
    plan::{Member, Plan, WorkerRef},
    planner::view::View,
    state::{Arithmetic, JobState, Node, Standing},
};

/// The ranks of the newest plan.
pub(super) fn workers_of_plan(state: &JobState) -> impl Iterator<Item = &WorkerRef> {
    state.plan.iter().flat_map(|plan| &plan.members).map(|member| &member.worker)
}

pub(super) fn members(state: &JobState) -> &[Member] {
    state.plan.as_ref().map_or(&[], |plan| &plan.members)
}

/// How many nodes the members are on.
pub(super) fn distinct_nodes(members: &[Member]) -> usize {
    let mut names: Vec<&NodeId> = members.iter().map(|member| &member.worker.node).collect();
    names.dedup();
    // A handover may have split a node's ranks.
    names.sort();
    names.dedup();
    names.len()
}

pub(super) fn node_names(mut members: Vec<&Member>) -> String {
    members.sort_by_key(|member| &member.worker.node);
    members.dedup_by_key(|member| &member.worker.node);
    first_of(&members, ", ", |member| member.worker.node.to_string())
}

/// Each node of `workers`, which are grouped by node, with its number of workers.
pub(super) fn by_node<'a>(
    state: &'a JobState,
    workers: &'a [Member],
) -> impl Iterator<Item = (&'a NodeId, &'a Node, u32)> {
    workers.chunk_by(|a, b| a.worker.node == b.worker.node).filter_map(|workers| {
        let name = &workers.first()?.worker.node;
        Some((name, state.nodes.get(name)?, workers.len() as u32))
    })
}

pub(super) fn is_leaving(state: &JobState, name: &NodeId) -> bool {
    state.nodes.get(name).is_some_and(|node| node.standing == Standing::Leaving)
        || state.stays_out(name)
}

pub(super) fn has_leaver(state: &JobState, ranks: &[Member]) -> bool {
    ranks.iter().any(|member| is_leaving(state, &member.worker.node))
}

pub(super) fn staying(state: &JobState, members: &[Member]) -> Vec<Member> {
    members.iter().filter(|member| !is_leaving(state, &member.worker.node)).cloned().collect()
}

pub(super) fn has_notice(state: &JobState, ranks: &[Member]) -> bool {
    ranks.iter().any(|member| state.is_preempted(&member.worker.node))
}

/// Whether members have begun to leave since the plan was made.
pub(super) fn has_new_leavers(state: &JobState, plan: &Plan) -> bool {
    (0..).zip(&plan.members).any(|(rank, member)| {
        is_leaving(state, &member.worker.node) && state.leavers().binary_search(&rank).is_err()
    })
}

pub(super) fn non_writers<'a>(state: &JobState, ranks: &'a [Member]) -> Vec<&'a NodeId> {
    if state.non_writers().is_empty() {
        return Vec::new();
    }
    let nodes = ranks.iter().map(|member| &member.worker.node);
    let mut nodes = Vec::from_iter(nodes.filter(|name| !state.is_writer(name)));
    nodes.sort();
    nodes.dedup();
    nodes
}

pub(super) fn has_writer(state: &JobState, ranks: &[Member]) -> bool {
    ranks.iter().any(|member| state.is_writer(&member.worker.node))
}

pub(super) fn plan_has_writer(state: &JobState) -> bool {
    state.plan.as_ref().is_some_and(|plan| has_writer(state, &plan.members))
}

/// Whether a failed check has named the node, without enough evidence to remove it.
pub(super) fn is_suspect(state: &JobState, node: &NodeId) -> bool {
    state.nodes.get(node).is_some_and(|node| node.arithmetic == Arithmetic::Suspect)
}

/// Whether a lost worker may only be silent.
pub(super) fn is_suspected(state: &JobState, view: &View, worker: &WorkerRef) -> bool {
    state.may_be_alive(worker) && (!state.is_current(worker) || view.is_unresponsive(worker))
}
