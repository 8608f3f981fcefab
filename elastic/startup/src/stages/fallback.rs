//! Fine-tunes of models that the engine lacks. The Python package's `Trainer` script trains them.
//!
//! Each key that is set becomes an argument of that script, applies to any script, or is refused.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use common::error::describe;
use hub::{CONFIG_FILE, is_commit, weights};
use layouts::{Sharding, model::hugging_face};
use settings::{
    Config, ConfigError, Key, Origin, Problem, SCRIPT,
    schema::KEYS,
    value::{Allowed, Value, plain},
};

use super::{
    Context, features,
    script::{self, SHARDING_KEYS, applies_to_scripts},
    unused,
};
use crate::{Fallback, Resolved, Start};

const SHARDING: &str = "parallelism.sharding";
const EXAMPLES: &str = "sft.examples_per_step";
/// The batch that `elastic finetune` sets if the user does not.
const DEFAULT_BATCH: i64 = 16;

/// Keys, and the arguments that take their values.
const ARGUMENTS: [(&str, &str); 25] = [
    ("training.dataset_path", "data"),
    ("training.dataset_cache_folder", "cache_folder"),
    ("training.dataset_reader", "reader"),
    ("training.seq_len", "max_seq_length"),
    ("training.epochs", "epochs"),
    ("training.local_batch_size", "micro_batch_size"),
    ("training.mixed_precision_param", "precision"),
    ("training.seed", "seed"),
    ("model.pretrained", "model"),
    ("model.revision", "revision"),
    ("sft.chat_template", "chat_template"),
    ("sft.columns", "columns"),
    ("sft.val_split_fraction", "val_split_fraction"),
    ("lora.r", "lora_r"),
    ("lora.alpha", "lora_alpha"),
    ("lora.dropout", "lora_dropout"),
    ("lora.trainable_token_indices", "lora_trainable_token_indices"),
    ("quantize.base", "quantize"),
    ("optimizer.lr", "learning_rate"),
    ("optimizer.beta1", "adam_beta1"),
    ("optimizer.beta2", "adam_beta2"),
    ("optimizer.eps", "adam_epsilon"),
    ("optimizer.weight_decay", "weight_decay"),
    ("lr_scheduler.warmup_steps", "warmup_steps"),
    ("lr_scheduler.decay_type", "lr_scheduler_type"),
];

/// Those of [`ARGUMENTS`] that the script fits to the job, unless they are set.
const FITTED: [&str; 3] = ["training.seq_len", "optimizer.lr", "lr_scheduler.warmup_steps"];
/// The value of `--eval_steps` with which the script fits them to the job.
const FITTED_FREQ: i64 = -1;

/// Like [`ARGUMENTS`], but passed only if the user set the key: the script has its own default.
const ARGUMENTS_IF_SET: [(&str, &str); 13] = [
    ("dpo.enable", "dpo"),
    ("dpo.beta", "beta"),
    ("dpo.loss_type", "loss_type"),
    ("dpo.label_smoothing", "label_smoothing"),
    ("sft.images", "images"),
    ("lr_scheduler.warmup_ratio", "warmup_ratio"),
    ("validation.on_start", "eval_on_start"),
    ("validation.patience", "patience"),
    ("training.steps", "max_steps"),
    ("validation.steps", "eval_batches"),
    ("lora.target_modules", "lora_targets"),
    ("activation_checkpoint.mode", "activation_checkpointing"),
    ("sft.tiled_loss", "tiled_loss"),
];

/// The folder, beside the checkpoints, in which the script saves its result.
pub const RESULT_FOLDER: &str = "final";

/// Keys of which the script implements only some values.
const CHOICES: [(&str, &[&str]); 10] = [
    ("activation_checkpoint.mode", &["none", "full", "auto"]),
    ("checkpoint.last_save_in_hf", &["true"]),
    ("lora.merge", &["false"]),
    ("lr_scheduler.decay_type", &["linear", "cosine"]),
    ("optimizer.name", &["AdamW"]),
    ("sft.enable", &["true"]),
    ("sft.mask_prompt", &["true"]),
    ("sft.packing", &["false"]),
    ("sft.prompt_style", &["auto"]),
    ("training.mixed_precision_param", &["float32", "bfloat16"]),
];

/// The folder in which that script saves its result. For a bucket, it is then uploaded.
fn result_folder(config: &Config) -> PathBuf {
    let checkpoints = config.checkpoint_folder();
    // Separate folders, so that a killed job's adapter files are not uploaded with a model.
    let staging = if config.uses_lora() { ".adapter-upload" } else { ".model-upload" };
    match dcp::storage::is_url(&checkpoints) {
        true => Path::new(&config.job.dump_folder).join(staging),
        false => checkpoints.join(RESULT_FOLDER),
    }
}

/// Runs the package's script, if the job has fallen back to it.
pub(super) fn ask(
    resolved: &mut Resolved,
    context: Context,
    on_failure: impl FnOnce(&Config),
) -> Result<(), ConfigError> {
    let Some(Fallback { cause, .. }) = resolved.fallback.clone() else { return Ok(()) };
    let flag = script::flag(context, /* skips_weights */ context.is_dry_run);
    if let Err(error) = script::ask_with(resolved, flag, on_failure) {
        let why = format!(
            "this model needs transformers, because the built-in engine cannot train it \
             ({cause})\n{}",
            describe(error)
        );
        return Err(Problem::Conflict(why).into());
    }
    resolved.mark_trainer_keys();
    Ok(())
}

impl Resolved {
    /// Hands the fine-tune to the script. `model` is the `config.json` in `folder`.
    pub(crate) fn use_trainer_script(
        &mut self,
        folder: &Path,
        model: &serde_json::Value,
        reason: String,
    ) -> Result<()> {
        let is_quantized = model["quantization_config"]["quant_method"] == "bitsandbytes"
            || self.text_of("quantize.base") != "none";
        let refused =
            Vec::from_iter(self.origins.keys().filter_map(|key| self.refusal(key, is_quantized)));
        ensure!(
            refused.is_empty(),
            "the built-in engine lacks {}, and the Trainer script that trains it does not \
             support:\n  {}",
            if self.config.needs_trl() { "DPO and images" } else { "this model" },
            refused.join("\n  ")
        );
        unused::note(self)?;
        // Only the checks of the LoRA and SFT keys are wanted, so a clone takes the defaults.
        features::complete(&mut self.clone())?;
        let file = self.print_set_keys();
        let needs_trl = self.config.needs_trl();
        self.pin_inputs(folder)?;
        let arguments = self.script_arguments();
        self.config.job.script_args = shlex::try_join(arguments.iter().map(String::as_str))?;
        self.config.job.script = Some(SCRIPT.into());
        self.notes.push(format!(
            "transformers' Trainer trains this model, with {} unpacked examples in a step, because \
             the built-in engine cannot: {reason}",
            self.examples_per_step()
        ));
        if is_quantized {
            self.notes.push("every rank holds the whole quantized model, unsharded".into());
            self.config.parallelism.sharding = Config::default().parallelism.sharding;
            self.origins.remove(SHARDING);
        }
        // The script derives these from its arguments.
        for key in ["training.steps", "training.global_batch_size", "validation.steps"] {
            self.origins.remove(key);
        }
        self.unset_engine_keys();
        // In an error of the script, the engine's list of models would bury the cause.
        let cause = match hugging_face::family(model) {
            Err(_) if !needs_trl => {
                let kind = &hugging_face::imported(model)["model_type"];
                format!("{}: model_type = {kind}", folder.join(CONFIG_FILE).display())
            }
            _ => reason,
        };
        self.fallback = Some(Fallback { cause, file });
        Ok(())
    }

    /// Resets the keys that have become arguments. The script reports the model's name and flavor.
    pub(crate) fn unset_engine_keys(&mut self) {
        let default = Config::default();
        for key in KEYS.iter().filter(|key| !applies_to_scripts(key)) {
            let name = key.full_name();
            if !["model.name", "model.flavor"].contains(&name.as_str()) {
                (key.set)(&mut self.config, &(key.get)(&default));
                self.origins.remove(&name);
            }
        }
    }

    /// Attributes these keys to the script, so that [`Self::script_keys`] passes them to the nodes.
    pub(crate) fn mark_trainer_keys(&mut self) {
        for key in ["job.script", "job.script_args", SHARDING] {
            self.origins.insert(key.into(), Origin::File(SCRIPT.into(), 1));
        }
    }

    /// The setting and what to do about it, if the script cannot honor it.
    fn refusal(&self, key: &str, is_quantized: bool) -> Option<String> {
        let config = &self.config;
        let value = self.text_of(key);
        let is_argument = ARGUMENTS.iter().chain(&ARGUMENTS_IF_SET).any(|(name, _)| *name == key);
        let batch = config.training.global_batch_size;
        let micro_batch = i64::from(config.micro_batch_size());
        let examples = self.examples_per_step();
        let counts_packed = config.sft.packing && ![-1, DEFAULT_BATCH].contains(&batch);
        let is_mixture = || datasets::mixture::parse(value.as_ref()).is_ok_and(|it| it.len() > 1);
        let advice = match (key, CHOICES.iter().find(|(name, _)| *name == key)) {
            ("training.global_batch_size" | "training.local_batch_size" | EXAMPLES, _)
                if examples % micro_batch != 0 =>
            {
                format!(
                    "the micro-batch size, {micro_batch}, must divide a step's {examples} examples"
                )
            }
            (EXAMPLES, _) => return None,
            // `elastic finetune` turns the export off with the checkpoints, which the engine needs.
            ("checkpoint.last_save_in_hf", _) if !config.checkpoint.enable => return None,
            ("training.global_batch_size", _) if counts_packed => {
                "it counts packed sequences, so set sft.examples_per_step instead".into()
            }
            ("quantize.base", _) if value != "none" && !config.uses_lora() => {
                "it needs LoRA, so set lora.r".into()
            }
            (SHARDING, _) if config.sharding() != Sharding::Zero3 => {
                "use auto, fsdp or hsdp".into()
            }
            (SHARDING, _) => return None,
            _ if SHARDING_KEYS.contains(&key) && is_quantized => {
                "a quantized model is not sharded, so leave it unset".into()
            }
            ("training.dataset_path", _) if is_mixture() => "give one dataset".into(),
            (_, Some((_, choices))) if choices.contains(&value.as_str()) => return None,
            (_, Some((_, choices))) => format!("use {}", choices.join(" or ")),
            _ if is_argument || Key::find(key).is_some_and(applies_to_scripts) => return None,
            _ => "leave it unset".into(),
        };
        Some(format!("{key} = {value}: {advice}"))
    }

    /// Fixes the model's commit and `dataset_reader`. A restart keeps them, and its [`FITTED`] keys.
    fn pin_inputs(&mut self, folder: &Path) -> Result<()> {
        // In a bucket, this `--fresh` may have created a job when the defaults were others. With
        // today's, it would count as a new command, and start over again.
        let applied = self.start_if_applied().map(|(start, _)| start).filter(has_older_defaults);
        let start = applied.unwrap_or_else(|| self.start());
        let stored = |name| start.own_job()?.trainer_argument(name);
        if let Some(precision) = stored("precision") {
            let key = "training.mixed_precision_param";
            self.derive(key, &Value::Text(precision), "model.pretrained")?;
        }
        let keys = &mut self.config.model;
        let commit = weights::revision(folder);
        let name = keys.pretrained.as_deref().unwrap_or_default();
        if !is_commit(&commit) || Path::new(name).exists() {
            let folder = std::path::absolute(folder).unwrap_or_else(|_| folder.into());
            keys.pretrained = Some(folder.display().to_string());
            keys.revision = None;
        } else if !keys.revision.as_deref().is_some_and(is_commit) {
            keys.revision = match stored("revision") {
                Some(pinned) if stored("model").as_deref() == Some(name) => Some(pinned),
                _ => Some(commit),
            };
        }
        let newest = match Key::find("training.dataset_reader").map(|key| key.allowed) {
            Some(Allowed::Integers(_, newest)) => Some(newest as u32),
            _ => None,
        };
        let training = &mut self.config.training;
        let reader = stored("reader").and_then(|reader| reader.parse().ok());
        training.dataset_reader = training.dataset_reader.or(reader).or(newest);
        if let Some(freq) = stored("eval_steps").and_then(|it| it.parse().ok()).filter(|it| *it > 0)
        {
            self.derive("validation.freq", &Value::Integer(freq), "model.pretrained")?;
        }
        for (key, name) in ARGUMENTS.into_iter().filter(|(key, _)| FITTED.contains(key)) {
            if let Some(value) = stored(name) {
                self.derive(key, &Value::guess(&value), "model.pretrained")?;
            }
        }
        Ok(())
    }

    fn script_arguments(&self) -> Vec<String> {
        let config = &self.config;
        let is_set = |key| {
            self.origins.contains_key(key)
                || key == "training.steps" && config.training.epochs.is_none()
        };
        let keys = ARGUMENTS.iter().filter(|(key, _)| !FITTED.contains(key) || is_set(*key));
        let keys = keys.chain(ARGUMENTS_IF_SET.iter().filter(|(key, _)| is_set(*key)));
        let keys = keys.filter(|(key, _)| self.get(key) != Value::Unset);
        let arguments = keys.map(|(key, name)| format!("--{name}={}", self.text_of(key)));
        let eval_steps = match config.validation.enable {
            true if is_set("validation.freq") => config.validation.freq.cast_signed(),
            true => FITTED_FREQ,
            false => 0,
        };
        let derived = [
            format!("--batch_size={}", self.examples_per_step()),
            format!("--eval_steps={eval_steps}"),
            format!("--out_dir={}", result_folder(config).display()),
        ];
        arguments.chain(derived).collect()
    }

    fn examples_per_step(&self) -> i64 {
        match (self.config.sft.examples_per_step, self.config.training.global_batch_size) {
            (Some(examples), _) => examples.into(),
            (None, -1) => DEFAULT_BATCH,
            (None, batch) => batch,
        }
    }

    /// A key's value as on a command line.
    fn text_of(&self, key: &str) -> String {
        match self.get(key) {
            Value::List(items) => Vec::from_iter(items.iter().map(plain)).join(","),
            value => plain(&value),
        }
    }
}

fn has_older_defaults(start: &Start) -> bool {
    let reader = start.own_job().and_then(|job| job.trainer_argument("reader"));
    reader.and_then(|reader| reader.parse::<u32>().ok()).is_some_and(|reader| reader < 8)
}
