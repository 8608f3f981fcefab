//! The size of a simulated training state, expressed as transfer time, save time and memory.

use job_types::shard::Shard;

use crate::queue::Micros;

/// The state is split into this many parts to compare layouts. Most shard counts divide it.
const PARTS: u32 = 1680;

/// The size of the whole state, relative to the hardware of one rank.
#[derive(Clone, Copy, Debug)]
pub struct Volume {
    /// The time for one rank to receive the whole state.
    pub transfer: Micros,
    /// The time for one rank to save the whole state. The ranks of a mesh share that work.
    pub save: Micros,
    /// The percentage of the state that fits into a rank's host memory, as peer copies.
    pub room: u32,
}

impl Volume {
    /// The number of peer copies that fit on a rank, if the state is split into `shards` shards.
    #[must_use]
    pub fn copies(&self, shards: u32) -> u32 {
        self.room * shards / 100
    }

    /// The share of a rank's link that its upload can use.
    #[must_use]
    pub fn upload_rate(&self) -> f64 {
        (self.transfer as f64 / self.save as f64).min(1.0)
    }

    /// The time in which a rank receives the parts of `wanted` that it does not hold. Each of the
    /// `tensor` ranks of a group has the same slice of every matrix in all layouts.
    pub(crate) fn time_to_receive(&self, wanted: &[Shard], held: &[Shard], tensor: u32) -> Micros {
        let has = |shards: &[Shard], part: u32| {
            let index = |shard: &Shard| part * shard.of / PARTS / tensor * tensor + part % tensor;
            shards.iter().any(|shard| index(shard) == shard.index)
        };
        let missing = (0..PARTS).filter(|part| has(wanted, *part) && !has(held, *part));
        self.transfer * missing.count() as u64 / u64::from(PARTS)
    }
}
