//! The flat parameter layout, and buffers that are addressed by it.

pub(crate) mod base;
pub mod gradient;

pub(crate) mod accumulator {

    pub(crate) type Accumulator = shards::accumulator::Accumulator<crate::device::Flat>;
}

pub(crate) mod sharded {
    pub(crate) type Sharded = shards::Sharded<crate::device::Flat>;
}
