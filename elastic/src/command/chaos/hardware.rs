//! The GPU cluster of `elastic chaos --simulate --gbit`, and the keys that a simulation ignores.

use anyhow::{Context, Result, bail};
use layouts::cost::{GPUS, PER_GBIT, Speeds};
use settings::{Config, Origin, schema::Device};
use startup::{Resolved, machine::gpu_machine};
use world::Hardware;

use crate::{cli::ChaosArgs, command::preflight};

/// The keys that every simulation uses. The next list may also name whole sections.
const ALWAYS_USED: &str = "\
     parallelism.sharding elastic.min_nodes elastic.max_nodes elastic.max_failures \
     elastic.failure_budget_ms elastic.step_timeout_s elastic.peer_copies elastic.max_peer_copies \
     elastic.background_connect checkpoint.interval checkpoint.recovery checkpoint.async_mode \
     checkpoint.keep_latest_k";
const USED_WITH_GBIT: &str = "\
     model parallelism activation_checkpoint lora quantize elastic.nproc_per_node \
     elastic.reduction training.seq_len training.local_batch_size training.global_batch_size \
     training.mixed_precision_param training.mixed_precision_reduce training.enable_cpu_offload \
     optimizer.name";
const DEFAULT_HOST_GB: f64 = 768.0;

/// Names the keys that were set and have no effect.
pub(super) fn unused(args: &ChaosArgs, resolved: &Resolved) -> Option<String> {
    let lists = [Some(ALWAYS_USED), args.simulation.gbit.and(Some(USED_WITH_GBIT))];
    let is_used = |key: &str| {
        let mut names = lists.iter().flatten().flat_map(|list| list.split(' '));
        names.any(|name| name == key || key.split('.').next() == Some(name))
    };
    let set = resolved.origins.iter().filter(|(_, origin)| !matches!(origin, Origin::Default));
    let names = Vec::from_iter(set.map(|(key, _)| key.as_str()).filter(|key| !is_used(key)));
    (!names.is_empty()).then(|| format!("the simulation does not use {}", names.join(", ")))
}

/// Estimates the model's costs on up to `nodes` GPU nodes. `None` without `--gbit`.
pub(super) fn of(args: &ChaosArgs, config: &Config, nodes: u32) -> Result<Option<Hardware>> {
    let flags = &args.simulation;
    let mut config = config.clone();
    let Some(gbit) = flags.gbit else {
        if config.shards_automatically() {
            eprintln!(
                "elastic: note: without --gbit, parallelism.sharding = \"auto\" is simulated as FSDP"
            );
        }
        return Ok(None);
    };
    config.elastic.device = Device::Cuda;
    let ranks = config.elastic.nproc_per_node;
    let mesh = preflight::mesh(&config, nodes.saturating_mul(ranks))?;
    let mut gpu = flags.gpu.unwrap_or(GPUS[0]);
    gpu.memory = flags.gpu_memory.unwrap_or(gpu.memory);
    let host_memory = flags.host_memory.or(flags.gpu.is_none().then_some(DEFAULT_HOST_GB));
    gpu.host_memory = host_memory.map_or(gpu.host_memory, |gb| gb / f64::from(ranks));
    let mut costs = startup::cost::on_machine(&config, mesh, gpu_machine(&gpu, ranks))?;
    let gpu_bytes = costs.machine.gpu_bytes.unwrap_or(0);
    // `turn` is the compute time of one micro-batch.
    let Some(turn) = costs.model.turn.map(|turn| turn / flags.gpu_speed) else {
        bail!(
            "--gbit cannot estimate a script's compute: choose a built-in model of its \
                    size with --model.flavor and add --as-script, or give --step-time instead"
        );
    };
    costs.model.turn = Some(turn);
    if flags.as_script {
        costs.model = startup::cost::as_script(&config, &costs.model)?;
    }
    costs.micro_batches = config.micro_batches().or(Some(flags.micro_batches * mesh.degree()));
    let fewest = config.elastic.min_nodes.saturating_mul(ranks).max(mesh.width());
    startup::machine::check_usable_gpu_memory(
        &config,
        preflight::mesh(&config, fewest)?,
        gpu_bytes,
    )
    .with_context(|| {
        format!("the job must fit at elastic.min_nodes = {}", config.elastic.min_nodes)
    })?;
    Ok(Some(Hardware { costs, speeds: Speeds { turn, link: gbit * PER_GBIT } }))
}
