//! From the user's configuration to the engine's.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use config::{
    Config, Field,
    dataset::Separator,
    schema::{self, Stragglers},
};
use engine::config::{
    Config as EngineConfig, Decay, Dtype, LrScheduler, Optimizer, Parallelism, Reduction, Reshard,
    Spikes, Training,
};
use engine::{
    Device,
    model::{Boundary, Shape, registry},
};

/// The shape of the model, which may be one that this program brings along.
pub(crate) fn shape(config: &Config) -> Result<Shape> {
    let keys = &config.model;
    config.sized(registry::find(&keys.name.0, &keys.flavor.0)?)
}

/// The engine's configuration. `micro_batches` is the frozen global batch, and `checkpoints` the
/// job's folder.
///
/// # Errors
/// One line that names the key.
pub(crate) fn engine_config(
    config: &Config,
    micro_batches: u32,
    checkpoints: Option<&Path>,
) -> Result<EngineConfig> {
    let model = shape(config)?;
    let separator = Separator::of(config)?;
    let Config { training, parallelism, elastic, .. } = config;
    let step_timeout = Duration::from_secs_f64(elastic.step_timeout_s);
    let local = config.micro_batch_size() as usize;
    let scheduler = &config.lr_scheduler;
    Ok(EngineConfig {
        model,
        optimizer: Optimizer {
            name: config.optimizer.name.text(),
            lr: config.optimizer.lr,
            beta1: config.optimizer.beta1,
            beta2: config.optimizer.beta2,
            eps: config.optimizer.eps,
            weight_decay: config.optimizer.weight_decay,
            momentum: config.optimizer.momentum,
            muon: config.muon(),
            param_groups: config.param_groups()?,
        },
        lr_scheduler: LrScheduler {
            warmup_steps: scheduler.warmup_steps,
            total_steps: scheduler.total_steps,
            decay_ratio: scheduler.decay_ratio,
            decay_type: match scheduler.decay_type {
                schema::DecayType::Linear => Decay::Linear,
                schema::DecayType::Sqrt => Decay::Sqrt,
                schema::DecayType::Cosine => Decay::Cosine,
            },
            min_lr_factor: scheduler.min_lr_factor,
        },
        training: Training {
            seq_len: training.seq_len as usize,
            local_batch_size: local,
            global_batch_size: local * micro_batches as usize,
            steps: training.steps,
            max_norm: training.max_norm,
            seed: training.seed,
            dtype: dtype(config),
            activation_checkpoint: config.recompute(),
            documents: separator.map(|separator| match separator {
                Separator::Last(id) => Boundary::After(id.into()),
                Separator::First(id) => Boundary::Before(id.into()),
            }),
        },
        sharding: config.sharding(),
        parallelism: Parallelism {
            mesh: config.parallel(),
            schedule: config.schedule(),
            deal: config.deal(),
            reshard_after_forward: match parallelism.fsdp_reshard_after_forward {
                schema::Reshard::Default => Reshard::Default,
                schema::Reshard::Always => Reshard::Always,
                schema::Reshard::Never => Reshard::Never,
            },
            bucket_elements: parallelism.bucket_cap_mb as usize * ((1 << 20) / size_of::<f32>()),
            rotates_context: parallelism.context_parallel_rotate_method
                == schema::RotateMethod::AllToAll,
            disable_loss_parallel: parallelism.disable_loss_parallel,
        },
        device: Device::Host,
        dataset: PathBuf::from(&training.dataset_path),
        reduction: reduction(config),
        bfloat16_sums: config.sums_in_bfloat16(),
        cpu_offload: training.enable_cpu_offload,
        pinned_staging: config.checkpoint.async_mode == schema::AsyncMode::AsyncWithPinnedMem,
        async_tensor_parallel: parallelism.enable_async_tensor_parallel,
        threads: elastic.compute_threads as u16,
        extensions: config.extensions()?,
        base_weights: checkpoints.and_then(|folder| config.base_weights(folder)),
        padding_idx: config.model.padding_idx.map(i64::from),
        sdc_check_interval: elastic.sdc_check_interval,
        detect_stragglers: elastic.stragglers != Stragglers::Off,
        rebalance: matches!(elastic.stragglers, Stragglers::Rebalance | Stragglers::Replace),
        replace_straggler_after: (elastic.stragglers == Stragglers::Replace)
            .then_some(step_timeout),
        read_timeout: Some(step_timeout),
        z_loss: training.z_loss_coeff,
        router_z_loss: training.router_z_loss_coeff,
        schedule_start: scheduler.start_step,
        spikes: Spikes::new(
            training.spike_sigma,
            training.spike_window,
            training.max_high_loss_steps,
        ),
        batch_sizes: training.batch_size_schedule.0.clone(),
        mixtures: config.mixture_schedule()?,
    })
}

pub(crate) fn reduction(config: &Config) -> Reduction {
    match config.elastic.reduction {
        schema::Reduction::Ordered => Reduction::Ordered,
        schema::Reduction::Fast => Reduction::Fast,
    }
}

/// The type that is computed in.
pub(crate) fn dtype(config: &Config) -> Dtype {
    match config.training.mixed_precision_param {
        schema::ComputePrecision::Float32 => Dtype::Float32,
        schema::ComputePrecision::Bfloat16 => Dtype::Bfloat16,
        schema::ComputePrecision::Float16 => Dtype::Float16,
    }
}
