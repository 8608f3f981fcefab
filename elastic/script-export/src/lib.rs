//! The result of a script that trains a model of transformers: a PEFT adapter or a whole model.
//!
//! The engine exports a model from its description of the architecture. A script's result is its
//! source model instead, with the trained tensors replaced by name. This crate has all that
//! differs between the two, both for `elastic ckpt` and for the end of a job.
//!
//! It is internal. Start with [`Description`].

mod adapter;
mod model;
mod model_config;
mod source;
mod stored;

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result};
use dcp::{Checkpoint, Dtype};
use hub::published::Layout;
use serde::Deserialize;
use startup::earlier;

pub use model::merge;

/// The object in a checkpoint's `train_state` that holds a [`Description`] as JSON.
pub const DESCRIPTION: &str = "export";
/// The one that counts the frozen tensors which the checkpoint leaves out.
pub const OMITTED: &str = "omitted";
const LACKS_TOKENS: &str = "the checkpoint lacks the tokenizer that the script has changed";

/// What a script's model is made of. `_model/description.py` writes it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Description {
    /// The hub name or the folder that the model was loaded from.
    source: Option<String>,
    revision: Option<String>,
    /// What precedes the names of that model's tensors in the checkpoint.
    prefix: String,
    /// Parameters that keep the source's values, and further names of tied, trained ones.
    frozen: Vec<String>,
    tied: Vec<String>,
    /// The first values of each frozen parameter, by which a change is found.
    samples: BTreeMap<String, Vec<f32>>,
    adapter: Option<Adapter>,
    /// The keys of the model's configuration that the script has changed.
    changed: Vec<String>,
    /// The job's `config.json`, if it may differ from the source's. Checkpoints up to 0.5.0 lack it.
    config: Option<serde_json::Value>,
    layout: Layout,
    /// The checksums of the frozen weights that the checkpoint leaves out.
    omitted: BTreeMap<String, String>,
    /// A tensor of a layer that the configuration has, but the script's model lacks.
    lacking: Option<String>,
    /// The number of layers in that configuration.
    layers: Option<u64>,
    /// The tensors come from `save_pretrained`, not from a checkpoint.
    #[serde(skip)]
    has_stored_names: bool,
    /// Whether the script has trained on answers, and the template that has formatted them. Both
    /// are unknown if it has tokenized its data itself.
    has_answers: Option<bool>,
    chat_template: Option<String>,
    /// The files of the script's tokenizer, or no files if it is the source's. `None` if it is unknown.
    tokenizer: Option<BTreeMap<String, String>>,
    /// The tokens at which the script's model stops generating.
    stop_tokens: Vec<u32>,
    /// The script has changed its tokenizer, but `tokenizer` lacks the files, as it does up to 0.6.0.
    has_own_tokens: bool,
}

#[derive(Clone, Deserialize)]
struct Adapter {
    /// The text of `adapter_config.json`.
    config: String,
    /// For each of PEFT's names, the one in the checkpoint. PEFT computes a tensor without one.
    tensors: BTreeMap<String, Option<String>>,
    /// Trained parameters that PEFT does not save, and those of further active adapters.
    #[serde(default)]
    unsaved: Vec<String>,
}

/// Where and how a whole model is written.
pub struct Target<'a> {
    /// The new folder.
    pub folder: &'a Path,
    /// Replaces the source's configuration and tokenizer, and if necessary its weights.
    pub source: Option<&'a Path>,
    /// Replaces the stored dtypes.
    pub dtype: Option<Dtype>,
    /// The most bytes in a file of weights.
    pub shard_bytes: u64,
}

impl Description {
    /// Parses what Python has written.
    pub fn parse(text: &str) -> Result<Self> {
        serde_json::from_str(text).context("the description of its model is invalid")
    }

    /// `None` unless a script has saved a model of transformers or PEFT in the checkpoint.
    pub fn of(checkpoint: &Checkpoint, path: &Path) -> Result<Option<Self>> {
        let key = format!("train_state.{DESCRIPTION}");
        if checkpoint.objects().any(|name| name == key) {
            let text = checkpoint.object(&key)?;
            return Self::parse(text.as_str().unwrap_or_default()).map(Some);
        }
        let job =
            hub::saved::whole(path).ok().and_then(|path| earlier::recorded_job(path.parent()?));
        // Results and averages lie beside the checkpoints, and have no training state.
        let has_state = checkpoint.objects().any(|name| name.starts_with("train_state."));
        let job = job.filter(|job| has_state && job.is_trainer_script());
        Ok(job.map(|job| Self::of_arguments(&job, checkpoint)))
    }
}
