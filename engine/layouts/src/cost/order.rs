//! The order of a mesh's nodes: each replica stays within a zone, and a node keeps its shards where
//! it can.

use std::collections::BTreeMap;

use job_types::shard::Shard;

use crate::mesh::Mesh;

/// A node that is to be in a mesh.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    pub ranks: u32,
    pub zone: Option<&'a str>,
    /// The shard that the node's first rank holds now.
    pub shard: Option<Shard>,
}

/// Sorts the indexes of `nodes` into rank order. `on_node` is the usual rank count of a node, and
/// nodes without a multiple of it come last.
#[must_use]
pub fn order(mesh: Mesh, on_node: u32, nodes: &[Candidate]) -> Vec<usize> {
    let (mut whole, odd): (Vec<_>, Vec<_>) =
        (0..nodes.len()).partition(|at| nodes[*at].ranks.is_multiple_of(on_node));
    whole.sort_by_key(|at| nodes[*at].zone);
    // One copy of a stage's state spans `width` ranks, or `group` nodes.
    let width = (mesh.cuts() * mesh.tensor) as usize;
    let (group, stages) = ((width / on_node as usize).max(1), mesh.stages as usize);
    let is_regular = nodes.iter().all(|node| node.ranks == on_node)
        && nodes.len().is_multiple_of(stages * group);
    if stages * group == 1 || mesh.copies() == 1 || (stages > 1 && !is_regular) {
        return [whole, odd].concat();
    }
    // A node's slot is the position within a replica at which it would keep its shards.
    let slot = |at: usize| {
        let index =
            nodes[at].shard.filter(|of| of.layout() == mesh.shard(0).layout())?.index as usize;
        Some(index / width * group + index % width / on_node as usize % group)
    };
    let mut by_zone_and_slot = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    for at in whole.drain(..).rev() {
        by_zone_and_slot.entry(nodes[at].zone).or_default().entry(slot(at)).or_default().push(at);
    }
    // Nodes that do not fill a replica within their zone form replicas across zones.
    let mut rest = BTreeMap::<_, Vec<_>>::new();
    for mut slots in by_zone_and_slot.into_values() {
        whole.extend(replicas(&mut slots, stages * group));
        slots.into_iter().for_each(|(slot, nodes)| rest.entry(slot).or_default().extend(nodes));
    }
    whole.extend(replicas(&mut rest, stages * group));
    whole.extend(rest.into_values().flatten());
    // So far each replica's stages follow each other. In a mesh, each stage's replicas do.
    let of_stage = |stage| whole.chunks(group).skip(stage).step_by(stages).flatten().copied();
    (0..stages).flat_map(of_stage).chain(odd).collect()
}

/// Takes whole replicas of `size` nodes from `slots`, whose key is a node's position in its old
/// replica. A node keeps that position where possible.
fn replicas<T>(slots: &mut BTreeMap<Option<usize>, Vec<T>>, size: usize) -> Vec<T> {
    let count = slots.values().map(Vec::len).sum::<usize>() / size * size;
    let kept = Vec::from_iter((0..count).map(|at| slots.get_mut(&Some(at % size))?.pop()));
    let fill = |kept: Option<T>| kept.or_else(|| slots.values_mut().find_map(Vec::pop));
    kept.into_iter().filter_map(fill).collect()
}
