//! Converts the model sizes that a Python script reports to the inputs of the cost model.

use anyhow::{Result, anyhow};
use layouts::{
    cost::{Activations, Frozen, ScriptMemory, UnitBytes},
    estimate::{Estimator, Rates},
    model::{Elements, Facts, Footprint},
};
use serde::Deserialize;

use crate::Config;

/// What `elastic.fit` reports in `job.script_sizes`. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct ScriptSizes {
    /// The number of parameters.
    pub parameters: u64,
    /// The number of parameters that an optimizer updates.
    pub trained: u64,
    /// The number of FSDP units, including the root module. 0 without sharding.
    pub units: u32,
    /// Weights and optimizer state. Without sharding, this is an estimate.
    state: u64,
    /// The weights as the model computes with them.
    weights: u64,
    /// Their gradients, in the same dtype.
    gradients: u64,
    /// Weights and gradients of the root unit, and of the largest other one.
    root: [u64; 2],
    unit: [u64; 2],
    /// The root's largest gradient. Older jobs did not report it.
    head: Option<u64>,
    /// Whether micro-batches can share an all-gather (a round). An `Accelerator`'s cannot.
    #[serde(default)]
    has_rounds: bool,
    /// An estimate for one micro-batch. Only the dry run of an `elastic.Pretrained` reports it.
    pub activations: Option<u64>,
    /// The same dry run reports this.
    pub work: Option<Work>,
    /// Whether the model has kernels in flash-linear-attention. Only a dry run reports it.
    #[serde(default)]
    pub uses_fla: bool,
    /// The batches of an RL rollout, and the steps that train on one; 0 without rollouts.
    #[serde(default)]
    rollout_batches: u32,
    #[serde(default)]
    rollout_steps: u32,
}

/// What a `Trainer` computes, as the package's `_model/work.py` counts it.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Work {
    /// These four are those of a micro-batch. `bytes` are moved by all other kernels.
    matmul_flops: f64,
    attention_flops: f64,
    bytes: f64,
    host_seconds: f64,
    /// Whether the model computes in float32.
    pub is_float32: bool,
    /// Whether its layers are recomputed in the backward pass.
    pub recomputes: bool,
    /// The mean tokens of an example, without and with padding.
    pub lengths: [f64; 2],
    /// The examples of an epoch.
    pub examples: u64,
    /// The examples of a validation.
    pub held_out: u64,
}

impl Work {
    /// A rough time for one micro-batch, on a GPU that waits for nothing but its own CPU.
    #[must_use]
    pub fn seconds(&self, rates: &Rates) -> f64 {
        let [matmul, attention] = match self.is_float32 {
            true => [rates.float32; 2],
            false => [rates.matmul, rates.flash_attention],
        };
        let kernels = self.matmul_flops / matmul
            + self.attention_flops / attention
            + self.bytes / rates.memory;
        kernels.max(self.host_seconds)
    }
}

impl ScriptSizes {
    pub fn is_sharded_in_float32(&self) -> bool {
        self.units > 0 && self.gradients == self.trained.saturating_mul(4)
    }

    /// The trained and the frozen weights as models of a root and equal blocks, without activations.
    pub fn runs(&self, config: &Config) -> (Estimator, Option<Frozen>) {
        let layers = self.units.max(2) as usize - 1;
        let run = |bytes: u64, root: u64, compute_bytes: u32| {
            let [parameters, root] =
                [bytes, root].map(|of| (of / u64::from(compute_bytes)) as usize);
            // The root counts as the embedding. Nothing is `divided` among tensor-parallel ranks.
            let [embedding, block, head] = [root, parameters.saturating_sub(root) / layers, 0]
                .map(|copied| Elements { copied, divided: 0 });
            let (ends, schedule, deal, recompute) = Default::default();
            let facts = Facts { dim: 1, ..Facts::default() };
            Estimator {
                model: Footprint { parameters, layers, embedding, block, head, ends, facts },
                seq_len: 1,
                local_batch: 1,
                micro_batches: config.micro_batches().unwrap_or(1),
                compute_bytes,
                sharding: config.sharding(),
                schedule,
                chunks: 1,
                deal,
                recompute,
                reshards: true,
                node: config.elastic.nproc_per_node,
                bfloat16_sums: false,
            }
        };
        let element_bytes = (self.gradients / self.trained.max(1)).clamp(1, 8) as u32;
        let frozen = self.frozen();
        let [root_weights, root_gradients] = self.root;
        let frozen_root = root_weights.saturating_sub(root_gradients);
        // Weights without gradients are frozen. They count as 4-byte words, whatever their dtype.
        let frozen = (frozen > 0).then(|| run(frozen, frozen_root, 4));
        let trained = run(self.gradients, root_gradients, element_bytes);
        (trained, frozen.map(|run| Frozen { run, dequantized: 0.0 }))
    }

    /// The bytes of the frozen weights, if they are most of a checkpoint.
    pub fn mostly_frozen(&self) -> Option<u64> {
        Some(self.frozen()).filter(|frozen| *frozen > self.state / 2)
    }

    fn frozen(&self) -> u64 {
        self.weights.saturating_sub(self.gradients)
    }

    /// The script's memory without activations, which only a run can measure.
    #[must_use]
    pub fn memory(&self) -> ScriptMemory {
        let unit = |[weights, gradients]: [u64; 2]| UnitBytes { weights, gradients };
        ScriptMemory {
            state: self.state,
            whole: unit([self.weights, self.gradients]),
            root: unit(self.root),
            unit: unit(self.unit),
            head: self.head.unwrap_or(self.root[1]),
            activations: Activations::default(),
            max_round: if self.has_rounds { u32::MAX } else { 1 },
        }
    }

    /// What a script with this memory and so many `units` would report.
    pub fn of(memory: &ScriptMemory, parameters: u64, units: u32) -> Self {
        let pair = |unit: UnitBytes| [unit.weights, unit.gradients];
        Self {
            parameters,
            trained: parameters,
            units,
            state: memory.state,
            weights: memory.whole.weights,
            gradients: memory.whole.gradients,
            root: pair(memory.root),
            unit: pair(memory.unit),
            head: Some(memory.head),
            has_rounds: true,
            activations: None,
            work: None,
            uses_fla: false,
            rollout_batches: 0,
            rollout_steps: 0,
        }
    }
}

impl Config {
    /// The bytes of a script's state that its checkpoints leave out.
    #[must_use]
    pub fn omitted_bytes(&self) -> u64 {
        let sizes = self.reported_sizes().filter(|_| !self.checkpoint.save_frozen_weights);
        sizes.map_or(0, |sizes| sizes.frozen())
    }

    /// The batches in an RL rollout; 0 without rollouts.
    #[must_use]
    pub fn rollout_batches(&self) -> u32 {
        self.reported_sizes().map_or(0, |sizes| sizes.rollout_batches)
    }

    /// The steps that train on one rollout; 0 without rollouts.
    #[must_use]
    pub fn rollout_steps(&self) -> u32 {
        self.reported_sizes().map_or(0, |sizes| sizes.rollout_steps)
    }

    fn reported_sizes(&self) -> Option<ScriptSizes> {
        serde_json::from_str(self.report.sizes.as_ref()?).ok()
    }

    /// What the script's dry run has counted, if anything.
    #[must_use]
    pub fn script_work(&self) -> Option<Work> {
        self.reported_sizes()?.work
    }

    /// The sizes that the script reported. Fails if it has reported none.
    pub fn script_sizes(&self) -> Result<ScriptSizes> {
        self.reported_sizes().ok_or_else(|| {
            let text = self.report.sizes.as_deref().unwrap_or_default();
            anyhow!("the script has reported no sizes, but {text:?}")
        })
    }
}
