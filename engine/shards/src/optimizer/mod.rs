//! Element-wise optimizers that give the same bits on every CPU and GPU, and gradient clipping.

pub mod adamw;
pub mod clip;
pub mod element_wise;
pub mod sgd;
