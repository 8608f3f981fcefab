//! Writes a whole model.

use std::path::Path;

use anyhow::{Context, Result, bail};
use common::{console, error::describe};
use config::{chat, model_json::set_dtype};
use dcp::{
    Checkpoint,
    convert::{self, Progress, Report, Source, to_safetensors_folder},
};
use hub::{
    CONFIG_FILE,
    assets::{self, Assets, with_last},
    peft,
    published::{self, Model},
};
use serde_json::json;

use super::{
    Adapter, Description, LACKS_TOKENS, Target, adapter::ADAPTER_WEIGHTS, source::has_weights,
};

impl Description {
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

    pub(super) fn add_prompt_format(&self, files: &mut Assets) {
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
