//! The parts of the training state, and who holds them.

use serde::{Deserialize, Serialize};

/// A slice `index` of `of` equal slices of the training state: the same number
/// of consecutive slices for each pipeline stage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Shard {
    /// Which slice.
    pub index: u32,
    /// Of how many.
    pub of: u32,
    /// Stages that the model was cut into first.
    pub stages: u32,
}

impl Shard {
    /// The whole state.
    pub const WHOLE: Self = Self { index: 0, of: 1, stages: 1 };

    /// Equal for the shards that make up one state.
    #[must_use]
    pub fn layout(self) -> (u32, u32) {
        (self.of, self.stages)
    }
}

/// Who provides a shard to those that lack it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Source {
    /// Rank in the new mesh.
    pub rank: u32,
    /// The shard that it holds.
    pub shard: Shard,
}

/// How many simultaneous losses leave every shard in some rank's memory, whichever they hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tolerance {
    /// Nodes.
    pub nodes: u32,
    /// Whole failure domains; `None` if no node names one.
    pub domains: Option<u32>,
}
