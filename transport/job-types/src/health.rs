//! What a worker knows about redundancy, slow ranks and corruption. It travels with each heartbeat.

use serde::{Deserialize, Serialize};

use crate::{
    Generation, WorkerId,
    integrity::Corruption,
    shard::{Shard, Tolerance},
};

/// One worker's findings. The default says nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// Every shard that it holds of its current step: its own, a peer's, and those of an
    /// unfinished transfer.
    pub shards: Vec<Shard>,
    /// The generation in which all peer copies are in place, and what they protect from.
    pub protection: Option<(Generation, Tolerance)>,
    /// The slowest ranks of its generation, with their compute times in percent of the median.
    pub stragglers: Vec<(u32, u32)>,
    /// Its own compute time in percent of the median, once it is slow for long enough to replace.
    pub slowdown: Option<u32>,
    /// The integrity check that its generation failed.
    pub corruption: Option<Corruption>,
}

/// The findings of a node's workers.
pub type NodeHealth = Vec<(WorkerId, Health)>;

impl Health {
    /// How many lost nodes the state of `generation` survives; `None` while it is being restored.
    #[must_use]
    pub fn tolerance_in(&self, generation: Generation) -> Option<Tolerance> {
        self.protection.filter(|(of, _)| *of == generation).map(|(_, tolerance)| tolerance)
    }
}
