//! Who could train now: the best mesh that the ready workers can form.

use std::collections::{BTreeMap, BTreeSet};

use job_types::{NodeId, shard::Shard};
use layouts::mesh::Parallel;

use crate::{
    plan::{Member, WorkerRef},
    planner::{
        cover, holdings,
        layout::{self, mesh},
        progress::is_training,
        ranks::{is_leaving, is_suspect, workers_of_plan},
        view::View,
        worker_errors,
    },
    state::{JobState, suspicion::among},
};

pub(super) fn best(
    state: &JobState,
    view: &View,
    ready: Vec<Member>,
    with_leavers: bool,
) -> Vec<Member> {
    let leaves = |member: &Member| is_leaving(state, &member.worker.node);
    // The best mesh of the same ranks is the same.
    let is_same = state.plan.as_ref().is_some_and(|plan| plan.members == ready);
    if is_same && !ready.iter().any(leaves) && view.pricing.auto().is_none() {
        return ready;
    }
    let training: BTreeSet<&WorkerRef> = workers_of_plan(state).collect();
    let sealed: BTreeSet<&WorkerRef> = state.sealed_members.iter().collect();
    let holds = |member: &Member| match view.worker(state, &member.worker) {
        Some(_) => holdings::of(state, view, &member.worker).has_state(),
        None => sealed.contains(&member.worker),
    };
    let held_state = among(state.holders());
    // STOP-3: of two equal holders, the one that stays can also receive the others' shards.
    let rank = |member @ Member { worker, .. }: &Member| {
        (!holds(member), !held_state(worker), !training.contains(worker), leaves(member))
    };
    let (leaving, mut heirs): (Vec<Member>, Vec<Member>) =
        ready.into_iter().partition(|member| !with_leavers && leaves(member));
    heirs.sort_by_cached_key(rank);
    let mut nodes: BTreeSet<NodeId> = BTreeSet::new();
    heirs.retain(|member| {
        let room = nodes.len() < state.spec.max_nodes as usize;
        nodes.contains(&member.worker.node) || (room && nodes.insert(member.worker.node.clone()))
    });
    different_parts_first(state, view, &mut heirs);
    let mut groups = neighbours(&state.spec.parallel, heirs);
    cover::holders_first(state, view, &mut groups);
    let mut heirs: Vec<Member> = groups.into_iter().flatten().collect();
    let mut givers: Vec<Member> = Vec::new();
    // In a sharded mesh a leaver would end up with a shard of its own again.
    let together = mesh(state, (heirs.len() + leaving.len()) as u32);
    if together.is_some_and(|mesh| mesh.shard(0) == Shard::WHOLE) && !heirs.iter().any(holds) {
        givers.extend(leaving.into_iter().filter(holds));
    }
    let there = (heirs.len() + givers.len()) as u32;
    let most = mesh(state, there).map_or(0, |mesh| mesh.ranks() as usize);
    givers.truncate(most.saturating_sub(1));
    heirs.truncate(most - givers.len());
    if givers.is_empty() && !with_leavers {
        layout::prioritize(state, view, &mut heirs);
        heirs.truncate(layout::size(state, view, &heirs));
    }
    if !heirs.is_empty() {
        heirs.append(&mut givers);
    }
    heirs.sort_by(|a, b| (&a.worker.node, a.slot).cmp(&(&b.worker.node, b.slot)));
    layout::arrange(state, view, &mut heirs);
    worker_errors::move_failing_node(state, &mut heirs);
    heirs.sort_by_cached_key(|member| is_suspect(state, &member.worker.node));
    heirs
}

/// Ranks that compute a micro-batch together are neighbours on one node, or at least
/// those that share each matrix, where a node has room for so many. Of each node
/// come whole groups; the rest stands by.
pub(super) fn neighbours(parallel: &Parallel, members: Vec<Member>) -> Vec<Vec<Member>> {
    let mut nodes: BTreeMap<NodeId, Vec<Member>> = BTreeMap::new();
    for member in &members {
        nodes.entry(member.worker.node.clone()).or_default().push(member.clone());
    }
    let room = nodes.values().map(Vec::len).max().unwrap_or(0);
    let sizes = [parallel.team() as usize, parallel.tensor.max(1) as usize];
    let Some(size) = sizes.into_iter().find(|size| (2..=room).contains(size)) else {
        return members.into_iter().map(|member| vec![member]).collect();
    };
    let mut groups: BTreeMap<NodeId, Vec<Member>> = BTreeMap::new();
    let mut whole = Vec::new();
    for member in members {
        let group = groups.entry(member.worker.node.clone()).or_default();
        group.push(member);
        if group.len() == size {
            whole.push(std::mem::take(group));
        }
    }
    whole
}

/// Of members that hold the same part of the state, only the first keeps its
/// place: a mesh that cannot have all of them shall have every part.
fn different_parts_first(state: &JobState, view: &View, members: &mut Vec<Member>) {
    let mesh = state.mesh();
    let places: BTreeMap<&WorkerRef, u32> = workers_of_plan(state).zip(0..).collect();
    let mut copies: BTreeMap<Shard, usize> = BTreeMap::new();
    // One rank's step shows that all have their shards, and that those of standbys are stale.
    let trained = is_training(state, view);
    let mut copy = |member: &Member| -> usize {
        let shard = match trained {
            true => places.get(&member.worker).map(|rank| mesh.shard(*rank)),
            false => holdings::of(state, view, &member.worker)
                .answer
                .filter(|sealed| sealed.position.step().is_some())
                .map(|sealed| sealed.shard),
        };
        let Some(shard) = shard else { return usize::MAX };
        let copies = copies.entry(shard).or_default();
        *copies += 1;
        *copies
    };
    let mut keyed: Vec<(usize, Member)> =
        members.drain(..).map(|member| (copy(&member), member)).collect();
    keyed.sort_by_key(|(copy, _)| *copy);
    members.extend(keyed.into_iter().map(|(_, member)| member));
}
