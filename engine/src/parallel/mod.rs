//! The kinds of parallelism, and the process groups that they communicate in.
//!
//! One thread launches every collective, in an order that would not deadlock even if each
//! operation blocked. NCCL requires that of a process with several communicators.

pub(crate) mod connector;
pub(crate) mod context;
pub(crate) mod ddp;
pub(crate) mod fsdp;
pub(crate) mod groups;
pub(crate) mod pipeline;
mod softcap;
pub(crate) mod tensor;
pub(crate) mod tied_weights;

pub(crate) use shards::placement as sharding;
