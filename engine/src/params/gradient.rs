//! The engine's gradient accumulation in tree order (TRAJ-1), for gradients in slices.

use std::ops::Range;

use job_types::shares::{TreeNode, cover};
use shards::accumulator::BufferSpec;
use tch::{Device, Tensor};
use transport::collective::{Reduction, tree::add_assign};

use super::accumulator::Accumulator;
use crate::device::Flat;

/// The gradients of one rank's micro-batches of one step.
#[derive(Debug)]
pub struct TreeAccumulator {
    nodes: Vec<TreeNode>,
    inner: Accumulator,
}

// SAFETY: its tensors are shared with nobody, and `&self` only reads them.
unsafe impl Sync for TreeAccumulator {}

impl TreeAccumulator {
    /// For the micro-batches `range` of `0..total` and gradients of `elements`
    /// f32 values.
    ///
    /// # Panics
    /// When `range` is not within `0..total`.
    #[must_use]
    pub fn new(range: Range<u32>, total: u32, elements: usize) -> Self {
        let buffer = BufferSpec::new(elements, Device::Cpu, true);
        let inner = Accumulator::new(range.clone(), total, buffer, Reduction::Ordered);
        Self { nodes: cover(range, total), inner }
    }

    /// Drops what was accumulated and starts over: for the
    /// next step, or for the shares of a new generation.
    ///
    /// # Panics
    /// When `range` is not within `0..total`.
    pub fn restart(&mut self, range: Range<u32>, total: u32) {
        *self = Self::new(range, total, self.elements());
    }

    /// Length of a leaf.
    #[must_use]
    pub fn elements(&self) -> usize {
        self.inner.buffer().length
    }

    /// The micro-batch whose gradient is due; none when the range is complete.
    #[must_use]
    pub fn due(&self) -> Option<u32> {
        self.inner.due()
    }

    /// Takes the gradient of the micro-batch that is [`Self::due`].
    ///
    /// # Panics
    /// When none is due or `leaf` has another length than announced.
    pub fn push(&mut self, leaf: &[f32]) {
        assert_eq!(leaf.len(), self.elements(), "a leaf is as long as the flat gradient");
        self.put(0, leaf);
        self.close();
    }

    /// Takes a part of the gradient that is due, from element `at` on, each element once.
    ///
    /// # Panics
    /// When none is due or the part reaches beyond the gradient.
    pub fn put(&mut self, at: usize, part: &[f32]) {
        let put =
            Flat::of(&Tensor::from_slice(part)).and_then(|part| Ok(self.inner.put(at, &part)?));
        put.expect("a part within the gradient");
    }

    /// The gradient that is due is complete. What is never put is zero.
    ///
    /// # Panics
    /// When none is due.
    pub fn close(&mut self) {
        // PANIC: without memory, as a `Vec` does.
        self.inner.close().expect("memory for a gradient");
    }

    /// The pieces of a complete range: those of [`cover`], in index order, each
    /// as long as the flat gradient. None while a micro-batch is still due.
    #[must_use]
    pub fn pieces(&self) -> Option<Vec<(TreeNode, &[f32])>> {
        if self.due().is_some() {
            return None;
        }
        Some(self.nodes.iter().copied().zip(self.inner.partials().map(Flat::values)).collect())
    }
}

/// The sum over all micro-batches from the pieces of all ranks in index order,
/// into `out`: what the exchange of a step computes, in one process.
///
/// # Errors
/// [`job_types::tree::Error`] when the pieces do not make up the whole.
///
/// # Panics
/// When a piece is not as long as `out`.
pub fn combine(
    total: u32,
    pieces: &[(TreeNode, &[f32])],
    out: &mut [f32],
) -> Result<(), job_types::tree::Error> {
    let owned = pieces.iter().map(|(node, piece)| (*node, piece.to_vec()));
    let sum = job_types::tree::combine(total, owned, |mut left, right| {
        add_assign(&mut left, &right);
        left
    })?;
    match sum {
        Some(sum) => out.copy_from_slice(&sum),
        None => out.fill(0.0),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use job_types::shares::Shares;
    use proptest::prelude::*;

    use super::*;

    /// Leaves that differ in every bit that rounding can touch.
    fn leaf(index: u32, elements: usize) -> Vec<f32> {
        let value = |i: usize| {
            let x = (index as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (i as u64) << 17;
            ((x >> 20) % 100_003) as f32 / 977.0 - 51.0
        };
        (0..elements).map(value).collect()
    }

    fn whole(total: u32, elements: usize) -> Vec<f32> {
        let leaves: Vec<_> = (0..total).map(|i| leaf(i, elements)).collect();
        let nodes: Vec<_> = (0..total).map(|index| TreeNode { level: 0, index }).collect();
        let pieces: Vec<_> = nodes.into_iter().zip(leaves.iter().map(Vec::as_slice)).collect();
        let mut out = vec![0.0; elements];
        combine(total, &pieces, &mut out).expect("all leaves");
        out
    }

    #[track_caller]
    fn check(shares: &Shares, elements: usize, accumulators: &mut Vec<TreeAccumulator>) {
        let total = shares.total();
        accumulators.resize_with(shares.ranks(), || TreeAccumulator::new(0..0, 0, elements));
        for (rank, accumulator) in accumulators.iter_mut().enumerate() {
            accumulator.restart(shares.of(rank), total);
            while let Some(index) = accumulator.due() {
                assert_eq!(accumulator.pieces(), None, "not before the range is complete");
                accumulator.push(&leaf(index, elements));
            }
            let pieces = accumulator.pieces().expect("complete");
            let nodes: Vec<_> = pieces.iter().map(|(node, _)| *node).collect();
            assert_eq!(nodes, shares.pieces(rank), "rank {rank} of {}", shares.ranks());
        }
        let pieces: Vec<_> =
            accumulators.iter().flat_map(|a| a.pieces().expect("complete")).collect();
        let mut out = vec![f32::NAN; elements];
        combine(total, &pieces, &mut out).expect("shares cover the global batch");
        let bits = |values: &[f32]| values.iter().map(|v| v.to_bits()).collect::<Vec<_>>();
        assert_eq!(
            bits(&out),
            bits(&whole(total, elements)),
            "M = {total}, R = {}",
            shares.ranks()
        );
    }

    proptest! {
        /// TRAJ-1: M in 1..=40 micro-batches over any number of ranks.
        #[test]
        fn the_gradient_does_not_depend_on_the_mesh(
            total in 1u32..=40,
            ranks in prop::collection::vec(1u32..=41, 1..4),
            elements in 0usize..70,
        ) {
            let mut accumulators = Vec::new();
            for ranks in ranks {
                check(&Shares::even(total, ranks), elements, &mut accumulators);
            }
        }
    }

    #[test]
    fn the_first_leaf_is_moved_not_added_to_zero() {
        let mut accumulator = TreeAccumulator::new(0..1, 1, 2);
        accumulator.push(&[-0.0, 0.0]);
        let pieces = accumulator.pieces().expect("complete");
        assert_eq!(pieces[0].1.iter().map(|v| v.to_bits()).collect::<Vec<_>>(), [1 << 31, 0]);
    }

    #[test]
    fn the_buffers_are_logarithmic_in_the_micro_batches() {
        let mut accumulator = TreeAccumulator::new(0..64, 64, 32);
        while let Some(index) = accumulator.due() {
            accumulator.push(&leaf(index, 32));
            assert_eq!(accumulator.inner.partials().count() as u32, (index + 1).count_ones());
        }
    }
}
