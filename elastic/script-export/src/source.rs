//! Opens the model that a script has trained on, and finds what the script has changed in it.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use common::{console, error::describe};
use dcp::convert::{Source, Tensor};
use hub::{
    CONFIG_FILE, Files,
    assets::{self, Assets},
    published::{self, Model},
    saved::is_model_key,
};

use super::Description;

impl Description {
    /// The tensors of `saved` that replace the model's, by their names in the loaded model.
    pub(super) fn changes(
        &self,
        model: &Model,
        saved: &dyn Source,
    ) -> Result<BTreeMap<String, Tensor>> {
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
            tensors.extend((is_model_key(&key) && is_wanted).then(|| (name.to_owned(), tensor)));
        }
        model.changes(saved, tensors, |name| self.adapter.is_none() && !is_frozen(name))
    }

    /// A model under its loaded names. Fails if its weights are not those that the job began with.
    pub(super) fn checked(&self, model: Model) -> Result<Model> {
        let model = model.load(&self.layout)?;
        model.check_samples(&self.samples)?;
        model.check_omitted(&self.layout, &self.omitted)?;
        Ok(model)
    }

    pub(super) fn locate(&self, files: Files) -> Result<PathBuf> {
        let name = self.source.as_deref().context("the script has not used from_pretrained")?;
        hub::locate(name, self.revision.as_deref(), files).with_context(|| name.to_owned())
    }

    /// The model that was trained on, and its files. A `given` folder replaces the configuration and
    /// the tokenizer. Its weights may be any others, so they are a last resort, unless the samples
    /// show them to be an adapter's base, or the source has another vocabulary.
    pub(super) fn open(&self, given: Option<&Path>) -> Result<(Model, Assets)> {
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

    /// Replaces the source's tokenizer and templates in `files` by the script's.
    pub(super) fn add_tokenizer(&self, files: &mut Assets) {
        let own = self.tokenizer.iter().flatten().filter(|(name, _)| is_plain(name));
        let own = own.map(|(name, text)| (name.clone(), text.clone().into_bytes())).collect();
        *files = assets::overlay(std::mem::take(files), own);
    }
}

/// Whether a file's name, which comes from a checkpoint, stays within the result's folder.
fn is_plain(name: &str) -> bool {
    assets::is_asset(name) || !name.contains('/') && !name.starts_with('.')
}

/// The files in a folder of `--hf-assets-path` that has no model. They win over the job's own.
pub(super) fn given_files(given: Option<&Path>) -> Result<Assets> {
    let given = given.and_then(|it| hub::assets_folder(&it.to_string_lossy()).ok());
    given.filter(|it| !has_weights(it)).map_or(Ok(Assets::new()), |it| assets::stored(&it))
}

pub(super) fn has_weights(folder: &Path) -> bool {
    hub::weights::files(folder).is_ok()
}
