//! Derives the batch and sequence length of a fine-tune, which packs examples into sequences.

use std::path::Path;

use anyhow::{Result, ensure};
use common::print::counted;
use datasets::mixture;
use prepare::examples::{Counts, Leeway};
use settings::Config;
use startup::{Resolved, Start, model};

use crate::launch::{allocation, role};

/// Packing is refused if it divides the number of steps by this, and leaves less than `FEW_STEPS`.
const FEWER_STEPS: f64 = 1.5;
const FEW_STEPS: u64 = 100;
/// The most passes over its examples that a fine-tune makes without being told its length.
const MANY_EPOCHS: u64 = 16;

/// How a new job's batch may adapt to its data: whether `seq_len` may shrink, and the number of
/// sequences that keeps all ranks busy. `standalone` is the value of `--standalone`.
pub(crate) fn leeway(resolved: &Resolved, standalone: Option<u32>) -> Leeway {
    let config = &resolved.config;
    let is_set = |key| resolved.origins.contains_key(key);
    let keys = &config.elastic;
    let is_bounded =
        is_set("elastic.max_nodes") && keys.max_nodes != Config::default().elastic.max_nodes;
    let nodes = if is_bounded {
        keys.max_nodes
    } else {
        let group = standalone.or(role().group().map(|group| group.nodes));
        keys.min_nodes.max(group.max(allocation::scheduled_nodes()).unwrap_or(1))
    };
    let parallel = config.parallel();
    let mesh = parallel.fit(config.sharding(), nodes.saturating_mul(keys.nproc_per_node), None);
    let micro_batches = mesh.map_or(1, |mesh| parallel.micro_batches(mesh));
    Leeway {
        shrinks: config.sft.examples_per_step.is_some()
            || config.sft.fit_seq_len
            || !is_set("training.seq_len"),
        batch_unit: micro_batches as usize * config.micro_batch_size() as usize,
        sampling: None,
        whole_up_to: (config.sft.enable && !is_set("training.seq_len"))
            .then(|| model::context_length(config)),
    }
}

/// The stored `job` with this node's values of the keys that are derived from the examples. The
/// user did not set those keys, so they must not be reported as changes.
pub(crate) fn with_derived_keys(job: &Config, mine: &Resolved) -> Config {
    let Config { sft, training, .. } = &mine.config;
    let mut job = job.clone();
    if sft.enable && leeway(mine, None).shrinks {
        job.training.seq_len = training.seq_len;
    }
    if sft.examples_per_step.or(job.sft.examples_per_step).is_some() {
        job.training.global_batch_size = training.global_batch_size;
    }
    job
}

/// Refuses a new fine-tune whose number of steps is neither given nor likely to be meant.
pub(crate) fn check_steps(resolved: &Resolved) -> Result<()> {
    let Resolved { config, origins, .. } = resolved;
    if !config.sft.enable
        || origins.contains_key("training.steps")
        || resolved.start().earlier_job().is_some()
    {
        return Ok(());
    }
    let counts_examples = config.sft.examples_per_step.is_some();
    match (examples(config), config.training.epochs) {
        (Some(examples), None) => check_repeats(config, examples),
        (Some(examples), Some(epochs))
            if !counts_examples && !origins.contains_key("sft.packing") =>
        {
            check_updates(config, epochs * examples as f64)
        }
        _ => Ok(()),
    }
}

/// Refuses a job that packing leaves so few steps for the `examples` of its epochs that it would
/// hardly learn.
fn check_updates(config: &Config, examples: f64) -> Result<()> {
    let (steps, batch) = (config.training.steps, config.training.global_batch_size);
    let unpacked = (examples / batch as f64).ceil();
    ensure!(
        steps >= FEW_STEPS || unpacked < FEWER_STEPS * steps as f64,
        "the batch of {batch} counts packed sequences, so this job would make only {}. For \
         {unpacked} updates of {batch} examples, add --sft.examples_per_step {batch}. To keep the \
         batch, add --sft.packing",
        counted(steps as usize, "update")
    );
    Ok(())
}

/// Refuses a fine-tune whose default number of steps would make it learn its examples by heart.
fn check_repeats(config: &Config, examples: u64) -> Result<()> {
    // A step has at least one example in each sequence.
    let sequences = config.micro_batches().unwrap_or(1) * config.micro_batch_size();
    let steps = config.last_step().0;
    let epochs =
        steps * u64::from(config.sft.examples_per_step.unwrap_or(sequences)) / examples.max(1);
    ensure!(
        epochs <= MANY_EPOCHS,
        "the default of {steps} steps would repeat the examples at least {epochs} times: set \
         training.epochs or training.steps"
    );
    Ok(())
}

/// The number of a fine-tune's prepared examples.
fn examples(config: &Config) -> Option<u64> {
    let entries = mixture::parse(Path::new(&config.training.dataset_path)).ok()?;
    entries.iter().map(|(_, path)| Some(Counts::of(path)?.examples as u64)).sum()
}

/// DATA-2: the batch of the checkpoint that a job without `training.global_batch_size` continues.
pub(crate) fn kept_micro_batches(config: &Config) -> Option<u32> {
    if config.micro_batches().is_some() {
        return None;
    }
    let is_fresh = false;
    Start::read(config, is_fresh).micro_batches(config)
}
