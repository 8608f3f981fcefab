//! Pairs the model with its weights in the compute dtype, which FSDP gathers unit by unit.

use std::sync::Arc;

use job_types::shard::Shard;
use layouts::model::Float8Recipe;
use shards::layout::Param;
use tch::{Device, Kind};
use transport::collective::Reduce;

use super::all_gather::Buckets;
use crate::{
    Config, Error,
    config::kind_of,
    device::Flat,
    model::{self, Chain},
    parallel::{groups::Comms, sharding::Placement},
    params::{base::Base, sharded::Sharded},
    quantize::float8,
    state::Tensors,
};

#[derive(Debug)]
pub(crate) struct ComputeWeights {
    pub(super) model: Chain,
    pub(crate) trained: Buckets,
    frozen: Option<Buckets>,
    /// Whether [`Self::prepare`] has run since the master weights changed.
    is_prepared: bool,
}

impl ComputeWeights {
    pub(crate) fn new(
        config: &Config,
        placement: &Placement,
        base: Option<Arc<Base>>,
        model: Chain,
    ) -> Self {
        let (kind, device) = (kind_of(config.training.dtype), config.device.torch());
        let frozen =
            placement.base().map(|packed| Buckets::new(packed.clone(), base, Kind::Float, device));
        Self {
            model,
            trained: Buckets::new(placement.clone(), None, kind, device),
            frozen,
            is_prepared: false,
        }
    }

    pub(crate) fn model(&self) -> &Chain {
        &self.model
    }

    /// Sets whether 16-bit CPU matmuls run in float32. `upcasts` is the job's saved choice, if any.
    pub(crate) fn choose_kernels(&mut self, upcasts: Option<bool>) {
        let (kind, device) = self.trained.options();
        let applies = device == Device::Cpu && matches!(kind, Kind::BFloat16 | Kind::Half);
        self.model.upcasts =
            applies && upcasts.unwrap_or_else(|| model::matmul::prefers_upcast(kind, device));
    }

    /// Drops every buffer, and switches to the buckets of `shard`.
    pub(crate) fn reset(&mut self, shard: Shard) {
        self.model.unbind();
        self.is_prepared = false;
        self.frozen.iter_mut().chain([&mut self.trained]).for_each(|buckets| buckets.reset(shard));
    }

    /// Starts the all-gathers of a unit, or completes them if `waits`.
    pub(crate) fn gather(
        &mut self,
        unit: usize,
        waits: bool,
        master: &Tensors,
        comms: &mut Comms,
    ) -> Result<(), Error> {
        let frozen = self.frozen.iter_mut().map(|buckets| (buckets, &master.base));
        for (buckets, master) in frozen.chain([(&mut self.trained, &master.weights)]) {
            for index in buckets.of_unit(unit) {
                buckets.prefetch(index, master, &mut self.model, comms)?;
            }
            if waits {
                buckets.of_unit(unit).try_for_each(|index| buckets.wait(index, &mut self.model))?;
            }
        }
        Ok(())
    }

    /// Waits for every all-gather under way, even after one has failed (GN-2).
    pub(crate) fn drain(&mut self) -> Result<(), Error> {
        let frozen = self.frozen.as_mut().map_or(Ok(()), |buckets| buckets.drain(&mut self.model));
        frozen.and(self.trained.drain(&mut self.model))
    }

    /// Marks a unit as idle, and frees the oldest idle ones beyond `keep` elements.
    pub(crate) fn release(&mut self, unit: usize, keep: usize) -> Result<(), Error> {
        let mut all = self.frozen.iter_mut().chain([&mut self.trained]);
        all.try_for_each(|buckets| buckets.release(unit, keep))
    }

    /// Frees every copy of the master weights, which are about to change.
    pub(crate) fn invalidate(&mut self) -> Result<(), model::Error> {
        self.is_prepared = false;
        self.trained.invalidate()
    }

    /// Shares the values that must not be rounded to the compute dtype: expert biases, and the
    /// scales of weights that are gathered in float8. It takes one all-reduce for each step.
    pub(crate) fn prepare(&mut self, master: &Sharded, comms: &mut Comms) -> Result<(), Error> {
        let is_sharded = comms.parallel.mesh.cuts() > 1;
        let float8 = self.model.extensions().float8.as_ref();
        let in_float8 = is_sharded
            && float8.is_some_and(|of| of.all_gather && of.recipe == Float8Recipe::Tensorwise);
        if self.is_prepared || !(in_float8 || self.model.extensions().moe.is_some()) {
            return Ok(());
        }
        let (kind, device) = self.trained.options();
        let (mut targets, mut parts) = (Vec::new(), Vec::new());
        for unit in 0..self.model.units() {
            for (slot, slice) in self.trained.parameters(unit).into_iter().enumerate() {
                let param = self.trained.master_of(slice.param);
                if param.balance_step.is_some() || in_float8 && self.model.is_float8(unit, slot) {
                    targets.push((unit, slot, slice.param));
                    parts.push(bias_or_amax(param, master, kind, device)?);
                }
            }
        }
        let mut all = Flat::concat(&parts, Kind::Float, device)?;
        if is_sharded && !parts.is_empty() {
            let deadline = comms.deadline;
            comms.all_gather().all_reduce(Reduce::Max, all.view_mut()?, deadline)?;
        }
        // A scale also covers the other tensor-parallel ranks, and a bias may be stored there.
        if (is_sharded || comms.parallel.shards_dense) && !parts.is_empty() {
            all = Flat::of(&comms.peers().tensor.reduce(Reduce::Max, all.tensor())?)?;
        }
        for ((unit, slot, param), values) in targets.into_iter().zip(all.split_like(&parts)?) {
            let mut exact = values.tensor().shallow_clone();
            if self.model.is_float8(unit, slot) {
                exact = float8::scale(&exact, float8::E4M3)?;
                self.trained.scales.insert(param, exact.shallow_clone());
            }
            self.model.set_exact(unit, slot, exact);
        }
        self.is_prepared = true;
        Ok(())
    }
}

/// This rank's input to the max all-reduce: a bias, a shard's largest magnitude, or else -∞.
fn bias_or_amax(
    param: &Param,
    master: &Sharded,
    kind: Kind,
    device: Device,
) -> Result<Flat, model::Error> {
    let is_expert_bias = param.balance_step.is_some();
    let Some(held) = master.portion().within(param.range()).next() else {
        let length = if is_expert_bias { param.elements() } else { 1 };
        return Flat::empty(length, Kind::Float, device)?.filled(f64::NEG_INFINITY);
    };
    let mut values = master.at(&held)?;
    if !is_expert_bias {
        let amax = values.tensor().f_norm_scalaropt_dim(f64::INFINITY, [0], false)?;
        values = Flat::of(&amax.f_to_kind(kind)?.f_to_kind(Kind::Float)?)?;
    }
    values.to_device(device)
}
