//! Reads a local folder with a PEFT adapter as a model: its base model with the adapter merged in.

pub(crate) mod whole;

use std::path::{Path, PathBuf};

use dcp::{Checkpoint, convert::Source};
use serde_json::{Value, json};

use super::{
    Files,
    assets::{self, Assets},
    left_out,
    merged::{Changes, HF_VOCABULARY},
    weights,
};

/// The file that describes an adapter.
pub const CONFIG_FILE: &str = "adapter_config.json";
/// The file with its tensors.
pub const WEIGHTS_FILE: &str = "adapter_model.safetensors";

const BASE: &str = "base_model_name_or_path";
const TOKENS: &str = "trainable_token_indices";
/// Settings that change the computation in ways that are not implemented.
const UNSUPPORTED: &str =
    "use_dora rank_pattern alpha_pattern fan_in_fan_out layer_replication alora_invocation_tokens";

/// Whether a folder has an adapter, and no whole model.
pub fn is_adapter(folder: &Path) -> bool {
    folder.join(CONFIG_FILE).exists() && !weights::are_complete(folder)
}

/// The folder with the configuration and the tokenizer of an adapter's base model.
pub fn base(folder: &Path) -> Option<PathBuf> {
    is_adapter(folder).then(|| read(folder, Files::Assets).ok()).flatten().map(|(base, ..)| base)
}

/// The base model with the adapter merged in.
pub(super) fn open(folder: &Path) -> Result<Box<dyn Source>, String> {
    let (base, changes, _) = read(folder, Files::All)?;
    let (model, config) = (weights::open(&base)?, assets::read(&base)?.remove(super::CONFIG_FILE));
    let was_tied = super::is_tied(&super::parse(&config.unwrap_or_default())?);
    let merge = || {
        if was_tied {
            left_out::check_tied_head(&*model)?;
        }
        let file = Checkpoint::open(&folder.join(WEIGHTS_FILE))?;
        let model = whole::Replaced::over(model, file, was_tied && !changes.is_tied)?;
        Ok::<_, dcp::convert::Error>(Box::new(changes.apply(model)?) as Box<dyn Source>)
    };
    merge().map_err(|error| error.to_string())
}

/// The base model's folder with its `wanted` files, what changes it, and the result's assets.
pub(super) fn read(folder: &Path, wanted: Files) -> Result<(PathBuf, Changes, Assets), String> {
    let config = super::read_json(&folder.join(CONFIG_FILE))?;
    let refuse = |key: &str, why: &str| format!("{CONFIG_FILE}: {key} = {}: {why}", config[key]);
    let unsupported = |key| refuse(key, "not supported; merge the adapter with PEFT");
    let is_set = |key: &&str| ![json!(null), json!(false), json!({})].contains(&config[key]);
    // Other initializations, such as PiSSA, change the base model.
    let is_plain = config["init_lora_weights"].as_str().is_none_or(|it| it == "gaussian");
    let other = UNSUPPORTED.split(' ').find(is_set).or((!is_plain).then_some("init_lora_weights"));
    if let Some(key) = other.or((config["peft_type"] != "LORA").then_some("peft_type")) {
        return Err(unsupported(key));
    }
    let number = |key| config[key].as_f64().filter(|it| *it > 0.0).ok_or_else(|| unsupported(key));
    let rank = if config["use_rslora"] == true { number("r")?.sqrt() } else { number("r")? };
    let lists = match &config[TOKENS] {
        Value::Null => Vec::new(),
        Value::Object(lists) => lists.values().collect(),
        list => vec![list],
    };
    let tokens = lists.first().map_or(Ok(Vec::new()), |it| serde_json::from_value((*it).clone()));
    let tokens: Option<Vec<u32>> = tokens.ok().filter(|_| lists.iter().all(|it| *it == lists[0]));
    let tokens = tokens.ok_or_else(|| unsupported(TOKENS))?;
    let name = config[BASE].as_str().unwrap_or_default();
    let base = super::locate(name, config["revision"].as_str(), wanted);
    let base = base.map_err(|why| refuse(BASE, &why))?;
    if is_adapter(&base) {
        return Err(refuse(BASE, "it is an adapter too: use the merged model"));
    }
    let mut files = assets::read(&base)?;
    let model = files.get(super::CONFIG_FILE).ok_or_else(|| refuse(BASE, "it has no config.json"));
    let mut model = job::model::hugging_face::imported(&super::parse(model?)?);
    let file = Checkpoint::open(&folder.join(WEIGHTS_FILE)).map_err(|it| it.to_string())?;
    let is_vocabulary = |fqn| whole::replaced(fqn).is_some_and(|it| HF_VOCABULARY.contains(&&*it));
    let saved = Vec::from_iter(file.tensors().filter(|it| is_vocabulary(it.fqn)));
    // A module of `modules_to_save` is a copy, which is no longer tied.
    let copies =
        config["modules_to_save"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let unties = copies.clone().any(|it| it.ends_with("lm_head") || it.ends_with("embed_tokens"));
    let stored = saved.iter().filter_map(|it| it.shape.first().copied()).max();
    let rows =
        tokens.iter().map(|id| u64::from(*id) + 1).chain(stored.or(model["vocab_size"].as_u64()));
    let changes = Changes {
        adapters: Some(file),
        is_peft: true,
        scale: (number("lora_alpha")? / rank) as f32,
        is_tied: super::is_tied(&model) && !unties,
        tokens: tokens.iter().map(|id| *id as usize).collect(),
        vocab_size: rows.max().unwrap_or(0),
    };
    if changes.vocab_size > 0 {
        model["vocab_size"] = json!(changes.vocab_size);
    }
    model["tie_word_embeddings"] = json!(changes.is_tied && changes.head_rows().is_none());
    files.insert(super::CONFIG_FILE.into(), super::pretty(&model));
    Ok((base, changes, files))
}
