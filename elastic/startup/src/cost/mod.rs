//! Builds the cost model, which estimates a layout's memory and step time, from the configuration.

mod frozen;
mod muon;
mod node_loss;
mod pipelines;

use anyhow::{Result, bail};
use layouts::{
    Sharding,
    cost::{Costs, Experts, Kernels, Machine, Model, ScriptMemory},
    estimate::{Estimator, GpuOptions},
    mesh::Mesh,
    model::{BaseFormat, Declaration, Float8Recipe},
};
use settings::{
    Config, ScriptSizes,
    schema::{PeerCopies, Reduction, Reshard},
};

use self::{frozen::frozen_weights, muon::muon_costs};
pub use self::{
    frozen::{planned_bytes, trained_cost},
    node_loss::node_loss_warning,
    pipelines::check_pipelines,
};
use crate::model;

/// The settings that change the GPU memory estimate.
pub fn gpu_options(config: &Config) -> GpuOptions {
    GpuOptions {
        cpu_offload: config.training.enable_cpu_offload,
        fast_reduction: config.elastic.reduction == Reduction::Fast,
    }
}

/// The job's cost model. If the global batch size is unset, `mesh` determines it.
pub fn model(config: &Config, mesh: Mesh) -> Result<Model> {
    if config.is_script() {
        return Ok(script_model(config, &config.script_sizes()?));
    }
    Ok(Model {
        frozen: frozen_weights(config, mesh),
        auto_recompute: config.recomputes_automatically(),
        max_round: config.parallelism.fsdp_max_micro_batches.unwrap_or(u32::MAX),
        kernels: kernels(config),
        experts: expert_costs(config),
        muon: muon_costs(config),
        gathered_in_float8: gathered_in_float8(config).unwrap_or(0.0),
        ..common_model(config, trained_cost(config, mesh)?)
    })
}

fn common_model(config: &Config, run: Estimator) -> Model {
    let has_copies = config.elastic.peer_copies != PeerCopies::Off;
    Model {
        gpu: config.uses_gpus().then(|| gpu_options(config)),
        auto: config.shards_automatically(),
        always_reshards: config.parallelism.fsdp_reshard_after_forward == Reshard::Always,
        max_copies: if has_copies { config.elastic.max_peer_copies } else { 0 },
        requires_copies: config.elastic.peer_copies == PeerCopies::On,
        checkpoints: config.checkpoint.enable,
        ..Model::new(Estimator { bfloat16_sums: config.sums_in_bfloat16(), ..run })
    }
}

fn script_model(config: &Config, sizes: &ScriptSizes) -> Model {
    let (run, frozen) = sizes.runs(config);
    let model = common_model(config, run);
    Model {
        frozen,
        is_script: true,
        script: Some(sizes.memory()),
        max_round: config.parallelism.fsdp_max_micro_batches.unwrap_or(1),
        max_copies: if config.sharding().is_sharded() { model.max_copies } else { 0 },
        ..model
    }
}

/// Converts the `built_in` cost model to that of a sharded script that computes equally fast.
/// Fails if a script could not train it that way.
pub fn as_script(config: &Config, built_in: &Model) -> Result<Model> {
    let parallel = config.parallel();
    let model_parallel_ranks = parallel.stages() * parallel.team();
    let is_plain = model_parallel_ranks == 1 && built_in.frozen.is_none();
    if config.sharding() != Sharding::Zero3 || !is_plain {
        bail!(
            "--as-script needs parallelism.sharding = \"fsdp\", \"hsdp\" or \"auto\", \
             and no LoRA or other kind of parallelism"
        );
    }
    let memory = ScriptMemory::like(&built_in.run);
    let footprint = &built_in.run.model;
    let fsdp_units = footprint.layers as u32 + 1;
    let sizes = ScriptSizes::of(&memory, footprint.parameters as u64, fsdp_units);
    Ok(Model { script: Some(memory), turn: built_in.turn, ..script_model(config, &sizes) })
}

/// The job's costs on nodes like `machine`. If the global batch is unset, `mesh` determines it.
pub fn on_machine(config: &Config, mesh: Mesh, machine: Machine) -> Result<Costs> {
    let mut model = model(config, mesh)?;
    let parallel = config.parallel();
    model.turn = model.turn_at(&parallel, &machine.rates); // Seconds per micro-batch.
    let micro_batches = Some(model.run.micro_batches);
    Ok(Costs::new(model, machine, parallel, micro_batches))
}

fn kernels(config: &Config) -> Option<Kernels> {
    Some(Kernels {
        model: config.uses_gpus().then(|| config.footprint())?.ok()?,
        inactive: config.inactive_parameters() as f64,
        float8: float8_share(config).unwrap_or(0.0),
        frozen: config.uses_lora(),
        fast: gpu_options(config).fast_reduction,
        quantized: config.uses_lora()
            && model::lora_settings(config).is_ok_and(|lora| lora.base != BaseFormat::Plain),
        adapters: adapters_per_block(config).unwrap_or(0.0),
        fill: None,
    })
}

/// `None` without LoRA.
fn adapters_per_block(config: &Config) -> Option<f64> {
    let blocks = config.uses_lora().then(|| model::trained_outline(config))?.ok()?.blocks;
    // An adapter has two matrices.
    let adapters = blocks.iter().map(Vec::len).sum::<usize>() / 2;
    Some(adapters as f64 / blocks.len().max(1) as f64)
}

/// The share of the weights that are multiplied in float8, without the embedding (unit 0).
fn float8_share(config: &Config) -> Option<f64> {
    let float8 = model::extensions(config).ok()?.float8.filter(|float8| !float8.emulate)?;
    let params: Vec<_> = config.outline().ok()?.units().skip(1).flatten().collect();
    let converted: f64 = params.iter().filter(|param| float8.converts(param)).map(size).sum();
    Some(converted / params.iter().map(size).sum::<f64>())
}

/// The number of weight elements that stay in float8 after their all-gather.
fn gathered_in_float8(config: &Config) -> Option<f64> {
    let extensions = model::extensions(config).ok()?;
    // Expert parallelism may shard the dense matrices, which then travel in the compute dtype.
    let float8 = extensions.float8.filter(|_| config.uses_gpus() && extensions.moe.is_none())?;
    let packs = float8.all_gather && float8.recipe == Float8Recipe::Tensorwise;
    let params = packs.then(|| model::trained_outline(config))?.ok()?.parameters();
    let converted = params.iter().filter(|param| float8.converts(param));
    Some(converted.map(size).sum())
}

fn size(param: &Declaration) -> f64 {
    param.shape.iter().product::<usize>() as f64
}

/// One line on the experts, if there are any.
pub fn describe_experts(config: &Config) -> Option<String> {
    let (moe, ranks) = (config.moe()?, config.parallel().tensor);
    let active = config.footprint().ok()?.parameters - config.inactive_parameters();
    let mut text = format!(
        "top {} of {} in {} layers, {} active parameters",
        moe.top_k,
        moe.num_experts,
        moe.layers.len(),
        common::print::grouped(active as u64)
    );
    if ranks > 1 {
        text += &format!(", divided over the mesh's tp {ranks}");
    }
    Some(text)
}

fn expert_costs(config: &Config) -> Option<Experts> {
    let moe = config.moe()?;
    let inner_degree = moe.expert_parallel.then_some(config.parallelism.tensor_parallel_degree);
    Some(Experts { layers: moe.layers.iter().copied().collect(), top_k: moe.top_k, inner_degree })
}
