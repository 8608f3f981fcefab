//! Forward and backward passes, with one autograd graph for each unit of the model.

pub(crate) mod chain;
pub(crate) mod deferred_wgrad;
pub(crate) mod pass;
mod segment;
pub(crate) mod selective_ac;
