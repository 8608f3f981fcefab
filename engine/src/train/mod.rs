//! The training step, validation and generation.

mod build;
mod evaluate;
mod executor;
mod generate;
mod grad_reduce;
pub(crate) mod matrices;
pub(crate) mod step;
pub(crate) mod update;
