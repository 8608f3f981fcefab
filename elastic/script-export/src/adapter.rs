//! Writes a PEFT adapter.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result, bail};
use common::{console, error::describe, print::counted};
use dcp::{
    Checkpoint, Dir, Dtype,
    convert::{
        self, Progress, Report, Source, Tensor, cast,
        composed::{Composed, Origin},
        to_safetensors, write_files,
    },
};
use hub::{
    CONFIG_FILE, Files,
    assets::{self, Assets, with_last},
    peft,
    published::{self, Model},
};

use super::{Adapter, Description, LACKS_TOKENS};

pub(super) const ADAPTER_WEIGHTS: &str = "adapter_model.safetensors";
/// Keys of the head and the vocabulary. With PEFT, it is usual to give them again with the base model.
const HEAD_KEYS: [&str; 6] =
    ["architectures", "id2label", "label2id", "num_labels", "problem_type", "vocab_size"];

impl Description {
    /// Whether the model has a PEFT adapter whose tensors are all in the checkpoint.
    #[must_use]
    pub fn has_adapter(&self) -> bool {
        let is_whole =
            |it: &Adapter| it.unsaved.is_empty() && it.tensors.values().all(Option::is_some);
        self.adapter.as_ref().is_some_and(is_whole)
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
        if let [first, ..] = &adapter.unsaved[..] {
            bail!(
                "the adapter would lack {}, such as {}: it holds one adapter, and the modules in \
                 modules_to_save. Merge the model in the script, as the manual's reference shows \
                 under Models, \"Merging with PEFT\"",
                counted(adapter.unsaved.len(), "trained parameter"),
                first.escape_debug()
            );
        }
        if let Some(key) = self.changed_keys().find(|key| !HEAD_KEYS.contains(key)) {
            bail!(
                "the job had another {} than its source, which an adapter does not record: export \
                 the whole model with `elastic ckpt to-hf`",
                key.escape_debug()
            );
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

    pub(super) fn write_adapter(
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
        if self.has_own_tokens {
            console::err(&format!("elastic: warning: {LACKS_TOKENS}: use the script's tokenizer"));
        } else if self.has_answers.is_some() || self.tokenizer.is_some() {
            match self.locate(Files::Description).and_then(|it| published::files(&it)) {
                Ok(mut source) => {
                    source.retain(|name, _| assets::is_asset(name) || name.ends_with(".json"));
                    files.extend(source);
                }
                Err(error) => console::err(&format!(
                    "elastic: warning: the adapter gets no files of its model: {}",
                    describe(error)
                )),
            }
        }
        self.add_tokenizer(&mut files);
        self.add_prompt_format(&mut files);
        // transformers would take the folder for a whole model.
        files.remove(CONFIG_FILE);
        let report = to_safetensors(weights, &folder.join(ADAPTER_WEIGHTS), progress)?;
        write_files(&dir, &with_last(files, peft::CONFIG_FILE))?;
        dir.sync()?;
        Ok(report)
    }
}
