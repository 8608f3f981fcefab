//! The optimizer: element-wise over flat f32 slices (TRAJ-1),
//! so that any shard of any cut gets the bits of the whole.
//!
//! [`schedule`] gives the learning rate of a step, [`shards::optimizer::clip`] the global gradient
//! norm and the clipping coefficient, [`scaling`] the scale of losses in half precision,
//! [`adamw`] and [`sgd`] the update itself. `rules` has all optimizers, as the engine uses them.
//! None of them knows ranks or collectives.

pub(crate) mod rules;
pub mod scaling;
pub mod schedule;

use adamw::{AdamW, Update};
pub use scaling::LossScale;
pub use schedule::Schedule;
use sgd::Sgd;
use shards::optimizer::{adamw, sgd};

/// An optimizer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rule {
    /// AdamW or Adam.
    Adam(AdamW),
    /// Stochastic gradient descent.
    Sgd(Sgd),
}

impl Rule {
    /// Updates weights and moments in place, as [`AdamW::apply`] does.
    pub fn apply(
        &self,
        update: Update,
        weights: &mut [f32],
        exp_avg: &mut [f32],
        exp_avg_sq: &mut [f32],
        gradient: &[f32],
    ) {
        match self {
            Self::Adam(adam) => adam.apply(update, weights, exp_avg, exp_avg_sq, gradient),
            Self::Sgd(sgd) => sgd.apply(update, weights, exp_avg, gradient),
        }
    }
}
