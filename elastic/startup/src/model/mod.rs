//! The model as the engine builds it, where that needs transformers' names or the model's files.

pub mod config_json;
mod lora;
mod remote_weights;
mod targets;
pub mod weights;

use std::path::{Path, PathBuf};

use anyhow::Result;
use hub::{CONFIG_FILE, peft};
use layouts::model::{Extensions, Outline, hugging_face::Pretrained};
use settings::Config;

pub(crate) use self::lora::check_lora;
pub(crate) use self::{lora::lora_settings, targets::lora_targets};
pub use self::{
    lora::{
        BASE_FOLDER, CONTINUED_FILE, base_weights, check_lora_export, starts_with_new_adapters,
    },
    remote_weights::RemoteWeights,
};

/// The model's experts, attention variants, LoRA and float8 settings.
pub fn extensions(config: &Config) -> Result<Extensions> {
    let mut extensions =
        if config.is_foreign() { Extensions::default() } else { config.architecture()? };
    extensions.lora = config.uses_lora().then(|| lora_settings(config)).transpose()?;
    extensions.float8 = config.uses_float8().then(|| config.float8_settings());
    Ok(extensions)
}

/// The parameters that are trained and saved: the adapters, or else the whole model.
pub fn trained_outline(config: &Config) -> Result<Outline> {
    let whole = config.outline()?;
    if !config.uses_lora() {
        return Ok(whole);
    }
    lora_settings(config)?.adapters(&whole).map_err(anyhow::Error::msg)
}

const UNSTATED_CONTEXT: usize = 1 << 17;

/// The folder with the model's `tokenizer.json`. PEFT saves an adapter without one.
pub fn tokenizer_folder(config: &Config) -> Option<PathBuf> {
    let own = PathBuf::from(config.model.hf_assets_path.as_ref()?);
    let has_one = |folder: &PathBuf| folder.join(job_types::tokens::TOKENIZER_FILE).exists();
    Some(own.clone()).filter(has_one).or_else(|| peft::base(&own).filter(has_one))
}

/// The most tokens that the model takes. If it does not say, a generous limit.
pub fn context_length(config: &Config) -> usize {
    let stated = || {
        let folder = Path::new(config.model.hf_assets_path.as_ref()?);
        let model = hub::parse(&std::fs::read(folder.join(CONFIG_FILE)).ok()?).ok()?;
        let text = model.get("text_config").unwrap_or(&model);
        Some(text["max_position_embeddings"].as_u64()? as usize)
    };
    let learned = config.shape().ok().and_then(|shape| shape.max_seq_len);
    learned.or_else(stated).unwrap_or(UNSTATED_CONTEXT).clamp(2, 1 << 24)
}

/// Says that the model has dropout, unless the user has agreed to train without it.
pub fn dropout_warning(config: &Config, model: &Pretrained) -> Option<String> {
    (!model.dropout.is_empty() && !config.model.disable_dropout).then(|| {
        format!("{CONFIG_FILE} has {}, but dropout is not implemented", model.dropout.join(", "))
    })
}
