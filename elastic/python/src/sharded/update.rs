//! The optimizer step, with the engine's kernels and the settings of the script's optimizer. They
//! give the same bits on a CPU and a GPU, so a peer copy in host memory can follow its owner.

use std::sync::Arc;

use job_types::Step;
use pyo3::{exceptions::PyValueError, prelude::*};
use shards::{
    Error, Result, Sharded, Tensors,
    layout::Layout,
    matrices::{Directions, direction},
    optimizer::{
        adamw::Update,
        element_wise::{Hyperparameters, Row},
    },
};

use super::{Shards, TRAINED, muon};
use crate::block::{Block, Blocks};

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
    shards::optimizer::element_wise::find(&name.extract::<String>()?)
        .ok_or_else(|| PyValueError::new_err(format!("shard=True does not support {name}")))
}

/// What the script's optimizers would do in this step, from Python's `Plan`.
#[derive(FromPyObject)]
pub(crate) struct Plan {
    groups: Vec<Settings>,
    /// For each trained parameter, its group and its optimizer step count. A count of 0 skips it.
    parameters: Vec<(usize, u64)>,
    muon: muon::Rules,
}

impl Shards {
    /// Moves on to `step`. The prepared gradient is scaled, clipped and applied if there is a plan.
    pub(super) fn apply(&mut self, step: Step, plan: Option<(Plan, [f32; 2])>) -> Result<()> {
        let Some(((plan, factors), (gradient, directions))) = plan.zip(self.gradient.take()) else {
            return self.store.advance(step, |_| Ok(()));
        };
        let (Directions { own, copies }, layout) = (directions, Arc::clone(&self.layouts[TRAINED]));
        self.store.advance(step, |state| plan.apply(factors, &layout, state, &gradient, &[own]))?;
        // The peer copies that this rank holds (`spares`) take the same step.
        let (plan, copies) = (Arc::new(plan), Arc::new(copies));
        let apply = move |tensors: &mut Tensors<Block>, gradient: &Sharded<Block>| {
            plan.apply(factors, &layout, tensors, gradient, &copies)
        };
        self.store.spares.update(&self.layouts[TRAINED], self.copy_threads, apply)
    }
}

impl Plan {
    fn apply(
        &self,
        [scale, clip]: [f32; 2],
        layout: &Layout,
        tensors: &Tensors<Block>,
        gradient: &Sharded<Block>,
        directions: &[Sharded<Block>],
    ) -> Result<()> {
        for (_, slice) in gradient.portion().slices(layout) {
            let (group, number) = self.parameters[slice.param];
            if number == 0 {
                continue;
            }
            let Settings { optimizer, lr, weight_decay, betas, eps, momentum } = self.groups[group];
            let at = |tensor: &Sharded<Block>| tensor.at(&slice.elements);
            let mut buffers = tensors.all().map(at).collect::<Result<Vec<_>>>()?;
            // `buffers` has the weights, then the optimizer's state. Only Muon has no `build`.
            let Some(build) = optimizer.build else {
                let found = directions.iter().find_map(|all| direction(all, &slice.elements));
                let found = found.ok_or_else(|| Error::device("Muon's direction is missing"))??;
                let parts = vec![buffers[0].clone(), buffers[1].clone(), at(gradient)?, found];
                let rule = muon::rule(&self.muon, slice.param)?;
                Blocks.muon_apply(rule, vec![scale, clip], parts)?;
                continue;
            };
            let optimizer = build(&Hyperparameters { betas, eps, weight_decay, momentum });
            let update = Update { lr, number, scale, clip, decay: true };
            let elements_per_thread = usize::MAX;
            optimizer.apply(update, &mut buffers, &at(gradient)?, elements_per_thread)?;
        }
        Ok(())
    }
}
