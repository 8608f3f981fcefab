//! Fully sharded data parallelism (FSDP, ZeRO).
//!
//! A rank owns one shard of each bucket's float32 master weights. [`ComputeWeights`] all-gathers
//! a bucket in the compute dtype while the previous unit computes, and frees it afterwards.
//! [`ReduceScatter`] returns each unit's gradient to the owners. HSDP then reduces the shards
//! across replicas with [`super::ddp`].

mod all_gather;
mod compute;
mod float8;
mod reduce_scatter;

pub(crate) use self::{compute::ComputeWeights, reduce_scatter::ReduceScatter};
