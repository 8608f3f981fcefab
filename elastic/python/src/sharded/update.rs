//! The optimizer step, with the engine's kernels and the settings of the script's optimizer. They
//! give the same bits on a CPU and a GPU, so a peer copy in host memory can follow its owner.

use std::sync::Arc;

use job::Step;
use pyo3::{exceptions::PyValueError, prelude::*};
use shards::{
    Result, Sharded, Tensors,
    layout::Layout,
    optimizer::adamw::Update,
    unstable::optimizer::{self, Hyperparameters, Row},
};

use super::Shards;
use crate::block::Block;

/// Python's `Settings`, of one parameter group in one step.
#[derive(FromPyObject)]
struct Settings {
    #[pyo3(from_py_with = row)]
    optimizer: &'static Row,
    lr: f64,
    weight_decay: f64,
    betas: (f64, f64),
    eps: f64,
    momentum: f64,
}

fn row(name: &Bound<'_, PyAny>) -> PyResult<&'static Row> {
    optimizer::find(&name.extract::<String>()?)
        .ok_or_else(|| PyValueError::new_err(format!("shard=True does not support {name}")))
}

/// Python's `Plan`.
#[derive(FromPyObject)]
pub(crate) struct Plan {
    groups: Vec<Settings>,
    /// For each trained parameter, its group and the number of its update. 0 skips it.
    parameters: Vec<(usize, u64)>,
}

impl Shards {
    /// Moves on to `step`. The prepared gradient is scaled, clipped and applied if there is a plan.
    pub(crate) fn apply(&mut self, step: Step, plan: Option<(Plan, [f32; 2])>) -> Result<()> {
        let Some(((plan, factors), gradient)) = plan.zip(self.gradient.take()) else {
            return self.store.advance(step, |_| Ok(()));
        };
        let (plan, layout) = (Arc::new(plan), Arc::clone(&self.layouts[0]));
        let apply = move |tensors: &mut Tensors<Block>, gradient: &Sharded<Block>| {
            plan.apply(factors, &layout, tensors, gradient)
        };
        self.store.advance(step, |tensors| apply(tensors, &gradient))?;
        self.store.spares.update(&self.layouts[0], self.copy_threads, apply)
    }
}

impl Plan {
    fn apply(
        &self,
        [scale, clip]: [f32; 2],
        layout: &Layout,
        tensors: &Tensors<Block>,
        gradient: &Sharded<Block>,
    ) -> Result<()> {
        for (_, slice) in gradient.portion().slices(layout) {
            let (group, number) = self.parameters[slice.param];
            if number == 0 {
                continue;
            }
            let Settings { optimizer, lr, weight_decay, betas, eps, momentum } = self.groups[group];
            let optimizer =
                (optimizer.build)(&Hyperparameters { betas, eps, weight_decay, momentum });
            let at = |tensor: &Sharded<Block>| tensor.at(&slice.elements);
            let mut buffers = tensors.all().map(at).collect::<Result<Vec<_>>>()?;
            let update = Update { lr, number, scale, clip, decay: true };
            optimizer.apply(update, &mut buffers, &at(gradient)?, usize::MAX)?;
        }
        Ok(())
    }
}
