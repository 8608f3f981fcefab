//! The optimizer step over a rank's shard.

use std::{ops::Range, sync::Arc};

use parking_lot::Mutex;
use shards::{layout::Layout, matrices::direction, optimizer::adamw::Update};
use tch::Device;

use crate::{
    device::Flat, model::Error, optimizer::rules::Optimizers, params::sharded::Sharded,
    state::Tensors,
};

/// Updates master weights and optimizer state in place, and uses up the gradient. The learning rate
/// of `update` is the schedule's factor. `direction` finds the results of [`super::matrices`].
///
/// It allocates no device memory; with CPU offload it downloads one parameter at a time.
pub(crate) fn apply(
    optimizers: &Optimizers,
    update: Update,
    layout: &Layout,
    state: &mut Tensors,
    gradient: &Sharded,
    direction: impl Fn(&Range<usize>) -> Option<shards::Result<Flat>>,
) -> Result<(), Error> {
    for (param, slice) in gradient.portion().slices(layout) {
        let mut buffers = buffers(state, &slice.elements)?;
        let chosen = optimizers.of(slice.param);
        let device = buffers[0].device();
        let gradient = gradient.at(&slice.elements)?.to_device(device)?;
        let direction =
            direction(&slice.elements).map(|part| part?.to_device(device)).transpose()?;
        match param.balance_step {
            Some(step) => balance_experts(&mut buffers[0], &gradient, step)?,
            None => {
                chosen.optimizer.apply(chosen.scaled(update), &mut buffers, gradient, direction)?
            }
        }
    }
    Ok(())
}

/// Wraps [`apply`] for the threads that update peer copies. `directions` has one entry per copy.
pub(crate) fn of_copies(
    optimizers: Arc<Optimizers>,
    update: Update,
    layout: Arc<Layout>,
    directions: Vec<Sharded>,
) -> impl Fn(&mut Tensors, &Sharded) -> shards::Result<()> + Clone + Send + Sync {
    let directions = Arc::new(Mutex::new(directions));
    move |state, gradient| {
        let find = |elements: &_| {
            let all = directions.lock();
            all.iter().find_map(|of| direction(of, elements))
        };
        Ok(apply(&optimizers, update, &layout, state, gradient, find)?)
    }
}

/// Slices `elements` out of the weights (first) and each optimizer state tensor.
pub(super) fn buffers(state: &Tensors, elements: &Range<usize>) -> shards::Result<Vec<Flat>> {
    state.all().map(|tensor| tensor.at(elements)).collect()
}

/// Lowers the biases of experts with an `excess` of tokens, raises the others, and keeps the mean.
fn balance_experts(bias: &mut Flat, excess: &Flat, step: f32) -> Result<(), Error> {
    let mut host = bias.to_device(Device::Cpu)?;
    let excess = excess.to_device(Device::Cpu)?;
    let sign = |excess: &f32| if *excess == 0.0 { 0.0 } else { excess.signum() };
    let signs = excess.values::<f32>().iter().map(sign);
    let mean = signs.clone().sum::<f32>() / excess.len() as f32;
    for (bias, sign) in host.values_mut::<f32>().iter_mut().zip(signs) {
        *bias -= step * (sign - mean);
    }
    bias.copy_from(&host)
}
