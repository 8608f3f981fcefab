//! Writes a whole model.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use common::{console, error::describe};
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
use startup::model::config_json::set_dtype;

use super::{
    Adapter, Description, LACKS_TOKENS, Target, adapter::ADAPTER_WEIGHTS, source::given_files,
};

impl Description {
    /// Writes a checkpoint's whole model. An adapter is merged into it.
    pub fn export_model(
        &self,
        checkpoint: Checkpoint,
        target: &Target,
        progress: Progress<'_>,
    ) -> Result<Report> {
        self.check_tokenizer(target.source)?;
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

    /// Refuses a checkpoint without the job's tokenizer, if that is known or likely to differ.
    fn check_tokenizer(&self, given: Option<&Path>) -> Result<()> {
        let advice = "give a folder with the script's tokenizer, as `save_pretrained` writes it, \
                      to `elastic ckpt to-hf` as --hf-assets-path";
        let given = given.map(|it| assets::stored(&hub::assets_folder(&it.to_string_lossy())?));
        if given
            .transpose()
            .context("--hf-assets-path")?
            .is_some_and(|it| assets::has_tokenizer(&it))
        {
            return Ok(());
        }
        ensure!(!self.has_own_tokens, "{LACKS_TOKENS}: {advice}");
        if self.tokenizer.is_none() && self.has_answers.is_none() {
            ensure!(
                self.changed_keys().all(|key| key != "vocab_size"),
                "the script has resized the vocabulary, and the checkpoint has no tokenizer: {advice}"
            );
            console::err(&format!(
                "elastic: note: the checkpoint has no tokenizer, so the result has the source's, \
                 with its chat template. If the script used another, {advice}"
            ));
        }
        Ok(())
    }

    /// Completes what `Trainer.save_model` has written to `saved`, in a new folder.
    pub fn complete(mut self, saved: &Path, folder: &Path) -> Result<Report> {
        ensure!(!self.has_own_tokens, "its tokenizer has changed, and has no tokenizer.json");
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
        files.extend(source_files);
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
        if !assets::has_tokenizer(&given_files(to.source)?) {
            self.add_tokenizer(&mut files);
        }
        self.add_prompt_format(&mut files);
        let weights = model.tensors(to.dtype)?;
        let files = with_last(files, CONFIG_FILE);
        Ok(to_safetensors_folder(&weights, to.folder, to.shard_bytes, &files, progress)?)
    }

    pub(super) fn add_prompt_format(&self, files: &mut Assets) {
        chat::add_eos_tokens(&self.stop_tokens, files);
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
    let files = assets::overlay(assets::overlay(files, own), given_files(target.source)?);
    description.write(model.merge(adapter)?, files, target, progress)
}
