//! Pre-reduces the gradient norm on a large mesh, to shorten the ballots of a step's vote.
//!
//! A rank has partial sums of the gradient norm's tree for its shard of every unit. Sending those
//! kilobytes to all ranks is slow, so the tree is divided into aligned sections, one per rank.
//! Ranks [`scatter`] their sums to the sections' owners, which [`merge`] them and vote with the
//! result. Only siblings are ever added, so the norm stays bit-identical (TRAJ-1).

use std::ops::Add;

use job_types::{
    codec,
    shares::{TreeNode, cover},
    tree::Counter,
};

use crate::vote::Error;

/// Up to this many ranks, one exchange of long ballots is faster than two of short ones.
pub const DIRECT_RANKS: usize = 16;

/// The message for each of `ranks` ranks, from this rank's sums in a tree of `blocks` leaves.
/// A block is a fixed run of about 4096 elements of the gradient.
#[must_use]
pub fn scatter(sums: &[(TreeNode, f64)], blocks: u32, ranks: usize) -> Vec<Vec<u8>> {
    let section = (blocks as usize).div_ceil(ranks).next_power_of_two();
    let owner = |(node, _): &(TreeNode, f64)| node.range(blocks).start as usize / section;
    let mut sums = sums.to_vec();
    sums.sort_by_key(owner);
    let mut parts = vec![Vec::new(); ranks];
    for part in sums.chunk_by(|a, b| owner(a) == owner(b)) {
        parts[owner(&part[0]).min(ranks - 1)] = codec::encode(&part);
    }
    parts
}

/// Adds the received partial sums wherever they are siblings. Gaps and overlaps remain for
/// [`Verdict::of`](crate::vote::Verdict::of) to find. Fails with [`Error::Decode`] if a part did
/// not come from [`scatter`].
pub fn merge(parts: &[Vec<u8>], blocks: u32) -> Result<Vec<(TreeNode, f64)>, Error> {
    let mut sums = Vec::new();
    for part in parts.iter().filter(|part| !part.is_empty()) {
        sums.extend(codec::decode::<Vec<(TreeNode, f64)>>(part)?);
    }
    Ok(join(sums, blocks))
}

/// Adds all siblings among partial sums of a tree of `total` leaves.
pub(crate) fn join<T: Add<Output = T>>(
    mut sums: Vec<(TreeNode, T)>,
    total: u32,
) -> Vec<(TreeNode, T)> {
    sums.sort_by_key(|(node, _)| node.range(total).start);
    let mut counter = Counter::new(total);
    for (node, sum) in sums {
        counter.push(node.range(total), sum, |left, right| left + right);
    }
    // Each remaining range is that of one tree node, which `cover` returns.
    counter.drain().filter_map(|(range, sum)| Some((cover(range, total).pop()?, sum))).collect()
}

#[cfg(test)]
mod tests {
    use job_types::tree::{self, combine, partials};
    use proptest::prelude::*;

    use super::*;

    type Sums = Vec<(TreeNode, f64)>;

    /// What all ranks vote with, and the total.
    fn total(own: &[Sums], blocks: u32) -> (usize, Result<Option<f64>, tree::Error>) {
        let sent: Vec<_> = own.iter().map(|sums| scatter(sums, blocks, own.len())).collect();
        let received = |rank| {
            Vec::from_iter(sent.iter().map(|parts: &Vec<Vec<u8>>| parts[rank as usize].clone()))
        };
        let merged =
            (0..own.len() as u32).map(|rank| merge(&received(rank), blocks).expect("sums"));
        let merged: Sums = merged.flatten().collect();
        (merged.len(), combine(blocks, merged, |a, b| a + b))
    }

    proptest! {
        #[test]
        fn traj_1_merging_keeps_the_bits_and_hides_no_gap_or_overlap(
            pieces in prop::collection::vec(
                (0..40_usize, prop::collection::vec(0.0..1e6_f64, 1..50)), 1..60),
            ranks in 1..40_usize,
        ) {
            let leaves: Vec<f64> = pieces.iter().flat_map(|(_, leaves)| leaves.clone()).collect();
            let (blocks, add) = (leaves.len() as u32, |a: f64, b: f64| a + b);
            let (mut own, mut at) = (vec![Sums::new(); ranks], 0);
            for (rank, leaves) in &pieces {
                own[rank % ranks].extend(partials(at, blocks, leaves.iter().copied(), add));
                at += leaves.len() as u32;
            }
            let (sums, sum) = total(&own, blocks);
            prop_assert_eq!(sum, Ok(Some(partials(0, blocks, leaves, add)[0].1)));
            prop_assert!(sums <= ranks, "{sums} sums");

            let holder = pieces[0].0 % ranks;
            let first = own[holder].remove(0);
            prop_assert!(total(&own, blocks).1.is_err());
            own[holder].extend([first, first]);
            prop_assert!(total(&own, blocks).1.is_err());
        }
    }
}
