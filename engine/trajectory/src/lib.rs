//! The parts of a training step that need no tensors. The engine and `elastic.fit` share them.

mod count;
pub mod ledger;
mod loss_chain;
pub mod norms;
pub mod permutation;
mod relay;
pub mod spikes;
pub mod vote;

pub use count::{Count, Hasher};
pub use loss_chain::{LossChain, ParseChainError};
pub use relay::Relay;

/// What gradients of norm `norm` are multiplied by so that it becomes at most
/// `max_norm`: PyTorch's `clip_grad_norm_`, in f32. An infinite `max_norm`
/// gives 1.
#[must_use]
pub fn clip_coefficient(norm: f64, max_norm: f64) -> f32 {
    let coefficient = max_norm as f32 / (norm as f32 + 1e-6);
    // Not `min`, which would hide a NaN.
    if coefficient > 1.0 { 1.0 } else { coefficient }
}
