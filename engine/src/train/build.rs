//! Builds the model from a configuration, with the layout and the sharding of its parameters.

use std::{ops::Range, sync::Arc};

use layouts::model::{Footprint, Outline, check_float8_shards, expert_batches};
use shards::layout::{Layout, build::expert_parallel_layout};

use crate::{
    Config, Device, Error, config,
    device::cuda,
    model::{Chain, registry, unit::flash::wide::wide_attention_falls_back},
    parallel::sharding::Placement,
    params::base::Base,
};

/// The first GPUs with float8 matmuls.
const FLOAT8_CAPABILITY: (u32, u32) = (8, 9);

pub(super) struct Built {
    pub(super) model: Chain,
    /// The layout of the trained parameters. Under LoRA, `base` has the frozen ones.
    pub(super) layout: Arc<Layout>,
    pub(super) placement: Placement,
    pub(super) base: Option<Arc<Base>>,
}

pub(super) fn build(config: &Config) -> Result<Built, Error> {
    let extensions = &config.extensions;
    let model = registry::build(&config.model).map_err(config::Error::from)?;
    let whole = extensions.apply(&config.model, model.outline()).map_err(config::Error::from)?;
    config.validate_for(&Footprint::of(&whole))?;
    let adapters = extensions.lora.as_ref().map(|lora| lora.adapters(&whole)).transpose();
    let adapters = adapters.map_err(|rule| invalid("model.name", &config.model.name, rule))?;
    let trained = adapters.as_ref().unwrap_or(&whole);

    let lanes = config.parallelism.mesh.tensor.max(1) as usize; // TP, or EP if that is on.
    let tp_groups = expert_batches(extensions, lanes); // EP / TP or 1, as `layout.batches()`.
    let balance_step = extensions.moe.as_ref().and_then(|moe| moe.load_balance_coeff);
    let layout = expert_parallel_layout(trained.parameters(), lanes, tp_groups)?;
    let layout = Arc::new(layout.with_balance_step(balance_step));
    check(config, &whole, &layout)?;
    // Tests FlashAttention on wide heads now. Attention looks up the cached result.
    wide_attention_falls_back(config.device, config.training.dtype, &config.model)?;
    let base = extensions.lora.as_ref().map(|lora| {
        Base::new(whole.parameters(), lora, config, tp_groups, config.base_weights.clone())
    });
    let base = base.transpose()?.map(Arc::new);
    let is_fsdp = config.sharding.cuts_gradients();
    // Expert parallelism repeats the dense (non-expert) parameters in each tensor-parallel group.
    let shards_dense = tp_groups > 1 && is_fsdp;
    let placement_of = |layout: &Arc<Layout>, outline| {
        let parallelism = &config.parallelism;
        let min_bucket = if is_fsdp { 0 } else { parallelism.bucket_elements };
        let stages = (parallelism.mesh.chunks(), parallelism.deal.clone());
        let placement =
            Placement::new(Arc::clone(layout), units(layout, outline), min_bucket, stages);
        if shards_dense { placement.with_dense_shards() } else { placement }
    };
    // `packed` is the layout in which the frozen weights are stored, quantized or not.
    let placement = placement_of(&layout, trained)
        .with_base(base.as_ref().map(|base| placement_of(&base.packed, &whole)));
    let model = Chain::of(model, &whole, adapters.as_ref(), config);
    Ok(Built { model, layout, placement, base })
}

/// Refuses what the mesh or the device cannot compute.
fn check(config: &Config, whole: &Outline, layout: &Layout) -> Result<(), Error> {
    let (batch, lanes) = (config.training.local_batch_size, layout.lanes());
    if !batch.is_multiple_of(layout.batches()) {
        let rule = format!("must be a multiple of EP / TP = {}", layout.batches());
        return Err(invalid("training.local_batch_size", batch, rule));
    }
    let Some(float8) = &config.extensions.float8 else { return Ok(()) };
    let fits = check_float8_shards(float8, whole, lanes / layout.batches());
    fits.map_err(|rule| invalid("parallelism.tensor_parallel_degree", lanes, rule))?;
    if let (Device::Gpu(index), false) = (config.device, float8.emulate) {
        let gpu = &cuda::context(index)?.properties;
        if gpu.capability < FLOAT8_CAPABILITY {
            let rule =
                format!("{} has no float8 matmuls, which need compute capability 8.9", gpu.name);
            return Err(invalid("quantize.linear.float8.emulate", false, rule));
        }
    }
    Ok(())
}

fn invalid(key: &'static str, value: impl ToString, rule: String) -> Error {
    config::Error::Invalid { key, value: value.to_string(), rule }.into()
}

/// The elements of each unit in the first lane. Under LoRA, some have none.
pub(super) fn units(layout: &Layout, outline: &Outline) -> Vec<Range<usize>> {
    let start =
        |param: usize| layout.lane(0).get(param).map_or(layout.lane_elements(), |of| of.offset);
    let params = shards::reduce_scatter::slots(outline.units().map(|unit| unit.len()));
    params.into_iter().map(|params| start(params.start)..start(params.end)).collect()
}
