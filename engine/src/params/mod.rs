//! The flat parameter layout, and buffers that are addressed by it.

pub(crate) mod accumulator;
mod aligned;
pub(crate) mod base;
pub mod gradient;
pub mod layout;
pub(crate) mod sharded;
