//! Forward and backward passes, with one autograd graph for each unit of the model.

pub(crate) mod chain;
pub(crate) mod deferred_wgrad;
pub(crate) mod pass;
mod segment;
pub(crate) mod selective_ac;

/// Like [`tch::no_grad`], but also turns gradients on again if a failed allocation unwinds `call`.
pub(crate) fn no_grad<T>(call: impl FnOnce() -> T) -> T {
    let _guard = tch::no_grad_guard();
    call()
}
