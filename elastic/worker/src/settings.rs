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
    Config as EngineConfig, Decay, Dtype, LrScheduler, Optimizer, OptimizerName, Options,
    Parallelism, Reduction, Reshard, Spikes, Training,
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

/// The engine's configuration. `micro_batches` is the frozen global batch.
///
/// # Errors
/// One line that names the key.
pub(crate) fn engine_config(config: &Config, micro_batches: u32) -> Result<EngineConfig> {
    let model = shape(config)?;
    let separator = Separator::of(config)?;
    let parallelism = &config.parallelism;
    let local = config.micro_batch_size() as usize;
    let scheduler = &config.lr_scheduler;
    Ok(EngineConfig {
        model,
        optimizer: Optimizer {
            // `options` names it.
            name: OptimizerName::default(),
            lr: config.optimizer.lr,
            beta1: config.optimizer.beta1,
            beta2: config.optimizer.beta2,
            eps: config.optimizer.eps,
            weight_decay: config.optimizer.weight_decay,
            momentum: config.optimizer.momentum,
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
            seq_len: config.training.seq_len as usize,
            local_batch_size: local,
            global_batch_size: local * micro_batches as usize,
            steps: config.training.steps,
            max_norm: config.training.max_norm,
            seed: config.training.seed,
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
        dataset: PathBuf::from(&config.training.dataset_path),
    })
}

pub(crate) fn reduction(config: &Config) -> Reduction {
    match config.elastic.reduction {
        schema::Reduction::Ordered => Reduction::Ordered,
        schema::Reduction::Fast => Reduction::Fast,
    }
}

/// How the engine extends the model and uses its device. `checkpoints` is the job's folder.
pub(crate) fn options(config: &Config, checkpoints: Option<&Path>) -> Result<Options> {
    let mut options = Options::default();
    options.extensions = config.extensions()?;
    options.base_weights = checkpoints.and_then(|folder| config.base_weights(folder));
    options.reduction = reduction(config);
    options.schedule_start = config.lr_scheduler.start_step;
    options.bfloat16_sums = config.sums_in_bfloat16();
    options.padding_idx = config.model.padding_idx.map(i64::from);
    options.cpu_offload = config.training.enable_cpu_offload;
    options.pinned_staging = config.checkpoint.async_mode == schema::AsyncMode::AsyncWithPinnedMem;
    options.async_tensor_parallel = config.parallelism.enable_async_tensor_parallel;
    options.optimizer = Some(config.optimizer.name.text());
    (options.param_groups, options.muon) = (config.param_groups()?, config.muon());
    let training = &config.training;
    (options.z_loss, options.router_z_loss) = (training.z_loss_coeff, training.router_z_loss_coeff);
    options.spikes =
        Spikes::new(training.spike_sigma, training.spike_window, training.max_high_loss_steps);
    options.batch_sizes.clone_from(&training.batch_size_schedule.0);
    options.mixtures = config.mixture_schedule()?;
    let elastic = &config.elastic;
    options.threads = elastic.compute_threads as u16;
    options.sdc_check_interval = elastic.sdc_check_interval;
    options.detect_stragglers = elastic.stragglers != Stragglers::Off;
    options.rebalance = matches!(elastic.stragglers, Stragglers::Rebalance | Stragglers::Replace);
    let step_timeout = Duration::from_secs_f64(elastic.step_timeout_s);
    options.replace_straggler_after =
        (elastic.stragglers == Stragglers::Replace).then_some(step_timeout);
    options.read_timeout = Some(step_timeout);
    Ok(options)
}

/// The type that is computed in.
pub(crate) fn dtype(config: &Config) -> Dtype {
    match config.training.mixed_precision_param {
        schema::ComputePrecision::Float32 => Dtype::Float32,
        schema::ComputePrecision::Bfloat16 => Dtype::Bfloat16,
        schema::ComputePrecision::Float16 => Dtype::Float16,
    }
}
