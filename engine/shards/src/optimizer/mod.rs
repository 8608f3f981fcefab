//! Element-wise optimizers that give the same bits on every CPU and GPU, and gradient clipping.

pub mod adamw;
pub mod clip;
pub(crate) mod element_wise;
pub mod sgd;
