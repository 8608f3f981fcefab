//! The ZeRO stages.

use serde::{Deserialize, Serialize};

/// How parameters and optimizer state are spread over the data-parallel ranks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sharding {
    /// Every rank holds everything.
    #[default]
    Replicated,
    /// The optimizer state and the fp32 master weights are sharded (ZeRO-1).
    Zero1,
    /// Gradients are sharded too (ZeRO-2).
    Zero2,
    /// Weights are sharded too, and gathered only while a rank computes with them (ZeRO-3).
    Zero3,
}

impl Sharding {
    /// Whether a rank holds less than everything.
    #[must_use]
    pub fn is_sharded(self) -> bool {
        self != Self::Replicated
    }

    /// Whether gradients are reduce-scattered unit by unit during the backward pass, as in FSDP.
    #[must_use]
    pub fn cuts_gradients(self) -> bool {
        matches!(self, Self::Zero2 | Self::Zero3)
    }
}
