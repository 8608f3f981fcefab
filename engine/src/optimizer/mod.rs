//! The optimizer: element-wise over flat f32 slices (TRAJ-1),
//! so that any shard of any cut gets the bits of the whole.
//!
//! [`schedule`] gives the learning rate of a step, [`clip`] the global gradient
//! norm and the clipping coefficient, [`scaling`] the scale of losses in half precision,
//! [`adamw`] and [`sgd`] the update itself. None of them knows ranks, collectives or tensors.

pub mod adamw;
pub mod clip;
pub mod scaling;
pub mod schedule;
pub mod sgd;

pub use adamw::{AdamW, Update};
pub use scaling::LossScale;
pub use schedule::Schedule;
pub use sgd::Sgd;

use crate::{
    device::{Flat, cuda, threads},
    model,
};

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

    /// [`Self::apply`] wherever the buffers are. A GPU gives the CPU's bits.
    pub(crate) fn apply_on_device(
        &self,
        update: Update,
        [weights, exp_avg, exp_avg_sq]: &mut [Flat; 3],
        gradient: &Flat,
    ) -> Result<(), model::Error> {
        let tch::Device::Cuda(index) = weights.device() else {
            let length = threads::part_len(gradient.len(), 1);
            let [weights, exp_avg, exp_avg_sq] = [weights, exp_avg, exp_avg_sq]
                .map(|all| all.values_mut::<f32>().chunks_mut(length));
            let parts =
                weights.zip(exp_avg.zip(exp_avg_sq)).zip(gradient.values::<f32>().chunks(length));
            threads::for_each(parts, |((weights, (exp_avg, exp_avg_sq)), gradient)| {
                self.apply(update, weights, exp_avg, exp_avg_sq, gradient)
            });
            return Ok(());
        };
        let gpu = cuda::context(index)?;
        match self {
            Self::Adam(adam) => {
                let (decoupled, constants) = adam.kernel_arguments(update);
                gpu.adam([weights, exp_avg, exp_avg_sq, gradient], decoupled, constants)
            }
            Self::Sgd(sgd) => gpu.sgd([weights, exp_avg, gradient], sgd.constants(update)),
        }
    }
}
