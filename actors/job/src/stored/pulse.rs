//! Packs a storage heartbeat into a [`Pulse`], which has no field for its seal.
//!
//! `Pulse::count` has 16 bits for the seal's era, 22 for its generation, and 26 for the count. An
//! overflow names a later seal, which only makes survivors wait longer.

use job_types::{Era, Generation};

use crate::{quorum::heartbeat::StorageHeartbeat, reforming::Pulse};

const ERA_SHIFT: u32 = 48;
const GENERATION_SHIFT: u32 = 26;

impl From<StorageHeartbeat> for Pulse {
    fn from(StorageHeartbeat { era, boot, seal, count }: StorageHeartbeat) -> Self {
        let (Era(seal_era), Generation(generation)) = seal;
        let seal =
            (u64::from(seal_era) << ERA_SHIFT).saturating_add(generation << GENERATION_SHIFT);
        Self { era, boot, count: seal.saturating_add(count) }
    }
}

impl From<Pulse> for StorageHeartbeat {
    fn from(Pulse { era, boot, count }: Pulse) -> Self {
        let generation = Generation((count % (1 << ERA_SHIFT)) >> GENERATION_SHIFT);
        let seal = (Era((count >> ERA_SHIFT) as u32), generation);
        Self { era, boot, seal, count: count % (1 << GENERATION_SHIFT) }
    }
}
