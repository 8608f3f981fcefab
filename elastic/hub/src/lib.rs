//! Hugging Face models: downloads from the hub, and their `config.json`, weights and tokenizer.
//!
//! This crate is internal. The `elastic` crate re-exports its stable items.

pub mod assets;
mod cache_file;
pub mod datasets;
mod download;
pub mod folders;
pub mod left_out;
pub mod litgpt;
pub mod merged;
pub mod peft;
pub mod published;
mod retry;
pub mod saved;
pub mod splits;
pub mod tokenizer;
pub mod torchtitan;
pub mod weights;
pub mod yaml;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use common::text::decode;
use job_types::tokens::TOKENIZER_FILE;
use layouts::model::{
    Family, Features, Shape,
    hugging_face::{self as format, Pretrained},
};
use serde_json::{Value, json};

use crate::tokenizer::{SPECIAL_FILE, Tokenizer};
pub use download::{Files, has_token, is_commit, needs_token, set_unavailable, was_unavailable};

/// The file that describes a model.
pub const CONFIG_FILE: &str = "config.json";

/// The local folder of a model, which `name` gives as a folder or else as a hub name.
pub fn locate(name: &str, revision: Option<&str>, files: Files) -> Result<PathBuf> {
    let path = expand_home(name);
    if !path.exists() {
        let is_local = revision.is_some_and(|given| given.starts_with(weights::LOCAL));
        if is_local || !download::is_name(name) {
            bail!("there is no such folder (a hub name has the form OWNER/MODEL)");
        }
        return download::snapshot(name, revision.unwrap_or("main"), files);
    }
    ensure!(path.is_dir(), "it is a file: give the folder with {CONFIG_FILE}");
    if !path.join(CONFIG_FILE).exists() && path.join("snapshots").is_dir() {
        bail!("give the model's hub name, or one of the folders in snapshots/");
    }
    if let Some(asked) = revision {
        let found = weights::revision(&path);
        ensure!(asked == found, "the folder holds revision {found}, but model.revision is {asked}");
    }
    Ok(path)
}

/// Resolves a model's file to its folder, and a checkpoint or job to its exported model, if any.
pub fn model_behind(name: &str) -> Result<Option<PathBuf>> {
    let path = expand_home(name);
    if !path.exists() || path.join(CONFIG_FILE).exists() || weights::is_model(&path) {
        return Ok(None);
    }
    let saved = match saved::Saved::at(&path) {
        Err(saved::Error::AboveJobs(..)) => return Ok(None),
        saved => saved?,
    };
    match (saved.model(), saved) {
        (None, saved::Saved::Checkpoint(path)) if path.join(".metadata").exists() => bail!(
            "it is a DCP checkpoint: convert it with `elastic ckpt to-hf {} DIR`, and give DIR",
            common::print::quoted(&path.to_string_lossy())
        ),
        (model, _) => Ok(model),
    }
}

/// A local folder with the configuration and tokenizer of a hub model or folder.
pub fn assets_folder(name: &str) -> Result<PathBuf> {
    match model_behind(name) {
        Ok(Some(folder)) => Ok(folder),
        _ => locate(name, None, Files::Tokenizer),
    }
}

/// Whether a text can only mean a model on the hub: it is `OWNER/NAME`, and no folder `OWNER` exists.
#[must_use]
pub fn is_bare_name(text: &str) -> bool {
    let owner = text.split_once('/').map(|(owner, _)| Path::new(owner));
    download::is_name(text) && owner.is_some_and(|owner| !owner.exists())
}

/// Replaces a leading `~/` with the home folder.
#[must_use]
pub fn expand_home(path: &str) -> PathBuf {
    let expanded = || Some(std::env::home_dir()?.join(path.strip_prefix("~/")?));
    expanded().unwrap_or_else(|| path.into())
}

/// Reads the `config.json` of a folder, or its counterpart for a LitGPT model or an adapter.
pub fn read(folder: &Path) -> Result<Pretrained> {
    let model = |config: Value| format::read(&config).map_err(anyhow::Error::msg);
    if litgpt::is_model(folder) {
        return model(litgpt::read(folder)?);
    }
    if peft::is_adapter(folder) {
        let adapter = peft::Adapter::read(folder, Files::Assets)?;
        return model(parse(&adapter.assets[CONFIG_FILE])?);
    }
    let file = folder.join(CONFIG_FILE);
    model(read_json(&file)?).with_context(|| file.display().to_string())
}

fn read_json(file: &Path) -> Result<Value> {
    parse(&assets::read_file(file)?).with_context(|| file.display().to_string())
}

/// Parses a JSON object.
pub fn parse(bytes: &[u8]) -> Result<Value> {
    Ok(Value::Object(serde_json::from_str(&decode(bytes)?).context("not a JSON object")?))
}

/// The `config.json` for a model that was trained on sequences of `context` tokens.
#[must_use]
pub fn config(
    shape: &Shape,
    context: usize,
    dtype: &str,
    tokenizer: Option<&Tokenizer>,
) -> Vec<u8> {
    new_config(&flavor(shape, context), context, dtype, tokenizer)
}

/// Describes a built-in model size (a flavor): this shape with its default features.
pub fn flavor(shape: &Shape, context: usize) -> Pretrained {
    Pretrained::new(shape.clone(), Features::of(shape, context))
}

/// [`config`] for a model whose experts or attention may differ from its flavor's.
pub fn new_config(
    model: &Pretrained,
    context: usize,
    dtype: &str,
    tokenizer: Option<&Tokenizer>,
) -> Vec<u8> {
    let shape = &model.shape;
    let mut config = json!({
        "torch_dtype": dtype,
        "bos_token_id": tokenizer.and_then(Tokenizer::bos),
        "eos_token_id": tokenizer.and_then(|known| known.eos().or(known.bos())),
    });
    if shape.max_seq_len.is_none() {
        config["max_position_embeddings"] = json!(context);
    }
    let family = Family::named(&shape.name).unwrap_or(layouts::model::FAMILIES[0]);
    pretty(&family.hugging_face.describe(model, config))
}

/// Makes a `config.json` describe the weights that [`weights::open`] gives.
pub fn import_config(file: &mut Vec<u8>) -> Result<()> {
    let config = parse(file)?;
    format::check_quantization(&config).map_err(anyhow::Error::msg)?;
    let imported = format::imported(&config);
    if imported != config {
        *file = pretty(&imported);
    }
    Ok(())
}

/// JSON as transformers formats it.
pub fn pretty(config: &Value) -> Vec<u8> {
    format!("{config:#}\n").into_bytes()
}

/// Our name for the model family that a `config.json` describes. Fails if it is not supported.
pub fn name(config: &Value) -> std::result::Result<&'static str, String> {
    format::family(config).map(|family| family.name)
}

/// The names and contents of a tokenizer's files. The byte tokenizer has none.
#[must_use]
pub fn tokenizer_files(tokenizer: &Tokenizer) -> Vec<(String, Vec<u8>)> {
    let Some(json) = tokenizer.json() else { return Vec::new() };
    let token = |id: Option<u32>| id.and_then(|id| tokenizer.token(id));
    let special = json!({
        "tokenizer_class": "PreTrainedTokenizerFast",
        "bos_token": token(tokenizer.bos()),
        "eos_token": token(tokenizer.eos().or(tokenizer.bos())),
    });
    let special = serde_json::to_vec_pretty(&special).unwrap_or_default();
    vec![(TOKENIZER_FILE.into(), json.to_vec()), (SPECIAL_FILE.into(), special)]
}
