//! The usual level of the loss, and its noise.

use std::collections::VecDeque;

use job_types::explosion::Rise;
use serde::{Deserialize, Serialize};

/// Fewer losses are too often easy ones by chance: k random ones are all below the next n with a
/// probability of 1 / C(n + k, k).
const MIN_BLOCKS: usize = 3;
const BLOCKS: usize = 64;
const CLIMB_BLOCKS: usize = 10;
const MAX_BLOCK_STEPS: u64 = 64;
/// The least margin until the history is full: a language model's usual loss stays
/// within that of its easiest batches, and random guessing does not.
const EARLY_MARGIN: f32 = 4.0;
/// The margin is at least so many times the noise.
const NOISE_MARGIN: f32 = 3.0;

/// Mean losses of consecutive blocks of steps. The blocks grow with the run, so that they cover
/// about its last two fifths, from 64 to 4096 steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    /// Their bits, oldest first.
    means: VecDeque<u32>,
    /// The bits of the unfinished block's sum, and its steps.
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

    /// The loss above which a step is high, and the baseline. That is the upper quartile, which
    /// neither easy batches nor outliers move. The noise is the median difference between
    /// neighboring blocks, which a trend hardly affects.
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
