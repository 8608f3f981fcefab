//! Sizes the starter's batch for the lengths of its examples and for its GPUs.
//!
//! The sizes go into the job file. `elastic run` never changes them, so the results do not depend on
//! the nodes that are present.

use settings::Config;

use super::{Input, Options, summary};
use crate::{
    cli::PlanArgs,
    command::{preflight, run::start::lengths::Lengths},
};

/// The sizes of a micro-batch that are tried.
const SIZES: [u32; 5] = [1, 2, 4, 8, 16];
/// The plan's differences in speed count from this factor on.
const MIN_GAIN: f64 = 1.03;
/// Matmuls and attention get more efficient up to about so many tokens, which the plan does not show.
const EFFICIENT_TOKENS: f64 = 8192.0;
/// A step grows to keep its GPUs busy, but not beyond so many examples, or to fewer steps than this.
const MAX_BATCH: u64 = 128;
const MIN_STEPS: u64 = 300;
/// A validation counts micro-batches, and must not grow with them beyond so many examples.
const VALIDATED_EXAMPLES: u32 = 100;

/// Gives the job the fastest batch that fits `args.nodes` nodes, and has a micro-batch for each GPU
/// of the most nodes. Does nothing without GPUs or the examples' lengths.
pub(super) fn fit(input: &mut Input, options: &Options) {
    let (Some(lengths), Some(steps)) = (&input.data.lengths, summary::steps(&input.config)) else {
        return;
    };
    let most = options.max_nodes.unwrap_or(input.args.nodes);
    // With one micro-batch for each GPU, a fleet would lose half of its speed with its first node.
    let nodes = [input.args.nodes, input.args.nodes.max(most - 1), most];
    let gpus = most * input.args.gpus_per_node;
    let usual = u32::try_from(input.config.training.global_batch_size).unwrap_or(1);
    let examples = steps * u64::from(usual);
    let largest = ((examples / MIN_STEPS).min(MAX_BATCH) as u32).max(2 * usual - 1);
    let one_in = lengths.sampling.map_or(1, u64::from) as usize;
    let held_out = one_in * input.data.held_out.as_ref().map_or(0, Lengths::sequences);
    let mut best: Option<(f64, Config)> = None;
    for size in SIZES {
        let batch = usual.next_multiple_of(size * gpus);
        if size > 1 && batch > largest {
            break;
        }
        // Even with one example in each micro-batch, some GPUs may have to stay idle.
        let batch = if batch > largest { largest / usual * usual } else { batch };
        let mut config = input.config.clone();
        config.training.local_batch_size = size;
        config.training.global_batch_size = batch.into();
        if config.training.epochs.is_some() {
            config.training.steps = examples.div_ceil(batch.into());
        }
        let most_validated = VALIDATED_EXAMPLES.div_ceil(size).into();
        config.validation.steps = config.validation.steps.min(most_validated);
        let speeds = nodes.iter().map(|it| speed(input, options, &config, lengths, *it));
        let Some(speed) = speeds.sum::<Option<f64>>() else { break };
        // A larger micro-batch takes more memory, and a larger step changes the recipe.
        let is_free = f64::from(size) * lengths.useful() <= EFFICIENT_TOKENS && batch < 2 * usual;
        let needed = if is_free { 1.0 / MIN_GAIN } else { MIN_GAIN };
        if best.as_ref().is_some_and(|(best, _)| speed < needed * best) {
            continue;
        }
        if size > 1 && 2 * size as usize > held_out {
            eprintln!(
                "elastic: note: larger micro-batches would be faster, but validation reads only \
                 whole ones, and only {held_out} examples are held out"
            );
            break;
        }
        best = Some((speed, config));
    }
    let Some((_, config)) = best else { return };
    for lengths in input.data.lengths.iter_mut().chain(&mut input.data.held_out) {
        lengths.regroup(&config);
    }
    input.config = config;
}

/// Whether the job surely fits `args.nodes` nodes.
pub(super) fn fits(input: &Input, options: &Options) -> bool {
    let lengths = input.data.lengths.as_ref();
    lengths.and_then(|it| speed(input, options, &input.config, it, input.args.nodes)).is_some()
}

/// The tokens per second on so many `nodes`. `None` unless the job surely fits their GPUs.
fn speed(
    input: &Input,
    options: &Options,
    config: &Config,
    lengths: &Lengths,
    nodes: u32,
) -> Option<f64> {
    let args = PlanArgs { nodes, ..input.args.clone() };
    let mut lengths = lengths.clone();
    lengths.regroup(config);
    let mesh = preflight::mesh(config, nodes * args.gpus_per_node).ok()?;
    let prints_notes = false;
    // Without lengths, the plan is for micro-batches that are full of the longest example.
    let fullest = options.cluster.plan(&args, config, mesh, None, prints_notes).ok()?;
    let planned = options.cluster.plan(&args, config, mesh, Some(lengths), prints_notes).ok()?;
    let speed = planned.tokens_per_step() / planned.step()?.total();
    (summary::Verdict::of(config, &fullest).fits == Some(true)).then_some(speed)
}
