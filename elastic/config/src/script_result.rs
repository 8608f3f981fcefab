//! The result of a script that trains a model of transformers: a PEFT adapter or a whole model.
//!
//! The engine exports a model from its description of the architecture. A script's result is its
//! source model instead, with the trained tensors replaced by name. This module has all that
//! differs between the two, both for `elastic ckpt` and for the end of a job.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use common::{console, error::describe, print::counted};
use dcp::{
    Checkpoint, Dir, Dtype,
    convert::{
        self, Progress, Report, Source, Tensor, cast, to_safetensors, to_safetensors_folder,
        write_files,
    },
    unstable::{Composed, Origin},
};
use hub::{
    CONFIG_FILE, Files,
    assets::{self, Assets},
    peft,
    published::{self, Layout, Model},
};
use serde::Deserialize;
use serde_json::json;

use super::{Config, chat, model_json::set_dtype};

/// The object in a checkpoint's `train_state` that holds a [`Description`] as JSON.
pub const DESCRIPTION: &str = "export";
/// The one that counts the frozen tensors which the checkpoint leaves out.
pub const OMITTED: &str = "omitted";
/// The folder, beside the checkpoints, in which `elastic finetune`'s script saves its result.
pub const FOLDER: &str = "final";
const ADAPTER_WEIGHTS: &str = "adapter_model.safetensors";
const HEAD: &str = "lm_head.weight";
const GIVE_CONFIG: &str = "give a folder with the job's config.json as --hf-assets-path";
const LACKS_TOKENS: &str = "the result's tokenizer lacks the tokens that the script has added. \
    Save the script's tokenizer with `save_pretrained`, and use that folder";
/// Parts of the keys of a configuration that are known to change a model's logits.
const DECISIVE: [&str; 11] = [
    "layer",
    "eps",
    "rope",
    "head",
    "experts",
    "tie_",
    "window",
    "_act",
    "softcap",
    "scal",
    "multiplier",
];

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
    /// The script has added tokens to its tokenizer, which only its own files have.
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
        let job = hub::saved::whole(path).ok().and_then(|path| Config::recorded(path.parent()?));
        // Results and averages lie beside the checkpoints, and have no training state.
        let has_state = checkpoint.objects().any(|name| name.starts_with("train_state."));
        let job = job.filter(|job| has_state && job.is_trainer_script());
        Ok(job.map(|job| Self::of_arguments(&job, checkpoint)))
    }

    /// Describes a checkpoint of 0.4.0's `elastic finetune`, which has no description.
    fn of_arguments(job: &Config, checkpoint: &Checkpoint) -> Self {
        let [source, revision] = ["model", "revision"].map(|name| job.trainer_argument(name));
        let number = |name| job.trainer_argument(name)?.parse::<serde_json::Number>().ok();
        let names = || checkpoint.tensors().map(|it| it.fqn).filter(|it| is_model(it));
        let factors = names().filter(|name| name.contains(".lora_"));
        let tensors = BTreeMap::from_iter(
            factors.map(|name| (name.replace(".default.", "."), Some(name.to_owned()))),
        );
        let modules = tensors.keys().filter_map(|name| {
            name.strip_prefix("base_model.model.")?.strip_suffix(".lora_A.weight")
        });
        let config = json!({
            "peft_type": "LORA",
            "base_model_name_or_path": source,
            "revision": revision,
            "r": number("lora_r"),
            "lora_alpha": number("lora_alpha"),
            "target_modules": Vec::from_iter(modules),
            "inference_mode": true,
        });
        let is_trained =
            |name: &str| checkpoint.tensor(&format!("optimizer.state.{name}.exp_avg")).is_some();
        Self {
            source,
            revision,
            frozen: names().filter(|name| !is_trained(name)).map(String::from).collect(),
            adapter: (!tensors.is_empty()).then(|| Adapter {
                config: format!("{config:#}"),
                tensors,
                unsaved: Vec::new(),
            }),
            tied: Vec::from_iter((!is_trained(HEAD)).then(|| HEAD.into())),
            ..Self::default()
        }
    }

    /// Whether the model has a PEFT adapter whose tensors are all in the checkpoint.
    #[must_use]
    pub fn has_adapter(&self) -> bool {
        self.adapter.as_ref().is_some_and(|it| it.tensors.values().all(Option::is_some))
    }

    /// Whether the adapter alone makes the source the job's model. Fails if the job's frozen
    /// weights are lost.
    pub fn is_adapter_enough(&self, checkpoint: &Checkpoint) -> Result<bool> {
        // Whatever needs the source reports that it cannot be read.
        let model = self.locate(Files::Everything).and_then(|folder| Model::open(&folder));
        let Ok(model) = model else { return Ok(self.has_adapter()) };
        let model = self.checked(model)?;
        let is_lora = self.adapter.as_ref().is_some_and(|it| it.config.contains("\"LORA\""));
        let is_changed = || {
            anyhow::Ok(
                !self.changed.is_empty() && self.config.is_some()
                    || !self.changes(&model, checkpoint)?.is_empty(),
            )
        };
        Ok(self.has_adapter() && !(is_lora && is_changed()?))
    }

    /// Writes a checkpoint's adapter for `PeftModel.from_pretrained`.
    pub fn export_adapter(
        &self,
        checkpoint: &dyn Source,
        (folder, dtype): (&Path, Option<Dtype>),
        progress: Progress<'_>,
    ) -> Result<Report> {
        let adapter = self.adapter.as_ref();
        let adapter = adapter.context("it has no adapter: export it with `elastic ckpt to-hf`")?;
        if self.has_own_tokens {
            console::err(&format!("elastic: warning: {LACKS_TOKENS} with the adapter"));
        }
        if let [first, ..] = &adapter.unsaved[..] {
            console::err(&format!(
                "elastic: warning: the adapter lacks {}, such as {first}: it holds one adapter, \
                 and the modules in modules_to_save",
                counted(adapter.unsaved.len(), "parameter")
            ));
        }
        let stored =
            BTreeMap::from_iter(checkpoint.tensors().into_iter().map(|it| (it.fqn.clone(), it)));
        let tensor = |(name, own): (&String, &Option<String>)| {
            let stored = own.as_ref().and_then(|own| stored.get(own)).with_context(|| {
                format!("it lacks the adapter's {name}: use the script's save_pretrained")
            })?;
            let tensor = Tensor { fqn: name.clone(), ..stored.clone() };
            Ok((tensor, Origin { source: 0, stored: stored.clone(), within: None }))
        };
        let tensors = adapter.tensors.iter().map(tensor).collect::<Result<Vec<_>>>()?;
        let weights = Composed::new(vec![Box::new(checkpoint)], tensors);
        let files = Assets::from([(peft::CONFIG_FILE.into(), adapter.config.clone().into_bytes())]);
        self.write_adapter(&cast(&weights, dtype), files, folder, progress)
    }

    /// Writes a checkpoint's whole model. An adapter is merged into it.
    pub fn export_model(
        &self,
        checkpoint: Checkpoint,
        target: &Target,
        progress: Progress<'_>,
    ) -> Result<Report> {
        if target.source.is_none() && self.has_own_tokens {
            console::err(&format!("elastic: warning: {LACKS_TOKENS} as --hf-assets-path"));
        } else if target.source.is_none() && self.has_answers.is_none() {
            console::err(
                "elastic: note: the result has the source's tokenizer, chat template and stop \
                 tokens. To use the job's, give their folder to `elastic ckpt to-hf` as \
                 --hf-assets-path",
            );
        }
        let Some(Adapter { unsaved, .. }) = &self.adapter else {
            return self.write_model(Box::new(checkpoint), Assets::new(), target, progress);
        };
        if let [first, ..] = &unsaved[..] {
            bail!(
                "{} is not a part of its adapter, so the result would lack it. Merge the model in \
                 the script, as the manual's reference shows under Models, \"Merging with PEFT\"",
                first.escape_debug()
            );
        }
        let scratch = tempfile::tempdir()?;
        let adapter = scratch.path().join("adapter");
        let without_files = Self { adapter: self.adapter.clone(), ..Self::default() };
        without_files.export_adapter(&checkpoint, (&adapter, None), &mut |_, _| ())?;
        let (model, files) = self.open(target.source)?;
        let changes = self.changes(&model, &checkpoint)?;
        let model = model.replace(Box::new(checkpoint), changes)?;
        self.write(model.merge(&adapter)?, files, target, progress)
    }

    /// Completes what `Trainer.save_model` has written to `saved`, in a new folder.
    pub fn complete(mut self, saved: &Path, folder: &Path) -> Result<Report> {
        // transformers has given the tensors their stored names.
        self.layout.tensors.clear();
        self.has_stored_names = true;
        let mut files = published::files(saved)?;
        let arguments = std::fs::read(saved.join("training_args.bin"));
        files.extend(arguments.map(|bytes| ("training_args.bin".into(), bytes)));
        if peft::is_adapter(saved) {
            let weights = convert::WeightFiles::open(&[saved.join(ADAPTER_WEIGHTS)])?;
            return self.write_adapter(&weights, files, folder, &mut |_, _| ());
        }
        let target = Target { folder, source: None, dtype: None, shard_bytes: 5_000_000_000 };
        self.write_model(Box::new(hub::weights::files(saved)?), files, &target, &mut |_, _| ())
    }

    fn write_adapter(
        &self,
        weights: &dyn Source,
        mut files: Assets,
        folder: &Path,
        progress: Progress<'_>,
    ) -> Result<Report> {
        let dir = Dir::at(folder)?;
        if dir.list().is_ok_and(|names| !names.is_empty()) {
            return Err(convert::Error::Exists(folder.to_owned()).into());
        }
        if !self.changed.is_empty() {
            console::err(&format!(
                "elastic: warning: the job had another {} than its source, which an adapter does \
                 not record. Load the base model as the script does, or export a checkpoint with \
                 `elastic ckpt to-hf`",
                self.changed.join(", ").escape_debug()
            ));
        }
        if self.has_answers.is_some() {
            match self.locate(Files::Description).and_then(|it| published::files(&it)) {
                Ok(mut source) => {
                    source.retain(|name, _| assets::is_asset(name) || name.ends_with(".json"));
                    self.add_source_files(&mut files, source);
                }
                Err(error) => console::err(&format!(
                    "elastic: warning: the adapter gets no files of its model: {}",
                    describe(error)
                )),
            }
        }
        self.add_prompt_format(&mut files);
        // transformers would take the folder for a whole model.
        files.remove(CONFIG_FILE);
        let report = to_safetensors(weights, &folder.join(ADAPTER_WEIGHTS), progress)?;
        write_files(&dir, &with_last(files, peft::CONFIG_FILE))?;
        dir.sync()?;
        Ok(report)
    }

    /// The source's files replace those in `files`, except for a tokenizer with further tokens.
    fn add_source_files(&self, files: &mut Assets, mut source: Assets) {
        if self.has_own_tokens && files.contains_key("tokenizer_config.json") {
            // transformers would let the source's lists of tokens override the script's.
            let lists = ["tokenizer", "tokenizer_config", "special_tokens_map", "added_tokens"];
            for name in lists {
                source.remove(&format!("{name}.json"));
            }
        }
        files.extend(source);
    }

    fn write_model(
        &self,
        trained: Box<dyn Source>,
        mut files: Assets,
        target: &Target,
        progress: Progress<'_>,
    ) -> Result<Report> {
        let (model, source_files) = self.open(target.source)?;
        let tied = self.tied.iter().filter(|name| !self.layout.tensors.contains_key(*name));
        let model = model.without(&Vec::from_iter(tied.cloned()));
        let changes = self.changes(&model, &*trained)?;
        self.add_source_files(&mut files, source_files);
        self.write(model.replace(trained, changes)?, files, target, progress)
    }

    /// The tensors of `saved` that replace the model's, by their names in the loaded model.
    fn changes(&self, model: &Model, saved: &dyn Source) -> Result<BTreeMap<String, Tensor>> {
        let [is_frozen, is_tied] = [&self.frozen, &self.tied].map(|it| published::selector(it));
        let all = BTreeMap::from_iter(saved.tensors().into_iter().map(|it| (it.fqn.clone(), it)));
        let mut tensors = BTreeMap::new();
        // Besides its adapter, such a model has only the tensors that its layout lists.
        let mut others = if self.adapter.is_some() { BTreeMap::new() } else { all.clone() };
        for (name, loaded) in &self.layout.tensors {
            let Some(key) = &loaded.key else { continue };
            tensors.extend(all.get(key).map(|it| (name.clone(), it.clone())));
            others.remove(key);
        }
        for (key, tensor) in others {
            let name = key.strip_prefix(&self.prefix).unwrap_or(&key);
            // Without its layout, a frozen tensor may only seem to differ from the stored one.
            let is_wanted = !is_tied(name) && (self.has_stored_names || !is_frozen(name));
            tensors.extend((is_model(&key) && is_wanted).then(|| (name.to_owned(), tensor)));
        }
        model.changes(saved, tensors, |name| self.adapter.is_none() && !is_frozen(name))
    }

    /// A model under its loaded names. Fails if its weights are not those that the job began with.
    fn checked(&self, model: Model) -> Result<Model> {
        let model = model.load(&self.layout)?;
        model.check_samples(&self.samples)?;
        model.check_omitted(&self.layout, &self.omitted)?;
        Ok(model)
    }

    fn locate(&self, files: Files) -> Result<PathBuf> {
        let name = self.source.as_deref().context("the script has not used from_pretrained")?;
        hub::locate(name, self.revision.as_deref(), files).with_context(|| name.to_owned())
    }

    /// The model that was trained on, and its files. A `given` folder replaces the configuration and
    /// the tokenizer. Its weights may be any others, so they are a last resort, unless the samples
    /// show them to be an adapter's base, or the source has another vocabulary.
    fn open(&self, given: Option<&Path>) -> Result<(Model, Assets)> {
        let open = |folder: PathBuf| {
            let model = Model::open(&folder).and_then(|it| self.checked(it));
            let model = model.with_context(|| folder.display().to_string())?;
            anyhow::Ok((model, published::files(&folder)?))
        };
        let given = given.map(|it| hub::assets_folder(&it.to_string_lossy())).transpose();
        let given = given.context("--hf-assets-path")?;
        let is_checked = self.adapter.is_some() && !self.samples.is_empty();
        let is_resized = self.changed.iter().any(|key| key == "vocab_size");
        if (is_checked || is_resized)
            && let Some(Ok(opened)) = given.clone().map(open)
        {
            return Ok(opened);
        }
        let opened = match (self.locate(Files::Everything).and_then(open), given) {
            (Ok((model, files)), Some(given)) => {
                let own = assets::stored(&given)?;
                let kind = |files: &Assets| {
                    Some(hub::parse(files.get(CONFIG_FILE)?).ok()?["model_type"].take())
                };
                if let Some((given, source)) = kind(&own).zip(kind(&files)).filter(|(a, b)| a != b)
                {
                    bail!(
                        "--hf-assets-path has the model type {given}, but the job trained {source}: give a folder without that config.json"
                    );
                }
                if has_weights(&given) {
                    let only = "gives only the configuration and the tokenizer, not its weights";
                    console::err(&format!("elastic: note: {} {only}", given.display()));
                }
                Ok((model, assets::overlay(files, own)))
            }
            (Err(_), Some(given)) if has_weights(&given) => open(given),
            (opened, _) => opened,
        };
        opened.or_else(|error| {
            bail!(
                "cannot read the model that was trained on: {}. Give the folder of its unquantized \
                 weights, as `save_pretrained` writes it, to `elastic ckpt to-hf` as --hf-assets-path",
                describe(error)
            )
        })
    }

    fn write(
        &self,
        model: Model,
        mut files: Assets,
        to: &Target,
        progress: Progress<'_>,
    ) -> Result<Report> {
        let stored = hub::parse(files.get(CONFIG_FILE).context("the model has no config.json")?)?;
        let mut config = self.config(&stored, to.source)?;
        if model.is_untied {
            config["tie_word_embeddings"] = json!(false);
            let text = config.get_mut("text_config").filter(|it| it.is_object());
            text.into_iter().for_each(|it| it["tie_word_embeddings"] = json!(false));
        }
        config.as_object_mut().map(|keys| keys.remove("quantization_config"));
        if let Some(dtype) = to.dtype {
            set_dtype(&mut config, dtype.torch_name());
            let parts = config.as_object_mut().into_iter().flat_map(|keys| keys.values_mut());
            for part in parts.filter(|it| it.get("dtype").or(it.get("torch_dtype")).is_some()) {
                set_dtype(part, dtype.torch_name());
            }
        }
        if config != stored {
            files.insert(CONFIG_FILE.into(), hub::pretty(&config));
        }
        self.add_prompt_format(&mut files);
        let weights = model.tensors(to.dtype)?;
        let files = with_last(files, CONFIG_FILE);
        Ok(to_safetensors_folder(&weights, to.folder, to.shard_bytes, &files, progress)?)
    }

    /// The job's configuration, unless the one that was `found`, in the source or in a `given` folder,
    /// has the job's values.
    fn config(&self, found: &serde_json::Value, given: Option<&Path>) -> Result<serde_json::Value> {
        let given = given.and_then(|it| hub::assets_folder(&it.to_string_lossy()).ok());
        let is_given = given.is_some_and(|it| it.join(CONFIG_FILE).exists());
        if let Some(name) = &self.lacking
            && !(is_given && self.layer_counts_differ(found))
        {
            bail!(
                "the script's model lacks {}, which its configuration has: {GIVE_CONFIG}",
                name.escape_debug()
            );
        }
        // 0.5.0 listed the nested configurations of some models that nobody had changed.
        let changed = Vec::from_iter(self.changed.iter().filter(|key| !key.ends_with("_config")));
        let keys =
            Vec::from_iter(changed.iter().map(|key| key.escape_debug().to_string())).join(", ");
        let Some(own) = self.config.as_ref().filter(|own| own["model_type"] == found["model_type"])
        else {
            self.check_unrecorded(&keys, is_given)?;
            return Ok(found.clone());
        };
        let has_value = |key: &&String| {
            own[key] == found[key] && own["text_config"][key] == found["text_config"][key]
        };
        if is_given && changed.iter().all(has_value) {
            return Ok(found.clone());
        }
        if is_given {
            console::err(&format!(
                "elastic: warning: the config.json of --hf-assets-path lacks the job's {keys}, so the \
                 result has the job's configuration instead"
            ));
        } else if !keys.is_empty() {
            console::err(&format!("elastic: note: the result has the job's {keys}"));
        }
        Ok(own.clone())
    }

    /// Whether a configuration has another number of layers than the one that the job began with.
    fn layer_counts_differ(&self, config: &serde_json::Value) -> bool {
        let text = config.get("text_config").unwrap_or(config);
        ["num_hidden_layers", "n_layer", "n_layers", "num_layers"]
            .iter()
            .any(|key| text[key].as_u64().is_some_and(|count| Some(count) != self.layers))
    }

    /// Refuses to go on without the job's configuration, if its changed `keys` may matter.
    fn check_unrecorded(&self, keys: &str, is_given: bool) -> Result<()> {
        if is_given {
            if !keys.is_empty() {
                console::err(&format!(
                    "elastic: note: the result has the config.json of --hf-assets-path, which must \
                     have the job's {keys}"
                ));
            }
        } else if !keys.is_empty() {
            let lost = format!(
                "the job had another {keys} than its source, and has not recorded the value: \
                 {GIVE_CONFIG}"
            );
            // 0.5.0 recorded no values, and exported correctly despite a key without an effect.
            let is_harmless =
                self.config.is_none() && !DECISIVE.iter().any(|part| keys.contains(part));
            ensure!(is_harmless, lost);
            console::err(&format!("elastic: warning: {lost}"));
        } else if self.config.is_some() {
            console::err(&format!(
                "elastic: warning: the job could not read its source's config.json, which the result \
                 has. If the script changed that configuration, {GIVE_CONFIG}"
            ));
        }
        Ok(())
    }

    fn add_prompt_format(&self, files: &mut Assets) {
        if self.has_answers == Some(true)
            && let Err(note) = chat::add_template(self.chat_template.as_deref(), files)
        {
            console::err(&format!("elastic: note: {}", describe(note)));
        }
    }
}

/// Merges the adapter in a local folder into its base model.
pub fn merge(adapter: &Path, target: &Target, progress: Progress<'_>) -> Result<Report> {
    let (source, revision) = peft::base_name(adapter)?;
    let description = Description { source, revision, ..Description::default() };
    let (model, files) = description.open(target.source)?;
    let mut own = assets::stored(adapter)?;
    own.remove(CONFIG_FILE);
    // The adapter's tokenizer and stop tokens win, except over a folder that has only such files.
    let given = target.source.and_then(|it| hub::assets_folder(&it.to_string_lossy()).ok());
    let given = given.filter(|it| !has_weights(it)).map(|it| assets::stored(&it)).transpose()?;
    let files = assets::overlay(assets::overlay(files, own), given.unwrap_or_default());
    description.write(model.merge(adapter)?, files, target, progress)
}

fn has_weights(folder: &Path) -> bool {
    hub::weights::files(folder).is_ok()
}

/// Sorts the file `last` to the end: on an object store, its presence marks a complete export.
#[must_use]
pub fn with_last(files: Assets, last: &str) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::from_iter(files);
    files.sort_by_key(|(name, _)| name == last);
    files
}

/// Whether a key of a training checkpoint belongs to the model.
#[must_use]
pub fn is_model(fqn: &str) -> bool {
    let others = ["optimizer.", "optim.", "lr_scheduler.", "dataloader.", "train_state."];
    !others.iter().any(|other| fqn.starts_with(other))
}
