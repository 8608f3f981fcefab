//! Builds the cost model, which estimates a layout's memory and step time, from the configuration.

use anyhow::{Result, bail};
use layouts::{
    Sharding,
    cost::{Costs, Kernels, Machine, Model, ScriptMemory},
    estimate::{Estimator, GpuOptions},
    mesh::Mesh,
    model::{BaseFormat, Declaration, Float8Recipe},
};

use super::{
    Config, ScriptSizes,
    schema::{PeerCopies, Recomputation, ReducePrecision, Reduction, Reshard, Strategy},
};

impl Config {
    /// Whether the job chooses its layout.
    pub fn shards_automatically(&self) -> bool {
        self.parallelism.sharding == Strategy::Auto
    }

    /// Whether the job chooses between keeping and recomputing its activations.
    pub fn recomputes_automatically(&self) -> bool {
        self.activation_checkpoint.mode == Recomputation::Auto
    }

    /// Whether gradients are accumulated and sent in bfloat16.
    pub fn sums_in_bfloat16(&self) -> bool {
        self.training.mixed_precision_reduce == ReducePrecision::Bfloat16
    }

    /// The settings that change the GPU memory estimate.
    pub fn gpu_options(&self) -> GpuOptions {
        GpuOptions {
            cpu_offload: self.training.enable_cpu_offload,
            fast_reduction: self.elastic.reduction == Reduction::Fast,
        }
    }

    /// The job's cost model. If the global batch size is unset, `mesh` determines it.
    pub fn cost_model(&self, mesh: Mesh) -> Result<Model> {
        if self.is_script() {
            return Ok(self.script_model(&self.script_sizes()?));
        }
        Ok(Model {
            frozen: self.frozen(mesh),
            auto_recompute: self.recomputes_automatically(),
            max_round: self.parallelism.fsdp_max_micro_batches.unwrap_or(u32::MAX),
            kernels: self.kernels(),
            experts: self.expert_costs(),
            muon: self.muon_costs(),
            gathered_in_float8: self.gathered_in_float8().unwrap_or(0.0),
            ..self.common_model(self.trained_cost(mesh)?)
        })
    }

    fn common_model(&self, run: Estimator) -> Model {
        let has_copies = self.elastic.peer_copies != PeerCopies::Off;
        Model {
            gpu: self.uses_gpus().then(|| self.gpu_options()),
            auto: self.shards_automatically(),
            always_reshards: self.parallelism.fsdp_reshard_after_forward == Reshard::Always,
            max_copies: if has_copies { self.elastic.max_peer_copies } else { 0 },
            requires_copies: self.elastic.peer_copies == PeerCopies::On,
            checkpoints: self.checkpoint.enable,
            ..Model::new(Estimator { bfloat16_sums: self.sums_in_bfloat16(), ..run })
        }
    }

    fn script_model(&self, sizes: &ScriptSizes) -> Model {
        let (run, frozen) = sizes.runs(self);
        let model = self.common_model(run);
        Model {
            frozen,
            is_script: true,
            script: Some(sizes.memory()),
            max_round: self.parallelism.fsdp_max_micro_batches.unwrap_or(1),
            max_copies: if self.sharding().is_sharded() { model.max_copies } else { 0 },
            ..model
        }
    }

    /// Converts the `built_in` cost model to that of a sharded script that computes equally fast.
    /// Fails if a script could not train it that way.
    pub fn as_script(&self, built_in: &Model) -> Result<Model> {
        let parallel = self.parallel();
        let model_parallel_ranks = parallel.stages() * parallel.team();
        let is_plain = model_parallel_ranks == 1 && built_in.frozen.is_none();
        if self.sharding() != Sharding::Zero3 || !is_plain {
            bail!(
                "--as-script needs parallelism.sharding = \"fsdp\", \"hsdp\" or \"auto\", \
                 and no LoRA or other kind of parallelism"
            );
        }
        let memory = ScriptMemory::like(&built_in.run);
        let footprint = &built_in.run.model;
        let fsdp_units = footprint.layers as u32 + 1;
        let sizes = ScriptSizes::of(&memory, footprint.parameters as u64, fsdp_units);
        Ok(Model { script: Some(memory), turn: built_in.turn, ..self.script_model(&sizes) })
    }

    /// The job's costs on nodes like `machine`. If the global batch is unset, `mesh` determines it.
    pub fn costs(&self, mesh: Mesh, machine: Machine) -> Result<Costs> {
        let mut model = self.cost_model(mesh)?;
        let parallel = self.parallel();
        model.turn = model.turn_at(&parallel, &machine.rates); // Seconds per micro-batch.
        let micro_batches = Some(model.run.micro_batches);
        Ok(Costs::new(model, machine, parallel, micro_batches))
    }

    fn kernels(&self) -> Option<Kernels> {
        Some(Kernels {
            model: self.uses_gpus().then(|| self.footprint())?.ok()?,
            inactive: self.inactive_parameters() as f64,
            float8: self.float8_share().unwrap_or(0.0),
            frozen: self.uses_lora(),
            fast: self.gpu_options().fast_reduction,
            quantized: self.uses_lora()
                && self.lora_settings().is_ok_and(|lora| lora.base != BaseFormat::Plain),
            adapters: self.adapters_per_block().unwrap_or(0.0),
            fill: None,
        })
    }

    /// `None` without LoRA.
    fn adapters_per_block(&self) -> Option<f64> {
        let blocks = self.uses_lora().then(|| self.trained_outline())?.ok()?.blocks;
        // An adapter has two matrices.
        let adapters = blocks.iter().map(Vec::len).sum::<usize>() / 2;
        Some(adapters as f64 / blocks.len().max(1) as f64)
    }

    /// The share of the weights that are multiplied in float8, without the embedding (unit 0).
    fn float8_share(&self) -> Option<f64> {
        let float8 = self.extensions().ok()?.float8.filter(|float8| !float8.emulate)?;
        let params: Vec<_> = self.outline().ok()?.units().skip(1).flatten().collect();
        let converted: f64 = params.iter().filter(|param| float8.converts(param)).map(size).sum();
        Some(converted / params.iter().map(size).sum::<f64>())
    }

    /// The number of weight elements that stay in float8 after their all-gather.
    fn gathered_in_float8(&self) -> Option<f64> {
        let extensions = self.extensions().ok()?;
        // Expert parallelism may shard the dense matrices, which then travel in the compute dtype.
        let float8 = extensions.float8.filter(|_| self.uses_gpus() && extensions.moe.is_none())?;
        let packs = float8.all_gather && float8.recipe == Float8Recipe::Tensorwise;
        let params = packs.then(|| self.trained_outline())?.ok()?.parameters();
        let converted = params.iter().filter(|param| float8.converts(param));
        Some(converted.map(size).sum())
    }
}

fn size(param: &Declaration) -> f64 {
    param.shape.iter().product::<usize>() as f64
}
