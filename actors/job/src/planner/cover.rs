//! If a mesh has no room for all workers, prefers a *cover*: a few groups of workers that hold
//! every shard between them, peer copies included (PEER-1).

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use job_types::shard::Shard;

use crate::{
    era::former,
    plan::{Member, WorkerRef},
    planner::{holdings, view::View},
    state::JobState,
};

/// Moves a small set of groups that hold the whole state to the front.
pub(super) fn holders_first(state: &JobState, view: &View, groups: &mut Vec<Vec<Member>>) {
    if !view.has_copies() {
        return;
    }
    // Workers that the last seal left out may be a step behind, so they are the second choice.
    let chosen = smallest_cover(state, view, groups, &state.sealed_members.iter().collect())
        .or_else(|| smallest_cover(state, view, groups, &state.holders().collect()));
    let Some(chosen) = chosen else { return };
    let mut numbered: Vec<_> = groups.drain(..).enumerate().collect();
    numbered.sort_by_key(|(group, _)| !chosen.contains(group));
    groups.extend(numbered.into_iter().map(|(_, group)| group));
}

/// The indexes of the fewest `groups` whose `trained` workers hold every shard.
fn smallest_cover(
    state: &JobState,
    view: &View,
    groups: &[Vec<Member>],
    trained: &BTreeSet<&WorkerRef>,
) -> Option<BTreeSet<usize>> {
    // A standby that joined the generation may still hold the shards of an old step.
    let is_current = holdings::is_current(state, view);
    let has_trained =
        |worker: &&WorkerRef| trained.contains(worker) || trained.contains(&former(worker));
    let shards = |group: &Vec<Member>| -> Vec<Shard> {
        let workers = group.iter().map(|member| &member.worker).filter(has_trained);
        let rows = workers.map(|worker| holdings::of(state, view, worker));
        rows.filter(&is_current).flat_map(|row| row.shards).copied().collect()
    };
    let held: Vec<_> = groups.iter().map(shards).collect();
    let layouts: BTreeSet<_> = held.iter().flatten().map(|shard| shard.layout()).collect();
    let covers = layouts.into_iter().filter_map(|layout| cover(&held, layout));
    covers.min_by_key(BTreeSet::len)
}

/// Whether `chosen` leaves out survivors before a new leader knows which shards each one holds.
/// A node's heartbeat or its eviction ends the wait.
pub(super) fn is_uninformed(state: &JobState, view: &View, chosen: &[Member]) -> bool {
    let chosen: BTreeSet<&WorkerRef> = chosen.iter().map(|member| &member.worker).collect();
    let survivors = || state.sealed_members.iter().filter(|worker| state.is_current(worker));
    state.mesh().shard(0) != Shard::WHOLE
        && survivors().any(|worker| !view.heard.contains_key(&worker.node))
        && survivors().any(|worker| !chosen.contains(worker))
}

/// The indexes of groups that hold all shards of a [`Shard::layout`]. Peer copies form small rings,
/// which losses cut into chains, and walking a chain from its end takes the fewest groups.
fn cover(held: &[Vec<Shard>], layout: (u32, u32)) -> Option<BTreeSet<usize>> {
    let mut missing: BTreeMap<Shard, Vec<usize>> = BTreeMap::new();
    for (group, shards) in held.iter().enumerate() {
        for shard in shards.iter().filter(|shard| shard.layout() == layout) {
            missing.entry(*shard).or_default().push(group);
        }
    }
    let (shard_count, _) = layout;
    if missing.len() < shard_count as usize {
        return None;
    }
    // The shard with the fewest holders is a chain's end, and is popped first.
    let mut stack: Vec<Shard> = missing.keys().copied().collect();
    stack.sort_by_key(|shard| Reverse(missing[shard].len()));
    let mut chosen = BTreeSet::new();
    while let Some(shard) = stack.pop() {
        let Some(holders) = missing.get(&shard) else { continue };
        let gain =
            |group: usize| held[group].iter().filter(|own| missing.contains_key(own)).count();
        let best = holders.iter().copied().min_by_key(|group| Reverse(gain(*group)))?;
        chosen.insert(best);
        let neighbors = held[best].iter().filter_map(|own| missing.remove(own)).flatten();
        stack.extend(neighbors.flat_map(|group| &held[group]));
    }
    Some(chosen)
}

#[cfg(test)]
mod tests {
    use job_types::NodeId;
    use layouts::{
        mesh::Mesh,
        peers::{Host, Partners},
    };

    use super::*;

    #[test]
    fn half_of_the_nodes_hold_everything_after_any_single_loss() {
        for (nodes, gpus) in (2..20_u32).flat_map(|nodes| [(nodes, 1), (nodes, 8)]) {
            let mesh = Mesh { shards: nodes * gpus, sharded: true, ..Mesh::SOLO };
            let host = |rank| Host {
                node: NodeId::new(format!("n{}", rank / gpus)).unwrap(),
                domain: None,
                machine: String::new(),
                capacity: u32::MAX,
            };
            let partners = Partners::assign(mesh, &Vec::from_iter((0..mesh.ranks()).map(host)));
            let shards = |node| -> Vec<_> {
                (node * gpus..(node + 1) * gpus)
                    .flat_map(|rank| partners.shards(mesh, rank))
                    .collect()
            };
            for lost in 0..nodes {
                let held: Vec<_> = (0..nodes).filter(|node| *node != lost).map(shards).collect();
                let chosen = cover(&held, (mesh.ranks(), 1)).unwrap();
                assert_eq!(chosen.len() as u32, nodes.div_ceil(2), "{nodes} x {gpus}, lost {lost}");
            }
        }
    }
}
