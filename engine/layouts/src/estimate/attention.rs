//! Models FlashAttention-2's deterministic backward pass. The engine pads the heads with zeros
//! where that is faster, and the memory estimate counts that padding.
//!
//! The kernel gives each head of each sequence `ceil(SMs / (sequences · heads))` thread blocks,
//! which take turns among its tiles of keys (`flash_bwd_launch_template.h`). An SM runs one block
//! at a time. So 32 heads on 132 SMs are 160 long blocks, which take two waves, and a call with
//! five or more documents leaves its longest one to 32 SMs.

use std::{cmp::Reverse, collections::BinaryHeap};

use super::Estimator;
use crate::{mesh::Mesh, model::Dimension};

/// Tokens on a side of the kernel's tiles.
pub const TILE: i64 = 128;
/// The streaming multiprocessors of an H100.
pub(super) const SMS: i64 = 132;

impl Estimator {
    /// The 16-bit elements that the pass allocates per token on a GPU with `sms` SMs, if each
    /// sequence is one document.
    pub(super) fn attention_workspace(&self, mesh: Mesh, sms: i64) -> f64 {
        let facts = &self.model.facts;
        let all_heads = facts.divided(Dimension::QueryHeads).unwrap_or(facts.queries / 128);
        let heads = (all_heads as i64 / i64::from(mesh.tensor)).max(1);
        // The cap bounds the simulation: longer sequences get the same padding.
        let tiles = ceil((self.seq_len / mesh.context).into(), TILE).min(1 << 12);
        let launch =
            Launch { sms, batch: self.local_batch.into(), tiles: [tiles; 2], causal: true };
        let padded = launch.fastest(heads);
        let head_dim = facts.queries / all_heads.max(1);
        // Three gradients as wide as the queries, after copies of the five inputs if it pads. Each
        // thread block of a head also sums a float32 gradient of the queries.
        let copies = if padded > heads { 8 } else { 3 };
        let sums = 2 * launch.blocks_per_head(padded) as usize * head_dim.next_multiple_of(32);
        padded as f64 * (copies * head_dim + sums) as f64
    }
}

/// A deterministic backward pass. Its times are estimates, in units of one tile on one SM.
#[derive(Debug)]
pub struct Launch {
    /// The GPU's streaming multiprocessors.
    pub sms: i64,
    /// The number of sequences.
    pub batch: i64,
    /// The number of query tiles and of key tiles.
    pub tiles: [i64; 2],
    /// Whether a query sees only earlier keys.
    pub causal: bool,
}

impl Launch {
    /// The time to launch the kernels that pad the heads.
    const LAUNCH_TIME: i64 = 8;
    /// The tiles that those kernels copy in one unit of time.
    const COPY_RATE: i64 = 64;

    /// The padded head count with which the pass is fastest. It depends only on the shapes and the
    /// SM count, which the hardware canary covers, so all ranks round alike (TRAJ-1).
    #[must_use]
    pub fn fastest(&self, heads: i64) -> i64 {
        let padded = |heads| {
            let copies = self.batch * heads * self.tiles[0].max(self.tiles[1]) / Self::COPY_RATE;
            (self.time(heads) + Self::LAUNCH_TIME + copies, heads)
        };
        // More heads can only help where they lower the number of blocks per head.
        let more = (heads + 1..=heads + heads / 2)
            .filter(|heads| self.blocks_per_head(*heads) < self.blocks_per_head(heads - 1));
        more.map(padded).min().filter(|best| best.0 < self.time(heads)).map_or(heads, |best| best.1)
    }

    fn blocks_per_head(&self, heads: i64) -> i64 {
        ceil(self.sms, self.batch * heads)
    }

    /// When the last block ends, if each starts on the first SM that is free.
    fn time(&self, heads: i64) -> i64 {
        let ([queries, keys], blocks) = (self.tiles, self.blocks_per_head(heads));
        let tile_time = |key| if self.causal { queries - key } else { queries };
        let block_time = |first| (first..keys).step_by(blocks as usize).map(tile_time).sum();
        let block_times: Vec<i64> = (0..blocks).map(block_time).collect();
        let mut sm_ends = BinaryHeap::from(vec![Reverse(0); self.sms as usize]);
        for work in (0..self.batch * heads).flat_map(|_| &block_times) {
            if let Some(mut first) = sm_ends.peek_mut() {
                first.0 += work;
            }
        }
        sm_ends.into_iter().map(|end| end.0).max().unwrap_or(0)
    }
}

fn ceil(dividend: i64, divisor: i64) -> i64 {
    (dividend + divisor - 1) / divisor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heads_are_added_to_avoid_a_second_wave() {
        let launch = |sms, batch, tiles| Launch { sms, batch, tiles: [tiles; 2], causal: true };
        let llama_8b = launch(132, 1, 64);
        assert_eq!([32, 33].map(|heads| llama_8b.time(heads)), [832, 544]);
        let cases = [(132, 1, 64), (132, 2, 64), (108, 1, 64), (132, 8, 64), (132, 1, 4)];
        let heads = cases.map(|(sms, batch, tiles)| launch(sms, batch, tiles).fastest(32));
        assert_eq!(heads, [33, 33, 36, 32, 32]);
    }
}
