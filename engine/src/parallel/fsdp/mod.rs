//! Fully sharded data parallelism (FSDP, ZeRO).
//!
//! A rank owns one shard of each bucket's float32 master weights. [`ComputeWeights`] all-gathers
//! a bucket in the compute dtype while the previous unit computes, and frees it afterwards.
//! All micro-batches of a [`Round`] run through the unit meanwhile.
//! [`ReduceScatter`] returns each unit's gradient to the owners. HSDP then reduces the shards
//! across replicas with [`super::ddp`].

mod all_gather;
mod compute;
mod float8;
pub(crate) mod rounds;

pub(crate) use self::{
    compute::ComputeWeights,
    rounds::{Round, RoundLimit},
};

pub(crate) type ReduceScatter = shards::reduce_scatter::ReduceScatter<crate::device::Flat>;
