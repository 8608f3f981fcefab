//! The optimizer step over a rank's shard.

use crate::{
    layout::Layout,
    model::Error,
    optimizer::{Rule, Update},
    params::sharded::Sharded,
    state::Tensors,
};

/// Updates master weights and moments in place. It allocates no device memory; with CPU offload
/// it downloads the gradient, one parameter at a time.
pub(crate) fn apply(
    rule: &Rule,
    update: Update,
    layout: &Layout,
    state: &mut Tensors,
    gradient: &Sharded,
) -> Result<(), Error> {
    for (param, slice) in gradient.portion().slices(layout) {
        let [weights, exp_avg, exp_avg_sq] = state.all().map(|tensor| tensor.at(&slice.elements));
        let mut buffers = [weights?, exp_avg?, exp_avg_sq?];
        let gradient = gradient.at(&slice.elements)?.to_device(buffers[0].device())?;
        rule.apply_on_device(Update { decay: param.decay, ..update }, &mut buffers, &gradient)?;
    }
    Ok(())
}
