//! Which rank computes which micro-batch (DATA-2), and the reduction tree over
//! micro-batch indices that makes the sum independent of it (TRAJ-1).

use std::{num::NonZeroU32, ops::Range, sync::Arc};

use serde::{Deserialize, Serialize};

/// Contiguous micro-batch ranges, one per rank, covering `0..total` in order.
/// Ranks beyond the number of micro-batches get an empty range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shares {
    total: u32,
    ranks: NonZeroU32,
    /// The limits of unequal ranges. Ranks compute these themselves; plans have even shares.
    #[serde(skip)]
    bounds: Option<Arc<[u32]>>,
    /// The shard degree that `sharding = "auto"` has chosen for these ranks.
    #[serde(skip)]
    shards: Option<u32>,
}

/// A node of the reduction tree: the micro-batches
/// `[index·2^level, (index+1)·2^level) ∩ [0, total)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TreeNode {
    /// 0 for a single micro-batch.
    pub level: u32,
    /// Position within the level.
    pub index: u32,
}

impl Shares {
    /// Shares as even as possible over `ranks` ranks: the first `total % ranks`
    /// get one more. Every degree from 1 on works.
    ///
    /// # Panics
    /// When `ranks` is zero.
    #[must_use]
    pub fn even(total: u32, ranks: u32) -> Self {
        // PANIC: documented above.
        let ranks = NonZeroU32::new(ranks).expect("a mesh has at least one rank");
        Self { total, ranks, bounds: None, shards: None }
    }

    /// Attaches the shard degree that the leader has chosen: see `Parallel::chosen`.
    pub fn set_shards(&mut self, shards: Option<u32>) {
        self.shards = shards;
    }

    /// Number of micro-batches M of the global batch.
    #[must_use]
    pub fn total(&self) -> u32 {
        self.total
    }

    /// Number of ranks.
    #[must_use]
    pub fn ranks(&self) -> usize {
        self.ranks.get() as usize
    }

    /// The micro-batches of one rank.
    ///
    /// # Panics
    /// When the rank is not in the mesh.
    #[must_use]
    pub fn of(&self, rank: usize) -> Range<u32> {
        assert!(rank < self.ranks(), "rank {rank} of {}", self.ranks);
        if let Some(bounds) = &self.bounds {
            return bounds[rank]..bounds[rank + 1];
        }
        let (base, more) = (self.total / self.ranks, self.total % self.ranks);
        let begin = |rank: u32| rank * base + rank.min(more);
        begin(rank as u32)..begin(rank as u32 + 1)
    }

    /// The fewest tree nodes that cover a rank's range, in index order: what
    /// the rank sends into the exchange of a step.
    #[must_use]
    pub fn pieces(&self, rank: usize) -> Vec<TreeNode> {
        cover(self.of(rank), self.total())
    }
}

impl TreeNode {
    /// The micro-batches below this node, of `total`.
    #[must_use]
    pub fn range(self, total: u32) -> Range<u32> {
        let start = u64::from(self.index) << self.level;
        let end = (u64::from(self.index) + 1) << self.level;
        let clip = |x: u64| x.min(u64::from(total)) as u32;
        clip(start)..clip(end)
    }

    /// The node above.
    #[must_use]
    pub fn parent(self) -> Self {
        Self { level: self.level + 1, index: self.index / 2 }
    }
}

/// Shares for `groups` of `size` ranks that take no more turns than even ones, in multiples of
/// the largest possible power of two. Each then has fewer [pieces](Shares::pieces) to send.
#[must_use]
pub fn aligned(total: u32, groups: u32, size: u32) -> Shares {
    let even = Shares::even(total, groups);
    let most = total.div_ceil(groups).next_multiple_of(size);
    let grains = (1..=most.max(1).ilog2()).rev().map(|level| 1_u32 << level);
    let mut splits = grains.map(|grain| {
        let blocks = Shares::even(total.div_ceil(grain), groups);
        let count = |Range { start, end }: Range<u32>| {
            total.min(end.saturating_mul(grain)) - total.min(start.saturating_mul(grain))
        };
        Vec::from_iter((0..blocks.ranks()).map(|group| count(blocks.of(group))))
    });
    let found = splits.find(|counts| counts.iter().all(|count| (1..=most).contains(count)));
    let pieces = |of: &Shares| (0..of.ranks()).map(|group| of.pieces(group).len()).max();
    let found = found.map(|counts| uneven(&counts));
    found.filter(|found| pieces(found) < pieces(&even)).unwrap_or(even)
}

/// So many micro-batches for each rank.
#[must_use]
pub fn uneven(counts: &[u32]) -> Shares {
    let mut total = 0;
    let bounds = [0].iter().chain(counts).map(|count| {
        total += count;
        total
    });
    let bounds = Some(bounds.collect());
    Shares { bounds, ..Shares::even(total, counts.len() as u32) }
}

/// The shard degree that [`Shares::set_shards`] has attached.
#[must_use]
pub fn chosen_shards(shares: &Shares) -> Option<u32> {
    shares.shards
}

/// The fewest tree nodes whose ranges cover `range` of `0..total` exactly, in
/// index order, each at the lowest level that has its range.
#[must_use]
pub fn cover(range: Range<u32>, total: u32) -> Vec<TreeNode> {
    covering(range, total).collect()
}

/// [`cover`] as an iterator.
pub fn covering(range: Range<u32>, total: u32) -> impl Iterator<Item = TreeNode> {
    let mut at = range.start;
    std::iter::from_fn(move || {
        if at >= range.end {
            return None;
        }
        let mut node = TreeNode { level: 0, index: at };
        let mut end = at + 1;
        loop {
            let above = node.parent().range(total);
            if above.start != at || above.end > range.end || above.end == end {
                break;
            }
            node = node.parent();
            end = above.end;
        }
        at = end;
        Some(node)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(range: Range<u32>, total: u32, expected: &[(u32, u32)]) {
        let nodes: Vec<_> = cover(range, total).iter().map(|n| (n.level, n.index)).collect();
        assert_eq!(nodes, expected);
    }

    #[test]
    fn the_fewest_aligned_nodes_cover_a_range() {
        check(0..8, 8, &[(3, 0)]);
        check(0..3, 8, &[(1, 0), (0, 2)]);
        check(3..6, 8, &[(0, 3), (1, 2)]);
        check(4..6, 6, &[(1, 2)]);
        check(4..5, 5, &[(0, 4)]);
        check(0..5, 5, &[(3, 0)]);
        check(2..2, 5, &[]);
    }

    #[test]
    fn shares_cover_every_micro_batch_once_at_every_degree() {
        for total in 1..20 {
            for ranks in 1..25 {
                let shares = Shares::even(total, ranks);
                let all: Vec<u32> = (0..ranks as usize).flat_map(|r| shares.of(r)).collect();
                assert_eq!(all, (0..total).collect::<Vec<_>>());
                let pieces: Vec<u32> = (0..ranks as usize)
                    .flat_map(|r| shares.pieces(r))
                    .flat_map(|node| node.range(total))
                    .collect();
                assert_eq!(pieces, all);
            }
        }
    }
}
