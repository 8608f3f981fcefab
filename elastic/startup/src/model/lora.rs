//! The adapters of a LoRA job, and its frozen weights.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use layouts::model::Lora;
use settings::Config;

use super::targets::lora_targets;

/// The frozen weights of a LoRA job, within its checkpoint folder.
pub const BASE_FOLDER: &str = "base";

/// A file among the frozen weights. It marks a job that began with another job's adapters.
pub const CONTINUED_FILE: &str = "continued";

/// Where a LoRA job with this checkpoint folder has its frozen weights, unless they are random.
#[must_use]
pub fn base_weights(config: &Config, checkpoint_folder: &Path) -> Option<PathBuf> {
    (config.uses_lora() && config.loads_weights()).then(|| checkpoint_folder.join(BASE_FOLDER))
}

/// Whether a pretrained model's adapters are initialized from the seed instead of loaded.
#[must_use]
pub fn starts_with_new_adapters(config: &Config, checkpoint_folder: &Path) -> bool {
    let continues = |base: PathBuf| dcp::Dir::at(&base).and_then(|dir| dir.exists(CONTINUED_FILE));
    base_weights(config, checkpoint_folder).is_some_and(|base| {
        config.checkpoint.initial_load_in_hf || matches!(continues(base), Ok(false))
    })
}

pub(crate) fn lora_settings(config: &Config) -> Result<Lora> {
    let (keys, mut lora) = (&config.lora, Lora::default());
    (lora.r, lora.alpha, lora.dropout) = (keys.r as usize, keys.alpha, keys.dropout);
    lora.base = config.quantize.base;
    if let Some(text) = &keys.trainable_token_indices {
        if config.is_foreign() {
            bail!("lora.trainable_token_indices needs a built-in model: remove it");
        }
        layouts::model::set_lora_tokens(&mut lora, text, config.shape()?.vocab_size)
            .map_err(anyhow::Error::msg)?;
    }
    if !config.is_foreign() {
        lora.target_modules.extend(lora_targets(config)?.modules);
    }
    Ok(lora)
}

pub(crate) fn check_lora(config: &Config) -> Result<()> {
    if config.is_foreign() {
        bail!("lora.r: LoRA is for built-in models, and {} is not one", config.model.name.0);
    }
    // An invalid model is reported elsewhere.
    let Ok(whole) = config.outline() else { return Ok(()) };
    lora_settings(config)?.adapters(&whole).map_err(anyhow::Error::msg)?;
    if config.checkpoint.last_save_in_hf {
        check_lora_export(config, config.lora.merge).context("checkpoint.last_save_in_hf")?;
    }
    Ok(())
}

/// Whether the adapters can be exported, `merged` or for PEFT.
pub fn check_lora_export(config: &Config, merged: bool) -> Result<()> {
    ensure!(
        config.loads_weights(),
        "the frozen weights are random, so there is no model for the adapters: \
         set model.pretrained"
    );
    if !merged && config.model.name.0 == "gpt2" {
        bail!(
            "transformers fuses the projections of GPT-2, so PEFT cannot load these \
             adapters: merge them, with lora.merge or `elastic ckpt to-hf`"
        );
    }
    Ok(())
}
