//! Checks the keys for LoRA, quantization and fine-tuning, and builds the model's [`Extensions`].
//! A *foreign* model is not built in: only the user's worker program knows it.

mod frozen;
mod targets;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use layouts::model::{BaseFormat, Extensions, Float8, Float8Recipe, Lora, Outline};

use super::{
    Config, Key, Origin, Resolved,
    schema::KEYS,
    value::{Field, Kind, Value, choices},
};

/// The frozen weights of a LoRA job, within its checkpoint folder.
pub const BASE_FOLDER: &str = "base";

/// The default learning rate for weights that are already trained.
#[must_use]
pub fn fine_tuning_rate(uses_lora: bool) -> f64 {
    if uses_lora { 2e-4 } else { 2e-5 }
}

/// The sections that have no effect without one of their keys.
pub(super) const SWITCHES: [(&str, &str); 2] = [("lora", "lora.r"), ("sft", "sft.enable")];

/// torchtitan's name of the converter, and its earlier one.
const FLOAT8: [&str; 2] = ["quantize.linear.float8", "float8"];

/// A list of names: a TOML array, or text with commas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NameList(pub Vec<String>);

impl Field for NameList {
    const KIND: Kind = Kind::Text;

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Text(text) => {
                let names =
                    text.split(',').map(|name| name.trim_matches([' ', '[', ']', '"', '\'']));
                let is_name = |name: &&str| !["", "none", "None", "unset"].contains(name);
                Some(Self(names.filter(is_name).map(Into::into).collect()))
            }
            Value::List(items) => {
                items.iter().map(String::from_value).collect::<Option<_>>().map(Self)
            }
            _ => None,
        }
    }

    fn to_value(&self) -> Value {
        Value::List(self.0.iter().map(Field::to_value).collect())
    }
}

/// How instructions and conversations become text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PromptStyle {
    /// The chat template if there is one, and otherwise Alpaca's prompt.
    Auto,
    /// The chat template.
    Chat,
    /// Alpaca's prompt.
    Alpaca,
    /// The response follows the prompt as it is.
    Plain,
}

choices!(PromptStyle {
    PromptStyle::Auto = "auto",
    PromptStyle::Chat = "chat",
    PromptStyle::Alpaca = "alpaca",
    PromptStyle::Plain = "plain",
});

/// How LitGPT makes Alpaca records of a dataset that has another form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub enum LitgptRecords {
    /// The first question and answer of each conversation.
    Deita,
    /// Each question with its answer.
    DeitaMultiturn,
    /// The input is the instruction.
    LongForm,
}

choices!(LitgptRecords {
    LitgptRecords::Deita = "deita",
    LitgptRecords::DeitaMultiturn = "deita-multiturn",
    LitgptRecords::LongForm = "longform",
});

choices!(BaseFormat {
    BaseFormat::Plain = "none",
    BaseFormat::Nf4 = "nf4" | "bnb.nf4",
    BaseFormat::Nf4Double = "nf4-dq" | "bnb.nf4-dq",
});

choices!(Float8Recipe {
    Float8Recipe::Tensorwise = "tensorwise",
    Float8Recipe::Rowwise = "rowwise",
    Float8Recipe::RowwiseWithGwHp = "rowwise_with_gw_hp",
});

impl Config {
    /// A file among the frozen weights. It marks a job that began with another job's adapters.
    pub const CONTINUED_FILE: &str = "continued";

    /// The model's experts, attention variants, LoRA and float8 settings.
    pub fn extensions(&self) -> Result<Extensions> {
        let mut extensions =
            if self.is_foreign() { Extensions::default() } else { self.architecture()? };
        extensions.lora = self.uses_lora().then(|| self.lora_settings()).transpose()?;
        extensions.float8 = self.uses_float8().then(|| self.float8_settings());
        Ok(extensions)
    }

    /// The parameters of a built-in model, without adapters.
    pub fn outline(&self) -> Result<Outline> {
        let shape = self.shape()?;
        Ok(self.architecture()?.apply(&shape, shape.outline()?)?)
    }

    /// The parameters that are trained and saved: the adapters, or else the whole model.
    pub fn trained_outline(&self) -> Result<Outline> {
        let whole = self.outline()?;
        if !self.uses_lora() {
            return Ok(whole);
        }
        self.lora_settings()?.adapters(&whole).map_err(anyhow::Error::msg)
    }

    /// Whether the job trains adapters.
    #[must_use]
    pub fn uses_lora(&self) -> bool {
        self.lora.r > 0
    }

    /// Where a LoRA job with this checkpoint folder has its frozen weights, unless they are random.
    #[must_use]
    pub fn base_weights(&self, checkpoint_folder: &Path) -> Option<PathBuf> {
        (self.uses_lora() && self.loads_weights()).then(|| checkpoint_folder.join(BASE_FOLDER))
    }

    /// Whether a pretrained model's adapters are initialized from the seed instead of loaded.
    #[must_use]
    pub fn starts_with_new_adapters(&self, checkpoint_folder: &Path) -> bool {
        let continues =
            |base: PathBuf| dcp::Dir::at(&base).and_then(|dir| dir.exists(Self::CONTINUED_FILE));
        self.base_weights(checkpoint_folder).is_some_and(|base| {
            self.checkpoint.initial_load_in_hf || matches!(continues(base), Ok(false))
        })
    }

    fn uses_float8(&self) -> bool {
        self.model.converters.0.iter().any(|name| FLOAT8.contains(&name.as_str()))
    }

    pub(super) fn lora_settings(&self) -> Result<Lora> {
        let (keys, mut lora) = (&self.lora, Lora::default());
        (lora.r, lora.alpha, lora.dropout) = (keys.r as usize, keys.alpha, keys.dropout);
        lora.base = self.quantize.base;
        if let Some(text) = &keys.trainable_token_indices {
            if self.is_foreign() {
                bail!("lora.trainable_token_indices needs a built-in model: remove it");
            }
            layouts::model::extensions::set_lora_tokens(&mut lora, text, self.shape()?.vocab_size)
                .map_err(anyhow::Error::msg)?;
        }
        if !self.is_foreign() {
            lora.target_modules.extend(self.lora_targets()?.modules);
        }
        Ok(lora)
    }

    fn float8_settings(&self) -> Float8 {
        let (keys, mut float8) = (&self.quantize, Float8::default());
        float8.recipe = keys.recipe_name.unwrap_or_default();
        float8.filter_fqns.clone_from(&keys.filter_fqns.0);
        (float8.all_gather, float8.emulate) = (keys.enable_fsdp_float8_all_gather, keys.emulate);
        float8
    }

    pub(super) fn check_extensions(&self) -> Result<()> {
        if let Some(name) =
            self.model.converters.0.iter().find(|name| !FLOAT8.contains(&name.as_str()))
        {
            bail!("model.converters has {name:?}: only {:?} is supported", FLOAT8[0]);
        }
        match (self.uses_lora(), self.uses_float8()) {
            (true, true) => bail!(
                "model.converters: float8 needs trained weights, and lora.r freezes \
                     them: use quantize.base instead"
            ),
            (true, false) => self.check_lora(),
            _ if self.quantize.base != BaseFormat::Plain => bail!(
                "quantize.base = {} needs LoRA, because quantized weights cannot be trained: set lora.r",
                self.quantize.base.to_value()
            ),
            (false, true) => self.check_float8(),
            (false, false) => Ok(()),
        }
    }

    fn check_lora(&self) -> Result<()> {
        if self.is_foreign() {
            bail!("lora.r: LoRA is for built-in models, and {} is not one", self.model.name.0);
        }
        // An invalid model is reported elsewhere.
        let Ok(whole) = self.outline() else { return Ok(()) };
        self.lora_settings()?.adapters(&whole).map_err(anyhow::Error::msg)?;
        if self.checkpoint.last_save_in_hf {
            self.check_lora_export(self.lora.merge).context("checkpoint.last_save_in_hf")?;
        }
        Ok(())
    }

    /// Whether the adapters can be exported, `merged` or for PEFT.
    pub fn check_lora_export(&self, merged: bool) -> Result<()> {
        ensure!(
            self.loads_weights(),
            "the frozen weights are random, so there is no model for the adapters: \
             set model.pretrained"
        );
        if !merged && self.model.name.0 == "gpt2" {
            bail!(
                "transformers fuses the projections of GPT-2, so PEFT cannot load these \
                 adapters: merge them, with lora.merge or `elastic ckpt to-hf`"
            );
        }
        Ok(())
    }

    fn check_float8(&self) -> Result<()> {
        let (float8, training) = (self.float8_settings(), &self.training);
        let tokens = u64::from(training.seq_len / self.parallelism.context_parallel_degree)
            * u64::from(training.local_batch_size);
        if float8.all_gather && float8.recipe != Float8Recipe::Tensorwise {
            bail!(
                "quantize.linear.float8.enable_fsdp_float8_all_gather needs tensorwise scaling, but \
                 recipe_name is {}",
                float8.recipe.to_value()
            );
        }
        if !float8.emulate && !tokens.is_multiple_of(16) {
            bail!(
                "float8 matmuls need a multiple of 16 tokens, but a micro-batch has {tokens} on \
                 each rank: change training.seq_len"
            );
        }
        // Skip the first unit, which is the embedding.
        let converts =
            |whole: Outline| whole.units().skip(1).flatten().any(|param| float8.converts(&param));
        if self.outline().is_ok_and(|whole| !converts(whole)) {
            bail!(
                "model.converters: no linear layer would use float8: each one matches \
                 quantize.linear.float8.filter_fqns, or has a size that 16 does not divide"
            );
        }
        Ok(())
    }
}

impl Resolved {
    /// Refuses or resets the keys of disabled features, checks `[sft]`, and fills in its defaults.
    pub(super) fn complete_extensions(&mut self) -> Result<()> {
        let default = Config::default();
        let changed = |prefix: &str| -> Vec<&'static Key> {
            let keys = KEYS.iter().filter(|key| key.full_name().starts_with(prefix));
            keys.filter(|key| (key.get)(&self.config) != (key.get)(&default)).collect()
        };
        let are_on = [self.config.uses_lora(), self.config.sft.enable];
        for ((section, switch), _) in SWITCHES.into_iter().zip(are_on).filter(|(_, on)| !on) {
            let prefix = format!("{section}.");
            if let Some(key) = changed(&prefix).first() {
                let name = key.full_name();
                bail!(
                    "{name} has no effect without {switch}: set that too, or remove every {prefix}* key"
                );
            }
            // A wrapper may pass `--lora.merge=false` or `--sft.packing` to every job.
            let asks = |key: &&String| {
                matches!(self.origins.get(*key), Some(Origin::File(..)))
                    || section == "lora" && *key != "lora.merge"
            };
            let is_written = self.empty_sections.iter().any(|name| name == section)
                || self.given.keys().filter(asks).any(|key| key.starts_with(&prefix));
            if is_written && !self.given.contains_key(switch) && self.start().own_job().is_none() {
                bail!(
                    "[{section}] has no effect without {switch}: set that, or remove the section"
                );
            }
        }
        // Invalid targets are reported with the other conflicts.
        if self.config.uses_lora()
            && let Ok(targets) = self.config.lora_targets()
        {
            if let Some(name) = &targets.idle
                && self.start().earlier_job().is_none()
            {
                bail!(
                    "lora.target_modules has {name:?}, but routed experts, routers and embeddings \
                     get no adapters: remove it"
                );
            }
            self.notes.extend(targets.notes());
        }
        // torchtitan's files have these keys whether or not they use float8. They must not
        // become part of the job's identity.
        let unused = changed("quantize.linear.float8.");
        if !self.config.uses_float8() {
            for key in unused {
                (key.set)(&mut self.config, &(key.get)(&default));
                self.notes
                    .push(format!("{} has no effect: model.converters is empty", key.full_name()));
            }
        }
        let sft = &self.config.sft;
        if sft.chat_template.is_some()
            && matches!(sft.prompt_style, PromptStyle::Alpaca | PromptStyle::Plain)
        {
            let style = sft.prompt_style.to_value();
            bail!("sft.chat_template has no effect with sft.prompt_style = {style}: remove one");
        }
        if let Some(examples) = sft.examples_per_step {
            let setting = format!("sft.examples_per_step = {examples}");
            let micro = self.config.micro_batch_size();
            let batch = self.config.training.global_batch_size;
            ensure!(
                sft.packing,
                "{setting}: without sft.packing, training.global_batch_size counts examples: set \
                 that instead"
            );
            ensure!(
                examples.is_multiple_of(micro),
                "{setting}: it must be a multiple of the micro-batch size, {micro}"
            );
            ensure!(
                batch <= i64::from(examples),
                "{setting}: that is fewer than the {batch} sequences of \
                 training.global_batch_size: leave that unset"
            );
        }
        // `origins` lacks the keys that nobody has set.
        if sft.enable
            && !self.origins.contains_key("training.seq_len")
            && let Some(positions) = self.config.shape().ok().and_then(|shape| shape.max_seq_len)
        {
            self.config.training.seq_len = default.training.seq_len.min(positions as u32);
        }
        // The default number of steps must not cut the epochs short.
        if self.config.training.epochs.is_some() && !self.origins.contains_key("training.steps") {
            self.config.training.steps =
                self.config.lr_scheduler.total_steps.unwrap_or(u32::MAX.into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(keys: &str) -> Result<Config, crate::ConfigError> {
        let flags: Vec<_> = keys.split_whitespace().map(|key| format!("--{key}")).collect();
        Config::load(None, &flags)
    }

    #[test]
    fn impossible_combinations_are_refused_with_the_reason() {
        for (keys, reason) in [
            ("quantize.base=nf4", "needs LoRA"),
            ("lora.alpha=4", "no effect without lora.r"),
            ("lora.alpha=16", "[lora] has no effect without lora.r"),
            ("sft.no_packing", "no effect without sft.enable"),
            ("lora.r=4 lora.target_modules=qkv", "linear layers are lm_head, mlp.down_proj"),
            ("lora.r=4 checkpoint.last_save_in_hf", "frozen weights are random"),
            ("lora.r=4 model.converters=float8", "float8 needs trained weights"),
            ("model.converters=quantize.linear.mx", "only \"quantize.linear.float8\""),
            ("model.converters=float8 training.seq_len=3", "a micro-batch has 24"),
            ("model.converters=float8 F.filter_fqns=layers,output", "no linear layer"),
            (
                "model.converters=float8 F.recipe_name=rowwise F.enable_fsdp_float8_all_gather",
                "needs tensorwise",
            ),
            ("training.epochs=2", "needs training.global_batch_size"),
        ] {
            let error =
                load(&keys.replace("F.", "quantize.linear.float8.")).unwrap_err().to_string();
            assert!(error.contains(reason), "{keys}: {error}");
        }
    }

    #[test]
    fn unused_float8_keys_do_not_change_a_jobs_identity() {
        let digest = |keys: &str| load(keys).unwrap().digest();
        let (filter, on) = ("quantize.linear.float8.filter_fqns=output", "model.converters=float8");
        assert_eq!(digest(filter), digest(""));
        assert_ne!(digest(&format!("{on} {filter}")), digest(on));
    }
}
