//! Estimates the usual level and noise of the loss, and from them the limit for a high loss.

use std::collections::VecDeque;

use job_types::explosion::Rise;
use serde::{Deserialize, Serialize};

/// With fewer blocks, the baseline is too often low by chance: k random losses are all below the
/// next n with a probability of 1 / C(n + k, k).
const MIN_BLOCKS: usize = 3;
const BLOCKS: usize = 64;
const CLIMB_BLOCKS: usize = 10;
const MAX_BLOCK_STEPS: u64 = 64;
/// The least margin above the baseline until the history is full. A language model's usual loss is
/// within this distance of its easiest batches, and the loss of random guessing is not.
const EARLY_MARGIN: f32 = 4.0;
/// The margin is at least this multiple of the noise.
const NOISE_MARGIN: f32 = 3.0;

/// Mean losses of consecutive blocks of steps. The blocks grow with the run, so that they cover
/// about its last two fifths, from 64 to 4096 steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    /// The blocks' mean losses as `f32` bits, oldest first.
    means: VecDeque<u32>,
    /// The unfinished block's sum as `f64` bits. It has `count` steps, out of `steps` in total.
    sum: u64,
    count: u64,
    steps: u64,
}

impl History {
    /// Returns whether the loss completes a block.
    pub(super) fn push(&mut self, loss: f32) -> bool {
        let sum = f64::from_bits(self.sum) + f64::from(loss);
        (self.sum, self.count) = (sum.to_bits(), self.count.saturating_add(1));
        self.steps = self.steps.saturating_add(1);
        if self.count < (self.steps / (2 * BLOCKS as u64)).min(MAX_BLOCK_STEPS) {
            return false;
        }
        self.means.push_back(((sum / self.count as f64) as f32).to_bits());
        self.means.drain(..self.means.len().saturating_sub(BLOCKS));
        (self.sum, self.count) = (0, 0);
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.steps == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.means.len() == BLOCKS
    }

    /// Whether the loss has spent some time on the way from a baseline up to its limit.
    pub(super) fn has_climbed(&self, [limit, baseline]: [f32; 2]) -> bool {
        let between = baseline + (limit - baseline) / 4.0..limit;
        let means = self.means.iter().copied().map(f32::from_bits);
        means.filter(|mean| between.contains(mean)).count() >= CLIMB_BLOCKS
    }

    /// How far the latest `blocks` rise, as the Mann-Kendall statistic in standard deviations.
    pub(super) fn trend(&self, blocks: usize) -> f64 {
        let newest = self.means.iter().rev().take(blocks).copied().map(f32::from_bits);
        let means = Vec::from_iter(newest);
        let signs = means.iter().enumerate().flat_map(|(at, later)| {
            means[at + 1..].iter().map(|earlier| later.total_cmp(earlier) as i32)
        });
        let n = means.len() as f64;
        let deviation = (n * (n - 1.0) * (2.0 * n + 5.0) / 18.0).sqrt();
        f64::from(signs.sum::<i32>()) / deviation.max(1.0)
    }

    /// Returns `[limit, baseline]`. A loss above the limit is high. The baseline is the upper
    /// quartile, which neither easy batches nor outliers move. The noise is the median difference
    /// between neighboring blocks, which a trend hardly affects.
    pub(super) fn levels(&self) -> Option<[f32; 2]> {
        if self.means.len() < MIN_BLOCKS {
            return None;
        }
        let means: Vec<f32> = self.means.iter().copied().map(f32::from_bits).collect();
        let noise = quartile(means.windows(2).map(|pair| (pair[1] - pair[0]).abs()).collect(), 2);
        let baseline = quartile(means, 3);
        let least = if self.is_full() { 0.0 } else { EARLY_MARGIN };
        let margin = (Rise::limit(baseline) - baseline).max(least).max(NOISE_MARGIN * noise);
        Some([baseline + margin, baseline])
    }
}

fn quartile(mut values: Vec<f32>, quarters: usize) -> f32 {
    let index = values.len() * quarters / 4;
    *values.select_nth_unstable_by(index, f32::total_cmp).1
}
