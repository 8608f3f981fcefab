//! `--job.config_file`: the defaults and meanings of torchtitan 0.2.2, where they differ from ours.

use std::path::Path;

use anyhow::{Result, bail};
use settings::{
    ConfigError, Origin, Problem,
    read::Assignment,
    schema::ComputePrecision,
    value::{Field, Value},
};

use super::{Context, conflict, input::assign};
use crate::{Resolved, Start};

const DEFAULTS: [(&str, &str); 8] = [
    ("training.mixed_precision_param", "bfloat16"),
    ("parallelism.data_parallel_shard_degree", "-1"),
    ("activation_checkpoint.mode", "selective"),
    ("checkpoint.async_mode", "disabled"),
    ("comm.init_timeout_seconds", "300"),
    ("lr_scheduler.warmup_steps", "200"),
    ("validation.freq", "10"),
    ("validation.steps", "-1"),
];

/// Schedules that are not implemented, and the nearest one. All give the same results.
pub(crate) const SCHEDULES: [(&str, &str); 4] = [
    ("LoopedBFS", "Interleaved1F1B"),
    ("InterleavedZeroBubble", "ZeroBubble"),
    ("ZBVZeroBubble", "ZeroBubble"),
    ("DualPipeV", "ZeroBubble"),
];

const MICROBATCH: &str = "parallelism.pipeline_parallel_microbatch_size";

/// Applies the file and the command line over torchtitan's defaults.
pub(crate) fn resolve(
    path: &Path,
    mut layers: [Vec<Assignment>; 2],
    context: Context,
) -> Result<Resolved, ConfigError> {
    let microbatch = take_microbatch(&mut layers)?;
    let notes: Vec<_> = layers.iter_mut().flatten().filter_map(replace_schedule).collect();
    let defaults = defaults(path, &layers);
    let [file, arguments] = layers;
    let mut resolved = assign(&[defaults, file, arguments])?;
    resolved.notes.extend(notes);
    resolved.is_fresh = context.fresh;
    set_batch(&mut resolved, microbatch, context).map_err(conflict)?;

    let Resolved { config, notes, .. } = &mut resolved;
    let (keys, precision) = (&config.parallelism, &mut config.training.mixed_precision_param);
    let has_fsdp = keys.data_parallel_shard_degree != 1 || keys.context_parallel_degree > 1;
    let is_split = keys.tensor_parallel_degree > 1 || keys.pipeline_parallel_degree > 1;
    if is_split && !has_fsdp && *precision != ComputePrecision::Float32 {
        *precision = ComputePrecision::Float32;
        notes.push("mixed precision is off, as in torchtitan with TP or PP but no FSDP".into());
    }
    if context.trains && !config.checkpoint.enable {
        notes.push("checkpoints are off: add --checkpoint.enable to resume after a restart".into());
    }
    Ok(resolved)
}

fn defaults(path: &Path, layers: &[Vec<Assignment>]) -> Vec<Assignment> {
    let given = |key: &str| layers.iter().flatten().rfind(|given| given.key == key);
    let mut defaults = DEFAULTS.map(|(key, value)| (key, Value::guess(value))).to_vec();
    // These two paths exist in a torchtitan checkout.
    let existing = |path: &str| Path::new(path).exists().then(|| Value::Text(path.into()));
    defaults.extend(existing("tests/assets/c4_test").map(|path| ("training.dataset_path", path)));
    if given("model.pretrained").is_none() {
        defaults.push(("model.flavor", Value::Text("debugmodel".into())));
        let assets = existing("./tests/assets/tokenizer");
        defaults.extend(assets.map(|path| ("model.hf_assets_path", path)));
    }
    let is_on = |key| given(key).is_some_and(|given| given.value == Value::Bool(true));
    if is_on("checkpoint.enable") && !is_on("checkpoint.create_seed_checkpoint") {
        defaults.push(("checkpoint.last_save_model_only", Value::Bool(true)));
    }
    let origin = Origin::CommandLine(format!("default of --job.config_file {}", path.display()));
    let assignment =
        |(key, value): (&str, _)| Assignment { key: key.into(), value, origin: origin.clone() };
    defaults.into_iter().map(assignment).collect()
}

fn take_microbatch(layers: &mut [Vec<Assignment>]) -> Result<u32, ConfigError> {
    let given = layers.iter_mut().flat_map(|layer| layer.extract_if(.., |a| a.key == MICROBATCH));
    let Some(Assignment { key, value, origin }) = given.last() else { return Ok(1) };
    let size = u32::from_value(&value).filter(|size| *size > 0);
    size.ok_or_else(|| {
        Problem::Value { origin, key, value, expected: "an integer, ≥ 1".into() }.into()
    })
}

fn replace_schedule(given: &mut Assignment) -> Option<String> {
    if given.key != "parallelism.pipeline_parallel_schedule" {
        return None;
    }
    let name = String::from_value(&given.value)?;
    let (_, ours) = SCHEDULES.iter().find(|(theirs, _)| theirs.eq_ignore_ascii_case(&name))?;
    given.value = Value::Text((*ours).into());
    Some(format!("{}: the schedule {ours} replaces {name}, with the same results", given.origin))
}

/// torchtitan's global batch is the local batch times the data-parallel degree, and a pipeline
/// splits the local batch into micro-batches. A size or a degree of -1 is automatic.
fn set_batch(resolved: &mut Resolved, microbatch: u32, context: Context) -> Result<()> {
    let config = &resolved.config;
    let (keys, local) = (&config.parallelism, config.training.local_batch_size);
    let pipelined = keys.pipeline_parallel_degree > 1;
    if pipelined && !local.is_multiple_of(microbatch) {
        bail!(
            "training.local_batch_size = {local} is not a multiple of {MICROBATCH} = {microbatch}"
        );
    }
    let degrees = [keys.data_parallel_replicate_degree, keys.data_parallel_shard_degree];
    let global = match config.training.global_batch_size {
        -1 if !degrees.contains(&-1) => i64::from(local) * degrees[0] * degrees[1],
        -1 if pipelined => {
            let start = resolved.start();
            let least = config.elastic.min_nodes * resolved.workers(context.hardware, &start);
            let ranks = context.ranks.unwrap_or(least);
            // A team is context × tensor ranks. With expert parallelism, it takes several batches.
            let degree = (ranks / keys.pipeline_parallel_degree / config.parallel().team()).max(1)
                * config.expert_batches();
            // DATA-2: a job that continues on other nodes keeps the batch.
            let job = start.own_job().filter(|job| !job.checkpoint.create_seed_checkpoint);
            let continues =
                start.resumed_job().is_none() && start.position().is_some_and(|at| at.step > 0);
            let unit = u64::from(microbatch) * u64::from(config.expert_batches());
            let continued = if continues { start.batch(config) } else { None };
            let continued = continued.filter(|batch| batch.is_multiple_of(unit));
            if context.trains && continues && continued.is_none() && job.is_none() {
                bail!(Start::UNKNOWN_BATCH);
            }
            let warning = continued.and_then(|_| start.batch_warning(config));
            let kept =
                continued.map(u64::cast_signed).or(job.map(|job| job.training.global_batch_size));
            let (global, why) = match kept.filter(|global| *global > 0) {
                Some(global) => (global, "that of the existing job".to_owned()),
                None => (
                    i64::from(local) * i64::from(degree),
                    format!(
                        "{local} × data-parallel degree {degree}, for --nodes × --nproc-per-node = {ranks}"
                    ),
                ),
            };
            if context.trains {
                resolved.notes.push(format!("training.global_batch_size is {global}: {why}"));
                resolved.notes.extend(warning);
            }
            global
        }
        global => global,
    };
    let training = &mut resolved.config.training;
    training.global_batch_size = global;
    if pipelined {
        training.local_batch_size = microbatch;
    } else if microbatch > 1 {
        resolved.notes.push(format!("no effect at a parallel degree of 1: {MICROBATCH}"));
    }
    Ok(())
}
