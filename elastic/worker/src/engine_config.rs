//! From the user's configuration to the engine's.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use engine::config::{Config as EngineConfig, Parallelism, Reduction, Spikes, Training};
use engine::{
    Device,
    model::{Boundary, Shape, registry},
};
use settings::{
    Config,
    schema::{self, Stragglers},
};
use startup::dataset::Separator;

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

    Ok(EngineConfig {
        model,
        optimizer: config.optimizer.clone(),
        lr_scheduler: config.lr_scheduler.clone(),
        training: Training {
            seq_len: training.seq_len as usize,
            local_batch_size: local,
            global_batch_size: local * micro_batches as usize,
            steps: training.steps,
            max_norm: training.max_norm,
            seed: training.seed,
            dtype: training.mixed_precision_param,
            activation_checkpoint: config.recompute(),
            documents: separator.map(|separator| match separator {
                Separator::Last(id) => Boundary::After(id.into()),
                Separator::First(id) => Boundary::Before(id.into()),
            }),
        },
        sharding: config.sharding(),
        parallelism: Parallelism {
            mesh: config.parallel(),
            schedule: parallelism.pipeline_parallel_schedule,
            deal: config.deal(),
            reshard_after_forward: parallelism.fsdp_reshard_after_forward,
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
        extensions: startup::model::extensions(config)?,
        base_weights: checkpoints.and_then(|folder| startup::model::base_weights(config, folder)),
        padding_idx: config.model.padding_idx.map(i64::from),
        sdc_check_interval: elastic.sdc_check_interval,
        detect_stragglers: elastic.stragglers != Stragglers::Off,
        rebalance: matches!(elastic.stragglers, Stragglers::Rebalance | Stragglers::Replace),
        replace_straggler_after: (elastic.stragglers == Stragglers::Replace)
            .then_some(step_timeout),
        read_timeout: Some(step_timeout),
        z_loss: training.z_loss_coeff,
        router_z_loss: training.router_z_loss_coeff,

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
