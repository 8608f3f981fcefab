//! Defaults that follow from a job's length, data or weights.
//!
//! A new job derives them, and stores them with its other keys. A job that continues another takes
//! that one's values, so they never change by themselves (TRAJ-1).

use std::path::Path;

use anyhow::{Result, bail};
use common::console;
use datasets::TokenFile;
use hub::{CONFIG_FILE, assets, left_out, weights};
use layouts::model::Moe;
use settings::Config;
use startup::{Resolved, Start, earlier};

use super::{dataset, frozen, initial, schedule, validation};
use crate::launch::role;

const RATE: &str = "optimizer.lr";
const WARMUP: &str = "lr_scheduler.warmup_steps";
const START: &str = "lr_scheduler.start_step";
const ROWS: &str = "lora.trainable_token_indices";
/// The keys of this module that affect the results.
pub(crate) const KEYS: [&str; 8] = [
    RATE,
    WARMUP,
    START,
    "lora.alpha",
    ROWS,
    "model.enable_weight_tying",
    "model.load_balance_coeff",
    "model.aux_loss_coeff",
];

/// The warmup takes one step in so many, up to the key's default.
const STEPS_PER_WARMUP_STEP: u64 = 10;
/// The most micro-batches of a validation.
const VALIDATION_CAP: u64 = 50;
/// The steps between the validations of a long fine-tune.
const FINE_TUNE_FREQ: u64 = 100;
/// Training takes at least this many times as long as validation.
const TRAINING_PER_VALIDATION: f64 = 10.0;
/// The weight of the auxiliary loss in the Switch Transformer (arXiv 2101.03961).
const AUX_LOSS_COEFF: f64 = 0.01;

/// Sets the keys that the user has left unset. The data is prepared, and the steps are known.
pub(crate) fn apply(resolved: &mut Resolved, start: &Start, is_standalone: bool) {
    fit_retention(resolved, start.own_job());
    if dataset::has_own_reader(&resolved.config) {
        return;
    }
    // A seed checkpoint has neither a schedule nor data of its own.
    let earlier = start.earlier_job().filter(|job| !job.checkpoint.create_seed_checkpoint);
    fit_rate(resolved, earlier);
    fit_warmup(resolved, earlier);
    earlier.inspect(|job| fit_schedule_start(resolved, start, job));
    fit_validation(resolved, earlier.filter(|job| job.validation.enable));
    let job = start.earlier_job().cloned().or_else(|| job_of_weights(&resolved.config));
    fit_balance(&mut resolved.config, start, job.as_ref());
    match job {
        Some(job) => keep_model(resolved, &job),
        // Weights that cannot be read are reported when the job copies them.
        None => drop(fit_model(resolved, is_standalone)),
    }
}

/// For the launcher of a group: downloads a new job's weights, and fits the job as its nodes will.
pub(crate) fn with_weights(resolved: &Resolved) -> Result<Resolved> {
    let mut resolved = resolved.clone();
    if initial::prefetch(&resolved.config, || resolved.start())? {
        drop(fit_model(&mut resolved, /* is_standalone */ true));
    }
    Ok(resolved)
}

/// Refuses a new job that would drop its model's output head, where [`fit_model`] could not keep it.
pub(crate) fn check_head(Resolved { config, given, .. }: &Resolved) -> Result<()> {
    let may_drop = config.checkpoint.initial_load_in_hf
        && config.shape().is_ok_and(|shape| shape.enable_weight_tying)
        && !given.contains_key("model.enable_weight_tying");
    if !may_drop || !matches!(Start::read(config, false), Start::New) {
        return Ok(());
    }
    // Weights that cannot be read are reported when the job copies them.
    let find = || {
        left_out::other_head(&*weights::open(&earlier::initial_source(config).ok()??).ok()?).ok()?
    };
    if let Some([head, embedding]) = find() {
        bail!(
            "the model ties {head} to {embedding}, but they differ: add \
             --model.enable_weight_tying=false to keep both, or =true to drop {head}"
        );
    }
    Ok(())
}

/// Keeps the best checkpoint. A script's own loop validates without `validation.enable`.
fn fit_retention(Resolved { config, origins, .. }: &mut Resolved, own: Option<&Config>) {
    let validates = |job: &Config| job.validation.enable || job.is_script();
    if !origins.contains_key("checkpoint.keep_best") {
        config.checkpoint.keep_best = match own {
            Some(job) if validates(job) || !validates(config) => job.checkpoint.keep_best,
            _ => validates(config),
        };
    }
}

/// Balances the experts with the auxiliary loss if an export would lose their bias. Weights of an
/// `earlier` job are balanced as they were there.
fn fit_balance(config: &mut Config, start: &Start, earlier: Option<&Config>) {
    let has_bias = |config: &Config| {
        startup::model::extensions(config)
            .is_ok_and(|it| it.moe.is_some_and(|moe| moe.load_balance_coeff.is_some()))
    };
    let is_lost = |config: &Config| {
        startup::model::weights::names(config)
            .is_ok_and(|it| weights::lost_bias_warning(it.family).is_some())
    };
    if config.model.load_balance_coeff.is_some() || !has_bias(config) || !is_lost(config) {
        return;
    }
    let keys = &config.checkpoint;
    let lacks_bias = || {
        let source = dcp::Checkpoint::open(&earlier::initial_source(config).ok()??).ok()?;
        Some(source.tensors().all(|it| !Moe::is_balance_bias(it.fqn)))
    };
    let may_load_bias = || {
        !matches!(start, Start::New)
            || keys.initial_load_path.is_some()
                && !keys.initial_load_in_hf
                && lacks_bias() != Some(true)
    };
    let keeps_bias = match earlier {
        Some(job) => job.model.load_balance_coeff != Some(0.0),
        None => may_load_bias() || config.uses_lora() || config.model.aux_loss_coeff == Some(0.0),
    };
    if !keeps_bias {
        let weight = earlier.map_or(Some(AUX_LOSS_COEFF), |job| job.model.aux_loss_coeff);
        config.model.load_balance_coeff = Some(0.0);
        config.model.aux_loss_coeff = config.model.aux_loss_coeff.or(weight);
    }
}

/// The key's default is for random weights, and would wreck trained ones.
fn fit_rate(Resolved { config, origins, .. }: &mut Resolved, earlier: Option<&Config>) {
    if origins.contains_key(RATE) {
        return;
    }
    match earlier {
        Some(job) if job.loads_weights() || config.loads_weights() => {
            config.optimizer.lr = job.optimizer.lr;
        }
        None if is_fine_tune(config) => {
            config.optimizer.lr = startup::fine_tuning_rate(config.uses_lora());
        }
        _ => {}
    }
}

/// Other weights may be a seed checkpoint, or begin the next stage of a pretraining.
fn is_fine_tune(config: &Config) -> bool {
    // `ckpt from-hf` writes the model's files into the checkpoint, and a job beside it.
    let is_imported = || {
        let source = earlier::initial_source(config).ok().flatten();
        source.and_then(|it| assets::read(&it).ok()).is_some_and(|it| it.contains_key(CONFIG_FILE))
    };
    let is_tuned = config.checkpoint.initial_load_in_hf || config.sft.enable || config.uses_lora();
    config.loads_weights() && (is_tuned || is_imported())
}

fn fit_warmup(Resolved { config, origins, .. }: &mut Resolved, earlier: Option<&Config>) {
    let ratio = config.lr_scheduler.warmup_ratio;
    if origins.contains_key(WARMUP) && ratio.is_none() {
        return;
    }
    let steps = config.schedule_steps().saturating_sub(config.lr_scheduler.start_step);
    // A job that gets more steps has had its warmup.
    let earlier = earlier.filter(|job| ratio.is_none() || ratio == job.lr_scheduler.warmup_ratio);
    config.lr_scheduler.warmup_steps = match (earlier, ratio) {
        (Some(job), _) => job.lr_scheduler.warmup_steps,
        // Rounded up, as in transformers.
        (None, Some(ratio)) => (ratio * steps as f64).ceil() as u64,
        (None, None) => {
            Config::default().lr_scheduler.warmup_steps.min(steps / STEPS_PER_WARMUP_STEP)
        }
    };
}

/// Keeps the `job`'s schedule, or begins another if that is spent when the finished job gets new data.
fn fit_schedule_start(resolved: &mut Resolved, start: &Start, job: &Config) {
    if resolved.origins.contains_key(START) {
        return;
    }
    let config = &mut resolved.config;
    config.lr_scheduler.start_step = job.lr_scheduler.start_step;
    let may_begin = job.sft.enable && config.job.reconfigure;
    let Some(position) = may_begin.then(|| start.position()).flatten() else { return };
    let is_unread = |file: &TokenFile| {
        !position.datasets.contains_key(&file.fingerprint(config.training.seq_len.into()))
    };
    if position.step >= job.training.steps
        && schedule::is_spent(config, job, position.step)
        && dataset::open(config).is_ok_and(|corpus| corpus.train.files().iter().any(is_unread))
    {
        config.lr_scheduler.start_step = position.step;
        note(&format!(
            "the new data gets a new learning-rate schedule, from step {}",
            position.step
        ));
        fit_warmup(resolved, None);
    }
}

fn fit_validation(Resolved { config, origins, .. }: &mut Resolved, earlier: Option<&Config>) {
    if !config.validation.enable {
        return;
    }
    let [has_steps, has_freq] =
        ["validation.steps", "validation.freq"].map(|key| origins.contains_key(key));
    if !origins.contains_key("validation.on_start") {
        config.validation.on_start =
            earlier.map_or(config.sft.enable, |job| job.validation.on_start);
    }
    if let Some(job) = earlier {
        let keys = &mut config.validation;
        keys.steps = if has_steps { keys.steps } else { job.validation.steps };
        keys.freq = if has_freq { keys.freq } else { job.validation.freq };
        return;
    }
    let corpus = dataset::open(config).ok();
    let Some(held_out) = corpus.and_then(|it| validation::held_out(config, &it)) else { return };
    if !has_steps && validation::micro_batches(config, held_out) > VALIDATION_CAP {
        config.validation.steps = VALIDATION_CAP as i64;
    }
    if !has_freq {
        let work = validation::micro_batches(config, held_out) as f64
            / validation::passes(config, /* recomputes */ false);
        // An unset batch depends on the nodes. It has at least one micro-batch.
        let batch = f64::from(config.micro_batches().unwrap_or(1));
        let fewest = (TRAINING_PER_VALIDATION * work / batch).ceil() as u64;
        let usual = if config.sft.enable { FINE_TUNE_FREQ } else { config.validation.freq };
        let freq = if fewest > usual { aligned(fewest, config.checkpoint.interval) } else { usual };
        let most = validation::rarest_freq(config);
        config.validation.freq = if config.sft.enable { freq.min(most) } else { freq };
    }
}

/// A frequency from `fewest` steps up that meets the checkpoints, as `checkpoint.keep_best` needs.
fn aligned(fewest: u64, interval: u64) -> u64 {
    let meets = |freq: &u64| interval.is_multiple_of(*freq) || freq.is_multiple_of(interval);
    (fewest..=fewest.saturating_mul(3)).find(meets).unwrap_or(fewest)
}

/// The job whose checkpoint a new job takes only the weights from.
fn job_of_weights(config: &Config) -> Option<Config> {
    let keys = &config.checkpoint;
    keys.initial_load_path.as_ref().filter(|_| !keys.initial_load_in_hf)?;
    earlier::recorded_job(earlier::initial_source(config).ok()??.parent()?)
}

/// Takes the keys that say what the `job`'s weights mean.
fn keep_model(Resolved { config, given, origins, .. }: &mut Resolved, job: &Config) {
    let is_same = config.model.pretrained.is_some() && config.model.revision == job.model.revision;
    if is_same && !given.contains_key("model.enable_weight_tying") {
        config.model.enable_weight_tying = job.model.enable_weight_tying;
    }
    // No folder has the base model of adapters that were trained on a checkpoint's weights.
    let keys = &config.checkpoint;
    let is_on_checkpoint = keys.initial_load_path.is_some() && !keys.initial_load_in_hf;
    if config.uses_lora()
        && is_on_checkpoint
        && keys.last_save_in_hf
        && !given.contains_key("lora.merge")
    {
        let has_trained = !job.uses_lora() && !job.checkpoint.create_seed_checkpoint;
        config.lora.merge = job.lora.merge || has_trained;
    }
    if !config.uses_lora() || !job.uses_lora() {
        return;
    }
    if !origins.contains_key("lora.alpha") {
        config.lora.alpha = job.lora.alpha;
    }
    if !given.contains_key(ROWS) && job.lora.trainable_token_indices.is_some() {
        config.lora.trainable_token_indices.clone_from(&job.lora.trainable_token_indices);
    }
}

/// Keeps an output head that differs from its tied embedding, and makes LoRA train untrained rows.
///
/// All nodes must find the same, but only the first one downloads weights. So this needs nodes that
/// share a machine or name a folder. Otherwise the first node refuses, and names the setting.
fn fit_model(Resolved { config, given, .. }: &mut Resolved, is_standalone: bool) -> Result<()> {
    let (Some(name), Some(folder)) = (&config.model.pretrained, &config.model.hf_assets_path)
    else {
        return Ok(());
    };
    let is_shared = is_standalone || role().group().is_some() || Path::new(name).is_dir();
    let keys = &config.checkpoint;
    let loads = keys.initial_load_in_hf && keys.initial_load_path.is_none();
    if !is_shared || !loads || !weights::are_local(Path::new(folder)) {
        return Ok(());
    }
    let model = weights::open(Path::new(folder))?;
    if config.shape()?.enable_weight_tying
        && !given.contains_key("model.enable_weight_tying")
        && let Some([head, embedding]) = left_out::other_head(&*model)?
    {
        config.model.enable_weight_tying = Some(false);
        note(&format!("{head} differs from {embedding}, so the two are not tied"));
    }
    if config.uses_lora() && !given.contains_key(ROWS) {
        let find = |model: &dyn dcp::convert::Source| frozen::untrained_tokens(config, model);
        let Some(found) = startup::model::weights::with_imported(config, &*model, find)? else {
            return Ok(());
        };
        let before = config.lora.trainable_token_indices.replace(found.indices);
        match startup::model::extensions(config) {
            Ok(_) => note(&format!("LoRA also trains the untrained rows of {}", found.names)),
            Err(_) => config.lora.trainable_token_indices = before,
        }
    }
    Ok(())
}

fn note(text: &str) {
    if role().prints_notes() {
        console::err(&format!("elastic: note: {text}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_derived_frequency_meets_the_checkpoints_if_one_is_near() {
        let found =
            [(167, 500), (42, 500), (167, 100), (167, 10_007)].map(|it| aligned(it.0, it.1));
        assert_eq!(found, [250, 50, 200, 167]);
    }
}
