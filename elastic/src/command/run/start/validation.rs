//! How much a job validates, for its plan, its time left and the warning that this costs too much.

use datasets::Corpus;
use job::validations::COSTLY_SHARE;
use layouts::recompute::Recompute;
use settings::Config;
use startup::cost;

/// The micro-batches of each validation, if so many samples are `held_out`.
pub(crate) fn micro_batches(config: &Config, held_out: u64) -> u64 {
    let limit = u64::try_from(config.validation.steps).unwrap_or(u64::MAX);
    (held_out / u64::from(config.micro_batch_size().max(1))).min(limit).max(1)
}

/// The samples that a validation can read. `None` without `validation.enable`.
pub(crate) fn held_out(config: &Config, corpus: &Corpus) -> Option<u64> {
    Some(corpus.validation.as_ref()?.samples_in_one_pass(config.training.seq_len.into()))
}

/// How many forward passes take as long as training on a micro-batch. The backward pass takes two,
/// or one if the weights are frozen.
pub(crate) fn passes(config: &Config, recomputes: bool) -> f64 {
    let is_frozen =
        config.uses_lora() || config.script_sizes().is_ok_and(|it| 2 * it.trained < it.parameters);
    3.0 - f64::from(u8::from(is_frozen)) + f64::from(u8::from(recomputes))
}

/// The micro-batches of training that take as long as one validation.
pub(crate) fn work(config: &Config) -> Option<f64> {
    if !config.validation.enable || super::dataset::has_own_reader(config) {
        return None;
    }
    let held_out = held_out(config, &super::dataset::open(config).ok()?)?;
    let run = cost::model(config, layouts::mesh::Mesh::SOLO).ok()?.run;
    let recomputes = run.recompute != Recompute::Never && !config.recomputes_automatically();
    Some(micro_batches(config, held_out) as f64 / passes(config, recomputes))
}

/// The warning for validation that takes too large a `share` of the time.
pub(crate) fn warning(config: &Config, share: f64) -> Option<String> {
    let (freq, percent) = (config.validation.freq, 100.0 * share);
    let is_fine_tune = config.sft.enable || config.is_trainer_script();
    if share <= COSTLY_SHARE || is_fine_tune && freq >= rarest_freq(config) {
        return None;
    }
    let costs = format!("validation takes about {percent:.0}% of the training time");
    if !config.validation.enable {
        return Some(format!("{costs}: make the script validate less often, or on less data"));
    }
    let less = match config.validation.steps {
        _ if config.is_script() && !config.is_trainer_script() => "validate on less data".into(),
        ..0 => "set validation.steps to validate on less than all held-out data".into(),
        steps => format!("lower validation.steps = {steps}"),
    };
    Some(format!("{costs}: raise validation.freq = {freq}, or {less}"))
}

/// A fine-tune's curve needs five points, whatever they cost.
pub(crate) fn rarest_freq(config: &Config) -> u64 {
    (config.training.steps / 5).max(1)
}

/// Says how to get the validation loss of `checkpoint`: by a new job whose one step changes nothing.
pub(crate) fn advice(checkpoint: &str) -> String {
    format!(
        "For a checkpoint's validation loss, run its training command with these settings instead: --dump-folder \
         outputs/eval --checkpoint.folder checkpoint --checkpoint.initial_load_path {} \
         --training.steps 1 --optimizer.lr 0 --validation.enable --fresh",
        common::print::quoted(checkpoint)
    )
}
