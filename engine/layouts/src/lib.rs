//! How a model is laid out over ranks, and what that costs.
//!
//! This crate knows nothing of the control group, and has no clocks, sockets or tensors. Programs
//! use its items through `job`, which re-exports them.
//!
//! Start with [`mesh`], which arranges the ranks. [`scatter`] says who adds which gradients,
//! [`pipeline`] when each stage computes, and [`peers`] who copies which shard.
//! [`model`] has the architectures' shapes. [`estimate`] counts memory, bytes and FLOPs, and
//! [`cost`] combines all of that into one evaluation of a layout.

pub mod cost;
pub mod estimate;
pub mod median;
pub mod mesh;
pub mod model;
pub mod peers;
pub mod pipeline;
pub mod recompute;
pub mod scatter;
mod sharding;
pub mod stragglers;

pub use sharding::Sharding;
