//! Derives the batch and sequence length of a fine-tune, which packs examples into sequences.

use std::path::Path;

use common::print::counted;
use config::{Config, Resolved, Start};
use datasets::mixture;
use prepare::examples::{Counts, Leeway};

use crate::launch::{allocation, role};

/// Packing is reported once it divides the number of steps by this.
const FEWER_STEPS: f64 = 1.5;

/// How a new job's batch may adapt to its data: whether `seq_len` may shrink, and the number of
/// sequences that keeps all ranks busy. `standalone` is the value of `--standalone`.
pub(super) fn leeway(resolved: &Resolved, standalone: Option<u32>) -> Leeway {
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
            .then(|| config.context_length()),
    }
}

/// The stored `job` with this node's values of the keys that are derived from the examples. The
/// user did not set those keys, so they must not be reported as changes.
pub(super) fn with_derived_keys(job: &Config, mine: &Resolved) -> Config {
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

/// Warns if packing leaves the `epochs` far fewer `steps` than unpacked batches would.
pub(super) fn packing_warning(config: &Config, epochs: f64, steps: u64) -> Option<String> {
    if !config.sft.enable || config.sft.examples_per_step.is_some() || steps > config.training.steps
    {
        return None;
    }
    let entries = mixture::parse(Path::new(&config.training.dataset_path)).ok()?;
    let examples: usize =
        entries.iter().map(|(_, path)| Some(Counts::of(path)?.examples)).sum::<Option<_>>()?;
    let batch = config.training.global_batch_size;
    let unpacked = (epochs * examples as f64 / batch as f64).ceil();
    (unpacked >= FEWER_STEPS * steps as f64).then(|| {
        format!(
            "the batch of {batch} counts packed sequences, so this job makes only {}. With {batch} \
             examples in a batch, it would make {unpacked}: for that, add --sft.examples_per_step \
             {batch}. With --sft.no_packing, the batch counts examples exactly",
            counted(steps as usize, "update")
        )
    })
}

/// DATA-2: the batch of the checkpoint that a job without `training.global_batch_size` continues.
pub(super) fn kept_micro_batches(config: &Config) -> Option<u32> {
    if config.micro_batches().is_some() {
        return None;
    }
    let is_fresh = false;
    Start::read(config, is_fresh).micro_batches(config)
}
