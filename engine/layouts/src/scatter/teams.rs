//! The hierarchy of FSDP's reduce-scatter. A *team* is a run of ranks that add their gradients
//! before sending them on: a single rank, a node, about √nodes nodes, and finally the whole group.
//! In a [`Wave`], each data-parallel rank computes one *subtree* of the micro-batches' sum tree.

use std::ops::Range;

use job_types::shares::covering;

use super::Wave;
use crate::{
    Sharding,
    mesh::{Mesh, Place},
};

/// Up to this many nodes exchange their sums directly.
const MAX_DIRECT_NODES: u32 = 32;

/// Nested runs of an FSDP group's ranks. Each hop merges the teams of one level into the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Teams {
    /// The bounds of each level's teams, from single ranks to the whole group.
    pub(crate) levels: Vec<Vec<u32>>,
    /// This rank within the group, whose ranks are data-parallel × `context`-parallel.
    pub(super) rank: u32,
    pub(super) context: u32,
    /// The largest power of two that divides the widest of the [`widths`]. Teams align to it.
    period: u32,
}

impl Teams {
    /// The teams of `rank`'s FSDP group, where `node` tells the node of each rank of the mesh.
    ///
    /// All groups of a mesh get the same number of hops and deal micro-batches alike, because
    /// their collectives interleave.
    #[must_use]
    pub fn new<N: PartialEq>(mesh: Mesh, rank: u32, node: impl Fn(u32) -> N) -> Self {
        Self::with_widths(mesh, rank, &node, widths_of(mesh, &node))
    }

    /// The first rank of each group, with its teams.
    pub(crate) fn all<N: PartialEq>(
        mesh: Mesh,
        node: impl Fn(u32) -> N,
    ) -> impl Iterator<Item = (u32, Self)> {
        let widths = widths_of(mesh, &node);
        first_ranks(mesh).map(move |rank| (rank, Self::with_widths(mesh, rank, &node, widths)))
    }

    fn with_widths<N: PartialEq>(
        mesh: Mesh,
        rank: u32,
        node_of: &impl Fn(u32) -> N,
        [node_width, middle_width]: [Option<u32>; 2],
    ) -> Self {
        let Mesh { shards, context, .. } = mesh;
        let place = mesh.place(rank);
        let mut levels = vec![(0..=shards * context).collect()];
        let mut add_level = |starts: &[u32]| {
            levels.push(starts.iter().chain([&shards]).map(|shard| shard * context).collect());
        };
        let starts = match node_width {
            Some(_) => node_starts(mesh, rank, node_of),
            None => Vec::from_iter(0..shards),
        };
        if node_width.is_some() {
            add_level(&starts);
        }
        if let Some(width) = middle_width {
            let per_team = (width / node_width.unwrap_or(1)) as usize;
            // A small last team would have many peers, so it joins the one before.
            let teams = ((starts.len() + per_team / 2) / per_team).max(1);
            add_level(&Vec::from_iter(starts.into_iter().step_by(per_team).take(teams)));
        }
        add_level(&[0]); // The whole group is one team.
        let rank = place.shard * context + place.context;
        let period = 1 << middle_width.or(node_width).unwrap_or(1).trailing_zeros();
        Self { levels, rank, context, period }
    }

    /// The hops of every route.
    #[must_use]
    pub fn hops(&self) -> usize {
        self.levels.len() - 1
    }

    /// The micro-batches of a wave for the `index`-th of `ranks` computing ranks.
    ///
    /// The assignment is rotated so that each team starts on a subtree boundary. Otherwise each
    /// team would send several sums whenever the rank count is not a power of two.
    #[must_use]
    pub fn share(&self, wave: &Wave, index: usize, ranks: usize) -> Range<u32> {
        let subtree = ((index + self.rotation(wave) as usize) % ranks) as u32;
        wave.subtrees(subtree..subtree + 1)
    }

    /// How many sums of a wave a team of these ranks sends, if all ranks compute.
    pub(crate) fn sums(&self, wave: &Wave, team: Range<u32>, total: u32) -> usize {
        let ranks = (self.levels[0].len() as u32 - 1) / self.context;
        let first = (team.start / self.context + self.rotation(wave)) % ranks;
        let end = first + (team.len() as u32).div_ceil(self.context);
        let count = |subtrees| covering(wave.subtrees(subtrees), total).count();
        let cp_ranks = team.len().min(self.context as usize);
        // The rotation may wrap the team's subtrees around the end, which makes two runs.
        cp_ranks * (count(first..end.min(ranks)) + count(0..end.saturating_sub(ranks)))
    }

    /// How many leading subtrees go to the last ranks: those before a multiple of `period`.
    fn rotation(&self, wave: &Wave) -> u32 {
        (wave.micro_batches.start / wave.size).wrapping_neg() % self.period
    }
}

/// The first rank of each FSDP group. The groups of tensor-parallel ranks are interleaved.
fn first_ranks(mesh: Mesh) -> impl Iterator<Item = u32> {
    let group = mesh.shards * mesh.context * mesh.tensor;
    (0..mesh.ranks()).step_by(group as usize).flat_map(move |first| first..first + mesh.tensor)
}

/// The first data-parallel rank of each node in the group of `rank`.
fn node_starts<N: PartialEq>(mesh: Mesh, rank: u32, node: &impl Fn(u32) -> N) -> Vec<u32> {
    let place = mesh.place(rank);
    let node = |shard| node(mesh.rank(Place { shard, context: 0, ..place }));
    (0..mesh.shards).filter(|shard| *shard == 0 || node(shard - 1) != node(*shard)).collect()
}

/// The [`widths`] that suit all groups of a mesh.
fn widths_of<N: PartialEq>(mesh: Mesh, node: &impl Fn(u32) -> N) -> [Option<u32>; 2] {
    let (mut most_nodes, mut widest) = (1, 1);
    for starts in first_ranks(mesh).map(|rank| node_starts(mesh, rank, node)) {
        let ends = starts.iter().skip(1).chain([&mesh.shards]);
        widest = starts.iter().zip(ends).map(|(start, end)| end - start).fold(widest, u32::max);
        most_nodes = most_nodes.max(starts.len() as u32);
    }
    widths(mesh.shards, most_nodes, widest)
}

/// Returns the sizes, in data-parallel ranks, of a node's team and of a team of nodes, or `None`
/// for a level that is skipped. The group has `shards` ranks on `nodes` nodes of up to `on_node`.
pub(crate) fn widths(shards: u32, nodes: u32, on_node: u32) -> [Option<u32>; 2] {
    let node = (nodes > 1 && on_node > 1).then_some(on_node);
    let count = if node.is_some() { nodes } else { shards };
    let each = (count > MAX_DIRECT_NODES).then(|| ((count - 1).isqrt() + 1).next_power_of_two());
    [node, each.map(|each| each * node.unwrap_or(1))]
}

/// The ranks of `mesh` as a mesh whose `shards` are the groups that reduce accumulated gradients:
/// the replicas of a shard under FSDP, and all pipelines otherwise.
#[must_use]
pub fn all_reduce_groups(mesh: Mesh, sharding: Sharding) -> Mesh {
    let shards = if sharding.cuts_gradients() { mesh.replicas } else { mesh.degree() };
    let tensor = mesh.ranks() / mesh.stages / shards;
    Mesh { stages: mesh.stages, shards, tensor, sharded: true, ..Mesh::SOLO }
}
