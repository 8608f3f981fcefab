//! What a run computes, complete and resolved: two processes with equal
//! configurations produce equal bits (TRAJ-1). Section and key names are
//! torchtitan's where it has them; where files, addresses and schedules of
//! saving live is not said here.

use std::{borrow::Cow, path::PathBuf, time::Duration};

use datasets::Compaction;
use layouts::{
    estimate::IDLE_WEIGHTS,
    model::{Extensions, Footprint, expert_batches},
};
use serde::{Deserialize, Serialize};
use settings::schema::{ComputePrecision, LrScheduler, Optimizer, Reshard};
pub use trajectory::spikes::Policy as Spikes;
pub use transport::collective::Reduction;

use crate::{
    Device,
    model::{self, Boundary, Chain, MicroBatch, Shape, registry},
    optimizer::{LossScale, Schedule},
};

pub use layouts::{
    Sharding,
    mesh::{Deal, Parallel},
    pipeline::Schedule as PipelineSchedule,
    recompute::Recompute,
};

/// The configuration of an [`Engine`](crate::Engine). Its JSON serves tests, and lacks some fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The model's shape, as [`registry::find`] gives it.
    pub model: Shape,
    /// The optimizer.
    #[serde(skip)]
    pub optimizer: Optimizer,
    /// The learning rate over the steps.
    #[serde(skip)]
    pub lr_scheduler: LrScheduler,
    /// Batches, steps and precision.
    pub training: Training,
    /// Who holds which part of the state.
    pub sharding: Sharding,
    /// How the model is spread besides.
    #[serde(default)]
    pub parallelism: Parallelism,
    /// What computes.
    #[serde(default)]
    pub device: Device,
    /// Folder of a prepared dataset (`dataset.json`, `train.tok`, `validation.tok`).
    pub dataset: PathBuf,
    /// [`Reduction::Fast`] gives up TRAJ-1 for the backend's own reductions and the fastest
    /// kernels.
    #[serde(skip)]
    pub reduction: Reduction,
    /// Rounds each gradient, and every addition of the tree over micro-batches, to bfloat16. That
    /// halves the partial sums and their traffic. All ranks need the same value.
    pub bfloat16_sums: bool,
    /// Keeps master weights and moments in host memory, and runs the optimizer there.
    pub cpu_offload: bool,
    /// Makes it an error if a GPU cannot pin the staging memory of checkpoints. Otherwise a save
    /// then blocks until its download is done.
    pub pinned_staging: bool,
    /// On GPUs, overlaps tensor-parallel collectives with their matmuls. It changes the rounding,
    /// so all ranks need the same value.
    pub async_tensor_parallel: bool,
    /// CPU threads for all engines of the process; 0 means 1. Bits
    /// can depend on it, so all ranks need the same number.
    pub threads: u16,
    /// Experts, attention variants, adapters and float8.
    pub extensions: Extensions,
    /// Under LoRA, a checkpoint with the frozen weights in any floating-point dtype. Without one they
    /// are the seed's initial weights.
    pub base_weights: Option<PathBuf>,
    /// The token whose input embedding gets no gradient, as in `torch.nn.Embedding`.
    pub padding_idx: Option<i64>,
    /// Steps between checks for silent data corruption; 0 turns them off.
    pub sdc_check_interval: u64,
    /// Compares the ranks' compute times.
    pub detect_stragglers: bool,
    /// Gives slow ranks fewer micro-batches.
    pub rebalance: bool,
    /// A rank that has been slow for this long asks to be replaced.
    pub replace_straggler_after: Option<Duration>,
    /// How long a step waits for one sample from a file system. The default is an hour.
    pub read_timeout: Option<Duration>,
    /// The weight of the squared logsumexp of the logits. It changes gradients, but not the losses
    /// that are reported.
    pub z_loss: f64,
    /// The same for the routers' logits, averaged over the layers with experts.
    pub router_z_loss: f64,
    /// The spike filter, and the detection of explosions.
    #[serde(skip)]
    pub spikes: Spikes,
    /// Steps in order, each with the sequences of a step from then on. They are multiples of
    /// [`Training::local_batch_size`], up to [`Training::global_batch_size`].
    pub batch_sizes: Vec<(u64, u64)>,
    /// Steps in order, each with the weights of the mixture's datasets from then on.
    pub mixtures: Vec<(u64, Vec<f64>)>,
}

/// Batches, steps and precision.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Training {
    /// Tokens of a sequence.
    pub seq_len: usize,
    /// Sequences of a micro-batch, which is never split.
    pub local_batch_size: usize,
    /// Sequences of a step, already resolved (never -1): constant over resizes (DATA-2).
    pub global_batch_size: usize,
    /// Steps of the whole run.
    pub steps: u64,
    /// Gradients are clipped to this global norm; infinity switches clipping off.
    pub max_norm: f64,
    /// Seed of initial weights and data order.
    pub seed: u64,
    /// Element type of forward and backward; weights, gradients and moments
    /// are f32 always.
    #[serde(default)]
    pub dtype: ComputePrecision,
    /// Which blocks compute activations again.
    #[serde(default)]
    pub activation_checkpoint: Recompute,
    /// What tells documents apart, where tokens are to see those of their own alone.
    #[serde(default)]
    pub documents: Option<Boundary>,
}

/// How the model is spread over the ranks of a mesh. No bit depends on it, but for the
/// degrees of context and tensor parallelism.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Parallelism {
    /// What is asked of the mesh.
    pub mesh: Parallel,
    /// The order of a pipeline's passes.
    pub schedule: PipelineSchedule,
    /// How blocks are dealt to stages.
    pub deal: Deal,
    /// Whether ZeRO-3 gives weights up between forward and backward.
    pub reshard_after_forward: Reshard,
    /// Where each rank has all gradients of its stage: elements from which on those of
    /// neighbouring units are summed together, while others are still computed. No bit
    /// depends on it.
    pub bucket_elements: usize,
    /// Whether context-parallel ranks hand keys and values round, instead of gathering
    /// them. No bit depends on it.
    pub rotates_context: bool,
    /// Whether tensor-parallel ranks each see the logits of the whole vocabulary.
    pub disable_loss_parallel: bool,
}

/// A configuration that nothing can run.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The model's shape.
    #[error(transparent)]
    Model(#[from] registry::Error),
    /// A key outside its rule.
    #[error("{key} = {value}: {rule}")]
    Invalid {
        /// Section and key.
        key: &'static str,
        /// What it holds.
        value: String,
        /// What it must be.
        rule: String,
    },
}

impl Config {
    /// Number of micro-batches M of a step.
    #[must_use]
    pub fn micro_batches(&self) -> u32 {
        (self.training.global_batch_size / self.training.local_batch_size) as u32
    }

    /// A micro-batch out of its samples.
    pub(crate) fn tokens(&self, ids: &[i64], model: &Chain) -> Result<MicroBatch, model::Error> {
        let (ids, time) = self.rows(ids, model);
        let documents = self.training.documents;
        let batch = MicroBatch::of_tokens(&ids, time, self.model.vocab_size, documents)?;
        batch.on(self.device.torch())
    }

    /// The rows that are computed for these samples, and their length without the last target.
    pub(crate) fn rows<'a>(&self, ids: &'a [i64], model: &Chain) -> (Cow<'a, [i64]>, usize) {
        let Training { seq_len, local_batch_size, .. } = self.training;
        let mesh = &self.parallelism.mesh;
        let groups = expert_batches(&self.extensions, mesh.tensor as usize);
        let team = mesh.team() as usize;
        let context = mesh.context as usize;
        let compaction = Compaction::new(seq_len, local_batch_size, groups, team, context);
        let compact = model.skips_padding.then(|| compaction.apply(ids));
        compact.flatten().map_or((ids.into(), seq_len), |(rows, time)| (rows.into(), time))
    }

    /// What the losses of `sequences` are divided by before the backward pass: near the number of
    /// target tokens, which is known only when all micro-batches are read, and less by
    /// the scale of half precision.
    pub(crate) fn divisor(&self, sequences: u64, scale: LossScale) -> f64 {
        let targets = sequences as f64 * self.training.seq_len as f64;
        match self.training.dtype {
            ComputePrecision::Float16 => targets / scale.factor(),
            ComputePrecision::Float32 | ComputePrecision::Bfloat16 => targets,
        }
    }

    pub(crate) fn reshards_after_forward(&self, stages: u32) -> bool {
        match self.parallelism.reshard_after_forward {
            Reshard::Default => stages == 1,
            Reshard::Always => true,
            Reshard::Never => false,
        }
    }

    /// Elements of weights that may stay gathered where nobody needs them for now.
    pub(crate) fn idle_weights(&self) -> usize {
        match self.parallelism.reshard_after_forward {
            Reshard::Always => 0,
            Reshard::Default | Reshard::Never => IDLE_WEIGHTS,
        }
    }

    pub(crate) fn schedule(&self) -> Schedule {
        Schedule::new(self.optimizer.lr, &self.lr_scheduler, self.training.steps)
    }

    /// Checks the batch, and the mesh against the model.
    ///
    /// # Errors
    /// The first key that breaks its rule.
    pub fn validate(&self) -> Result<(), Error> {
        self.validate_for(&Footprint::of(&registry::build(&self.model)?.outline()))
    }

    pub(crate) fn validate_for(&self, model: &Footprint) -> Result<(), Error> {
        self.training.validate()?;

        let layers = model.layers as u32;
        let asked = Parallel { layers, ..self.parallelism.mesh };
        let (stages, possible) = (asked.stages(), asked.check(self.sharding));
        possible.or_else(|why| rule(false, "parallelism", stages, why))?;
        let (tensor, context) = (asked.tensor.max(1), asked.context.max(1));
        let divided = model.check(tensor, context, self.training.seq_len as u32);
        divided.or_else(|why| rule(false, "parallelism", tensor * context, why))
    }
}

pub(crate) fn kind_of(dtype: ComputePrecision) -> tch::Kind {
    match dtype {
        ComputePrecision::Float32 => tch::Kind::Float,
        ComputePrecision::Bfloat16 => tch::Kind::BFloat16,
        ComputePrecision::Float16 => tch::Kind::Half,
    }
}

impl Training {
    /// The engine divides by these sizes. The table of settings has the ranges of all others.
    fn validate(&self) -> Result<(), Error> {
        let positive = "must be at least 1";
        rule(self.seq_len > 0, "training.seq_len", self.seq_len, positive)?;
        let (local, global) = (self.local_batch_size, self.global_batch_size);
        rule(local > 0, "training.local_batch_size", local, positive)?;
        rule(
            global >= local && global.is_multiple_of(local) && global / local <= u32::MAX as usize,
            "training.global_batch_size",
            global,
            format!("must be a multiple of training.local_batch_size = {local}"),
        )
    }
}

fn rule(
    good: bool,
    key: &'static str,
    value: impl ToString,
    rule: impl Into<String>,
) -> Result<(), Error> {
    if good {
        Ok(())
    } else {
        Err(Error::Invalid { key, value: value.to_string(), rule: rule.into() })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    fn good() -> Config {
        Config {
            training: Training {
                seq_len: 128,
                local_batch_size: 2,
                global_batch_size: 8,
                steps: 30,
                max_norm: 1.0,
                ..Training::default()
            },
            ..Config::default()
        }
    }

    #[track_caller]
    fn check(change: impl FnOnce(&mut Config), expected: &str) {
        let mut config = good();
        change(&mut config);
        assert_eq!(config.validate().unwrap_err().to_string(), expected);
    }

    #[test]
    fn a_broken_key_is_named_with_its_value_and_rule() {
        assert_eq!(good().validate(), Ok(()));
        check(
            |c| c.training.global_batch_size = 7,
            "training.global_batch_size = 7: must be a multiple of training.local_batch_size = 2",
        );
        check(|c| c.training.seq_len = 0, "training.seq_len = 0: must be at least 1");
    }

    #[test]
    fn configurations_survive_json() {
        let text = serde_json::to_string(&good()).unwrap();
        assert_eq!(serde_json::from_str::<Config>(&text).unwrap(), good());
    }
}
