//! FSDP's reduce-scatter in tree order (TRAJ-1), as data: who computes which micro-batches
//! together, and who sends which partial sum to whom. The engine executes it.
//!
//! - A *round* is the micro-batches that a rank runs through each gathered unit ([`rounds`]).
//! - A round consists of [`Wave`]s. In a wave each rank has one subtree, which it adds by itself.
//! - A wave's sums reach the shards' owners in up to three [`Hop`]s: within a node, within about
//!   √nodes nodes, and between those ([`Teams`]).
//!
//! Every addition joins two siblings of the [tree](job_types::tree), so no choice here changes a bit.

pub mod route;
pub mod teams;
#[cfg(test)]
mod tests;

use std::ops::Range;

pub(crate) use self::teams::widths;
pub use self::{
    route::{Hop, Route, Sum, Transfer},
    teams::Teams,
};

/// Consecutive micro-batches, of which each data-parallel rank has at most one subtree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wave {
    /// The micro-batches of all ranks in this wave.
    pub micro_batches: Range<u32>,
    /// The leaves of each subtree, a power of two. The last may have fewer.
    pub size: u32,
}

impl Wave {
    /// The micro-batches of these subtrees.
    fn subtrees(&self, subtrees: Range<u32>) -> Range<u32> {
        let Range { start, end } = self.micro_batches;
        let bound = |at: u32| end.min(start.saturating_add(at.saturating_mul(self.size)));
        bound(subtrees.start)..bound(subtrees.end)
    }
}

/// Splits a replica's micro-batches `own`, out of a step's `total`, into rounds with at most `most`
/// for each of `ranks` ranks. The wave sizes add up to ⌈`own` ÷ `ranks`⌉, so no turn is added.
#[must_use]
pub fn rounds(own: Range<u32>, total: u32, ranks: u32, most: u32) -> Vec<Vec<Wave>> {
    let (ranks, most) = (ranks.max(1), most.max(1));
    let mut rounds = Vec::<Vec<Wave>>::new();
    let mut room = 0;
    let mut start = own.start;
    while start < own.end {
        let end = |size: u32| own.end.min(start.saturating_add(size.saturating_mul(ranks)));
        // A rank's part must be a subtree: aligned to its size, which is a power of two unless the
        // step ends there. Take the largest size for which the last rank's shorter part is one too.
        let ends_with_subtree =
            |size: &u32| end(*size) == total || ((end(*size) - start) % size).count_ones() <= 1;
        let turns = (own.end - start).div_ceil(ranks);
        let levels = 0..=turns.min(most).ilog2().min(start.trailing_zeros());
        let size = levels.rev().map(|level| 1 << level).find(ends_with_subtree).unwrap_or(1);
        let wave = Wave { micro_batches: start..end(size), size };
        start = wave.micro_batches.end;
        match rounds.last_mut() {
            Some(round) if size <= room => round.push(wave),
            _ => {
                rounds.push(vec![wave]);
                room = most;
            }
        }
        room -= size;
    }
    rounds
}
