//! The parts of the training state, and who holds them.

use serde::{Deserialize, Serialize};

/// One of `of` equal slices of the training state. Each pipeline stage has the same number of
/// consecutive slices.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Shard {
    /// Which slice.
    pub index: u32,
    /// The number of slices in the whole state.
    pub of: u32,
    /// The number of pipeline stages.
    pub stages: u32,
}

impl Shard {
    /// The whole state.
    pub const WHOLE: Self = Self { index: 0, of: 1, stages: 1 };

    /// The numbers of slices and of stages, which are equal for the shards that make up one state.
    #[must_use]
    pub fn layout(self) -> (u32, u32) {
        (self.of, self.stages)
    }
}

/// A rank that sends a shard to the ranks that lack it.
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
    /// The number of nodes that may be lost.
    pub nodes: u32,
    /// Whole failure domains; `None` if no node names one.
    pub domains: Option<u32>,
}
