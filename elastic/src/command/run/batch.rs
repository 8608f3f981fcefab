//! The batch of a fine-tuning job, in sequences and in examples.

use std::path::Path;

use common::print::counted;
use config::{Config, Resolved};
use datasets::mixture;
use prepare::examples::{Counts, Leeway};

use crate::launch::allocation;

/// Packing is reported once it divides the number of steps by this.
const FEWER_STEPS: f64 = 1.5;

/// Runs `prepare` for a whole `--standalone` group, whose nodes know only `elastic.min_nodes`. If
/// that has sized a batch of examples, also returns the key that tells the nodes.
pub(in crate::command) fn for_group<T>(
    resolved: &mut Resolved,
    standalone: Option<u32>,
    prepare: impl FnOnce(&mut Resolved) -> T,
) -> (T, Option<String>) {
    let (config, min_nodes) = (&resolved.config, resolved.config.elastic.min_nodes);
    let is_derived =
        config.sft.examples_per_step.is_some() && config.training.global_batch_size < 0;
    let group = standalone.filter(|nodes| is_derived && *nodes > min_nodes);
    resolved.config.elastic.min_nodes = group.unwrap_or(min_nodes);
    let prepared = prepare(resolved);
    resolved.config.elastic.min_nodes = min_nodes;
    let batch = resolved.config.training.global_batch_size;
    (prepared, group.map(|_| format!("--training.global_batch_size={batch}")))
}

/// How far a job's sequences may follow its data.
pub(super) fn leeway(resolved: &Resolved, is_fresh: bool) -> Leeway {
    let (config, is_set) = (&resolved.config, |key| resolved.origins.contains_key(key));
    let counts_examples = config.sft.examples_per_step.is_some();
    // DATA-2: a restart on other nodes keeps the batch.
    let job = (counts_examples && !is_fresh).then(|| resolved.recorded.get(config)).flatten();
    let kept = job.and_then(|job| usize::try_from(job.training.global_batch_size).ok());
    let keys = &config.elastic;
    let is_bounded =
        is_set("elastic.max_nodes") && keys.max_nodes != Config::default().elastic.max_nodes;
    let nodes = if is_bounded {
        keys.max_nodes
    } else {
        keys.min_nodes.max(allocation::scheduled_nodes().unwrap_or(1))
    };
    let parallel = config.parallel();
    let mesh = parallel.fit(config.sharding(), nodes.saturating_mul(keys.nproc_per_node), None);
    let micro_batches = mesh.map_or(1, |mesh| parallel.micro_batches(mesh));
    Leeway {
        shrinks: counts_examples || config.sft.fit_seq_len || !is_set("training.seq_len"),
        batch_unit: kept.unwrap_or(micro_batches as usize * config.micro_batch_size() as usize),
    }
}

/// Says if packing makes the `epochs` far fewer `steps` than a batch of as many examples would.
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
             {batch}. --sft.no_packing also counts examples, but pads each one",
            counted(steps as usize, "update")
        )
    })
}
