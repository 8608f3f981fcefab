//! The ZeRO stages.

use serde::{Deserialize, Serialize};

/// How parameters and optimizer state are spread over the data-parallel ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sharding {
    /// Every rank holds everything.
    Replicated,
    /// Every rank holds all weights and its own cut of the optimizer state and
    /// of the fp32 master weights (ZeRO-1).
    Zero1,
    /// And sums its own cut of the gradient alone (ZeRO-2).
    Zero2,
    /// And holds other weights only while it computes with them (ZeRO-3).
    Zero3,
}

impl Sharding {
    /// Whether a rank holds less than everything.
    #[must_use]
    pub fn is_sharded(self) -> bool {
        self != Self::Replicated
    }

    /// Whether gradients are cut as they are computed, unit by unit, so that
    /// micro-batches are dealt to the ranks in turn.
    #[must_use]
    pub fn cuts_gradients(self) -> bool {
        matches!(self, Self::Zero2 | Self::Zero3)
    }
}
