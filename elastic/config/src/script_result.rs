//! The result of a script that trains a model of transformers: a PEFT adapter or a whole model.
//!
//! The engine exports a model from its description of the architecture. A script's result is its
//! source model instead, with the trained tensors replaced by name. This module has all that
//! differs between the two, both for `elastic ckpt` and for the end of a job.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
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
    published::{self, Model},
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
    /// The checkpoint has no description, so this one is a guess.
    #[serde(skip)]
    is_guessed: bool,
    /// Whether the script has trained on answers, and the template that has formatted them.
    has_answers: bool,
    chat_template: Option<String>,
}

#[derive(Clone, Deserialize)]
struct Adapter {
    /// The text of `adapter_config.json`.
    config: String,
    /// For each of PEFT's names, the one in the checkpoint. PEFT computes a tensor without one.
    tensors: BTreeMap<String, Option<String>>,
    /// Trained parameters that PEFT does not save.
    #[serde(default)]
    unsaved: Vec<String>,
}

/// Where and how a whole model is written.
pub struct Target<'a> {
    /// The new folder.
    pub folder: &'a Path,
    /// A model that replaces the source, or only its configuration and tokenizer.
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
        Ok(job.filter(Config::is_trainer_script).map(|job| Self::of_arguments(&job, checkpoint)))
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
            is_guessed: true,
            ..Self::default()
        }
    }

    /// Whether the model has a PEFT adapter.
    #[must_use]
    pub fn has_adapter(&self) -> bool {
        self.adapter.is_some()
    }

    /// Fails if the job's frozen weights are not those of its source, which its adapter needs.
    pub fn check_source(&self) -> Result<()> {
        // Whatever needs the source reports that it cannot be read.
        let Ok(folder) = self.locate(Files::Everything) else { return Ok(()) };
        Model::open(&folder).map_or(Ok(()), |model| self.check_frozen(&model, &folder))
    }

    fn check_frozen(&self, model: &Model, folder: &Path) -> Result<()> {
        let Some(name) = model.differs_from(&self.samples)? else { return Ok(()) };
        bail!(
            "the job's frozen weight {} is not that of {}. Give `elastic ckpt to-hf` the model that \
             was trained on as --hf-assets-path. If the script changes it before it trains, save it \
             with save_pretrained",
            name.escape_debug(),
            folder.display()
        )
    }

    /// Writes a checkpoint's adapter for `PeftModel.from_pretrained`.
    pub fn export_adapter(
        &self,
        checkpoint: Checkpoint,
        (folder, dtype): (&Path, Option<Dtype>),
        progress: Progress<'_>,
    ) -> Result<Report> {
        let adapter = self.adapter.as_ref();
        let adapter = adapter.context("it has no adapter: export it with `elastic ckpt to-hf`")?;
        if let [first, ..] = &adapter.unsaved[..] {
            console::err(&format!(
                "elastic: warning: the adapter lacks {}, such as {first}: PEFT saves only the \
                 modules in modules_to_save",
                counted(adapter.unsaved.len(), "trained parameter")
            ));
        }
        let stored = BTreeMap::from_iter(
            Source::tensors(&checkpoint).into_iter().map(|it| (it.fqn.clone(), it)),
        );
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
        if self.adapter.is_none() {
            return self.write_model(Box::new(checkpoint), Assets::new(), target, progress);
        }
        let scratch = tempfile::tempdir()?;
        let adapter = scratch.path().join("adapter");
        let without_files = Self { adapter: self.adapter.clone(), ..Self::default() };
        without_files.export_adapter(checkpoint, (&adapter, None), &mut |_, _| ())?;
        let (model, mut files) = self.open(target)?;
        let model = model.merge(&adapter)?;
        self.add_prompt_format(&mut files);
        write(model, files, target, progress)
    }

    /// Completes what `Trainer.save_model` has written to `saved`, in a new folder.
    pub fn complete(&self, saved: &Path, folder: &Path) -> Result<Report> {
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
        if self.has_answers || self.is_guessed {
            match self.locate(Files::Description).and_then(|it| published::files(&it)) {
                Ok(mut source) => {
                    source.retain(|name, _| assets::is_asset(name) || name.ends_with(".json"));
                    files.extend(source);
                    self.add_prompt_format(&mut files);
                }
                Err(error) => console::err(&format!(
                    "elastic: warning: the adapter gets no files of its model: {}",
                    describe(error)
                )),
            }
        }
        if let Some(template) = self.chat_template.clone().filter(|_| self.has_answers) {
            files.entry("chat_template.jinja".into()).or_insert(template.into_bytes());
        }
        // transformers would take the folder for a whole model.
        files.remove(CONFIG_FILE);
        let report = to_safetensors(weights, &folder.join(ADAPTER_WEIGHTS), progress)?;
        write_files(&dir, &with_last(files, peft::CONFIG_FILE))?;
        dir.sync()?;
        Ok(report)
    }

    /// The source's files replace those in `files`.
    fn write_model(
        &self,
        trained: Box<dyn Source>,
        mut files: Assets,
        target: &Target,
        progress: Progress<'_>,
    ) -> Result<Report> {
        let (model, source_files) = self.open(target)?;
        let [is_frozen, is_tied] = [&self.frozen, &self.tied].map(|it| published::selector(it));
        let name_of = |key: &str| {
            let name = key.strip_prefix(&self.prefix).unwrap_or(key);
            (is_model(key) && !is_frozen(name) && !is_tied(name)).then(|| name.to_owned())
        };
        let model = model.replace(trained, name_of, &self.tied)?;
        files.extend(source_files);
        self.add_prompt_format(&mut files);
        write(model, files, target, progress)
    }

    fn locate(&self, files: Files) -> Result<PathBuf> {
        let name = self.source.as_deref().context("the script has not used from_pretrained")?;
        hub::locate(name, self.revision.as_deref(), files).with_context(|| name.to_owned())
    }

    /// The source model and its files.
    fn open(&self, target: &Target) -> Result<(Model, Assets)> {
        let given = target.source.map(|given| hub::assets_folder(&given.to_string_lossy()));
        let given = given.transpose()?;
        let open = || {
            let folder = match &given {
                Some(folder) if hub::weights::is_model(folder) => folder.clone(),
                _ => self.locate(Files::Everything)?,
            };
            let model = Model::open(&folder).with_context(|| folder.display().to_string())?;
            anyhow::Ok((model, published::files(&folder)?, folder))
        };
        let (model, mut files, folder) = open().or_else(|error| {
            bail!(
                "cannot read the model that was trained on: {}. Give the folder of its unquantized \
                 weights, as `save_pretrained` writes it, to `elastic ckpt to-hf` as --hf-assets-path",
                describe(error)
            )
        })?;
        self.check_frozen(&model, &folder)?;
        if files.get(CONFIG_FILE).and_then(|it| hub::parse(it).ok()).as_ref() != Some(&model.config)
        {
            files.insert(CONFIG_FILE.into(), hub::pretty(&model.config));
        }
        if let Some(folder) = given.filter(|folder| !hub::weights::is_model(folder)) {
            files = assets::overlay(files, assets::read(&folder)?);
        }
        Ok((model, files))
    }

    fn add_prompt_format(&self, files: &mut Assets) {
        if self.is_guessed {
            console::err(
                "elastic: note: this checkpoint does not record the job's chat template, so the \
                 result has the source's template and stop tokens. The job's next checkpoint does",
            );
        }
        if self.has_answers
            && let Err(note) = chat::add_template(self.chat_template.as_deref(), files)
        {
            console::err(&format!("elastic: note: {}", describe(note)));
        }
    }
}

/// Merges the adapter in a local folder into its base model.
pub fn merge(adapter: &Path, target: &Target, progress: Progress<'_>) -> Result<Report> {
    let (source, revision) = peft::base_name(adapter)?;
    let (model, files) = Description { source, revision, ..Description::default() }.open(target)?;
    let mut own = assets::stored(adapter)?;
    own.remove(CONFIG_FILE);
    write(model.merge(adapter)?, assets::overlay(files, own), target, progress)
}

fn write(model: Model, mut files: Assets, to: &Target, progress: Progress<'_>) -> Result<Report> {
    if let (Some(dtype), Some(file)) = (to.dtype, files.get_mut(CONFIG_FILE)) {
        let mut config = hub::parse(file)?;
        set_dtype(&mut config, dtype.torch_name());
        let parts = config.as_object_mut().into_iter().flat_map(|keys| keys.values_mut());
        for part in parts.filter(|it| it.get("dtype").or(it.get("torch_dtype")).is_some()) {
            set_dtype(part, dtype.torch_name());
        }
        *file = hub::pretty(&config);
    }
    let (weights, files) = (model.tensors(to.dtype), with_last(files, CONFIG_FILE));
    Ok(to_safetensors_folder(&weights, to.folder, to.shard_bytes, &files, progress)?)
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
