//! Checks the settings of LoRA, float8 and fine-tuning, and fills in their defaults.

use anyhow::{Result, bail, ensure};
use settings::{
    Config, Key, Origin,
    read::SWITCHES,
    schema::{KEYS, PromptStyle},
    value::Field,
};

use crate::{Resolved, model};

/// The default learning rate for weights that are already trained.
#[must_use]
pub fn fine_tuning_rate(uses_lora: bool) -> f64 {
    if uses_lora { 2e-4 } else { 2e-5 }
}

/// Refuses or resets the keys of disabled features, checks `[sft]`, and fills in its defaults.
pub(super) fn complete(resolved: &mut Resolved) -> Result<()> {
    check_switches(resolved)?;
    note_targets(resolved)?;
    reset_unused_float8(resolved);
    check_examples(&resolved.config)?;
    fill_defaults(resolved);
    Ok(())
}

/// The keys with this prefix that do not have their defaults.
fn changed(config: &Config, prefix: &str) -> Vec<&'static Key> {
    let default = Config::default();
    let keys = KEYS.iter().filter(|key| key.full_name().starts_with(prefix));
    keys.filter(|key| (key.get)(config) != (key.get)(&default)).collect()
}

/// A user who writes `[lora]` or `[sft]` without its switch would train something else.
fn check_switches(resolved: &Resolved) -> Result<()> {
    let are_on =
        [resolved.config.uses_lora(), resolved.config.sft.enable, resolved.config.dpo.enable];
    for ((section, switch), _) in SWITCHES.into_iter().zip(are_on).filter(|(_, on)| !on) {
        let prefix = format!("{section}.");
        if let Some(key) = changed(&resolved.config, &prefix).first() {
            let name = key.full_name();
            bail!(
                "{name} has no effect without {switch}: set that too, or remove every {prefix}* key"
            );
        }
        // A wrapper may pass `--lora.merge=false` or `--sft.packing` to every job.
        let asks = |key: &&String| {
            matches!(resolved.origins.get(*key), Some(Origin::File(..)))
                || section == "lora" && *key != "lora.merge"
        };
        let is_written = resolved.empty_sections.iter().any(|name| name == section)
            || resolved.given.keys().filter(asks).any(|key| key.starts_with(&prefix));
        if is_written
            && !resolved.given.contains_key(switch)
            && resolved.start().own_job().is_none()
        {
            bail!("[{section}] has no effect without {switch}: set that, or remove the section");
        }
    }
    Ok(())
}

fn note_targets(resolved: &mut Resolved) -> Result<()> {
    // Invalid targets are reported with the other conflicts.
    if resolved.config.uses_lora()
        && let Ok(targets) = model::lora_targets(&resolved.config)
    {
        if let Some(name) = &targets.idle
            && resolved.start().earlier_job().is_none()
        {
            bail!(
                "lora.target_modules has {name:?}, but routed experts, routers and embeddings \
                 get no adapters: remove it"
            );
        }
        resolved.notes.extend(targets.notes());
    }
    Ok(())
}

/// torchtitan's files have these keys whether or not they use float8. They must not become part of
/// the job's identity.
fn reset_unused_float8(Resolved { config, notes, .. }: &mut Resolved) {
    if !config.uses_float8() {
        for key in changed(config, "quantize.linear.float8.") {
            (key.set)(config, &(key.get)(&Config::default()));
            notes.push(format!("{} has no effect: model.converters is empty", key.full_name()));
        }
    }
}

fn check_examples(config: &Config) -> Result<()> {
    let sft = &config.sft;
    if sft.chat_template.is_some()
        && matches!(sft.prompt_style, PromptStyle::Alpaca | PromptStyle::Plain)
    {
        let style = sft.prompt_style.to_value();
        bail!("sft.chat_template has no effect with sft.prompt_style = {style}: remove one");
    }
    if let Some(examples) = sft.examples_per_step {
        let setting = format!("sft.examples_per_step = {examples}");
        let micro = config.micro_batch_size();
        let batch = config.training.global_batch_size;
        ensure!(
            sft.packing,
            "{setting}: without sft.packing, training.global_batch_size counts examples: set \
             that instead"
        );
        ensure!(
            examples.is_multiple_of(micro),
            "{setting}: it must be a multiple of the micro-batch size, {micro}"
        );
        ensure!(
            batch <= i64::from(examples),
            "{setting}: that is fewer than the {batch} sequences of \
             training.global_batch_size: leave that unset"
        );
    }
    Ok(())
}

fn fill_defaults(Resolved { config, origins, .. }: &mut Resolved) {
    if config.sft.enable
        && !origins.contains_key("training.seq_len")
        && let Some(positions) = config.shape().ok().and_then(|shape| shape.max_seq_len)
    {
        config.training.seq_len = Config::default().training.seq_len.min(positions as u32);
    }
    // The default number of steps must not cut the epochs short.
    if config.training.epochs.is_some() && !origins.contains_key("training.steps") {
        config.training.steps = config.lr_scheduler.total_steps.unwrap_or(u32::MAX.into());
    }
}
