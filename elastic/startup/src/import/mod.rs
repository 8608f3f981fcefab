//! Converts the YAML configuration of Accelerate or LitGPT, or a torchtitan recipe, to TOML. A
//! converter moves keys from `Import::theirs` to `ours`. All that remain are reported as skipped.

mod accelerate;
mod datasets;
mod finetune;
mod flags;
mod litgpt;
mod litgpt_models;
mod pretrain;
mod recipe;
mod spelling;
mod yaml;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    path::Path,
};

use anyhow::{Context, Result, anyhow, bail};
use common::error::describe;
use settings::{
    Config, Key, Origin,
    read::expected,
    schema::KEYS,
    value::{Field, Value, plain},
};

pub use self::{
    datasets::path as data_path,
    finetune::{finetune_keys, follow_stored_job},
    litgpt::flags_by_key,
    litgpt_models::litgpt_names,
    pretrain::pretrain_keys,
    recipe::RECIPE_ADVICE,
    spelling::flag_advice,
};
use crate::stages::input::{axolotl_advice, text};

/// The TOML text, and one line for each setting that was not carried over.
pub fn import(file: &Path) -> Result<(String, Vec<String>)> {
    let name = file.to_string_lossy();
    let recipe = name.rsplit_once(':').filter(|it| !file.exists() && !it.1.contains(['.', '/']));
    if let Some((module, function)) = recipe {
        return recipe::convert(module, function).with_context(|| name.to_string());
    }
    if name.starts_with("torchtitan_recipes.") || file.extension().is_some_and(|end| end == "py") {
        bail!("{name} names no function: {RECIPE_ADVICE}");
    }
    if file.extension().is_some_and(|end| end == "toml") {
        bail!(
            "{name} is no YAML file. If it is a file of torchtitan, {}",
            torchtitan_advice(&name)
        );
    }
    convert(&text(file)?).with_context(|| name.to_string())
}

/// Says how a file of torchtitan 0.2.2 becomes a job file.
#[must_use]
pub fn torchtitan_advice(file: &str) -> String {
    let file = common::print::quoted(file);
    format!("convert it with `elastic run --job.config_file {file} --print-job > job.toml`")
}

fn convert(text: &str) -> Result<(String, Vec<String>)> {
    let mut import = Import::default();
    import.read(text)?;
    let has = |prefixes: &[&str]| {
        import.theirs.keys().any(|key| prefixes.iter().any(|prefix| key.starts_with(prefix)))
    };
    let tool = if has(&["distributed_type", "compute_environment"]) {
        accelerate::convert(&mut import)?;
        "Accelerate"
    } else if has(&["train.", "model_config.", "checkpoint_dir", "out_dir"]) {
        if import.peek("checkpoint_dir").is_some() {
            finetune::use_litgpt_defaults(&mut import)?;
        }
        litgpt::convert(&mut import)?;
        "LitGPT"
    } else if let Some(advice) = axolotl_advice(text) {
        bail!(advice);
    } else {
        bail!(
            "this is not a YAML configuration of Accelerate (with distributed_type) or \
             LitGPT (with a train section); a torchtitan 0.2.2 file needs no import, pass it \
             as --job.config_file"
        );
    };
    import.skip_rest();
    Ok((import.toml(tool), import.skipped))
}

/// Whether one of LitGPT's settings leaves what is learned as it is.
fn is_incidental(key: &str) -> bool {
    const NAMES: &str = "access_token download_dir foreach fused num_workers seed";
    let name = key.rsplit('.').next().unwrap_or_default();
    ["eval.", "log."].iter().any(|group| key.starts_with(group))
        || NAMES.split(' ').any(|known| known == name)
        // Only pretraining reads it, and LitGPT's files for fine-tunes have it too.
        || key == "train.min_lr"
}

#[derive(Clone, Default)]
struct Import {
    /// The other tool's keys that are not converted yet, without the null ones.
    theirs: BTreeMap<String, Value>,
    nulls: BTreeSet<String>,
    ours: BTreeMap<String, Value>,
    skipped: Vec<String>,
    /// Those of `skipped` without which the job may not be the one that the user means.
    doubts: Vec<String>,
}

impl Import {
    fn read(&mut self, text: &str) -> Result<()> {
        for (key, value) in yaml::read(text)? {
            match value {
                Value::Unset => drop(self.nulls.insert(key)),
                value => drop(self.theirs.insert(key, value)),
            }
        }
        Ok(())
    }

    fn skip_rest(&mut self) {
        for key in self.theirs.clone().keys() {
            match is_incidental(key) {
                true => self.skip(key, "no equivalent"),
                false => self.doubt(key, "no equivalent"),
            }
        }
    }

    /// Skips a key that affects the result.
    fn doubt(&mut self, key: &str, why: &str) {
        let before = self.skipped.len();
        self.skip(key, why);
        self.doubts.extend_from_slice(&self.skipped[before..]);
    }

    fn default_to(&mut self, key: &str, value: &str) {
        self.theirs.entry(key.into()).or_insert_with(|| Value::guess(value));
    }

    fn take<T: Field>(&mut self, key: &str) -> Result<Option<T>> {
        let typed = |value| {
            T::from_value(&value).with_context(|| format!("{key} = {value}: must be {}", T::KIND))
        };
        self.theirs.remove(key).map(typed).transpose()
    }

    /// The value of one of their keys, as text without quotes.
    fn peek(&self, key: &str) -> Option<String> {
        self.theirs.get(key).map(plain)
    }

    /// Removes one of their keys if it has this value, and returns whether it did.
    fn take_if(&mut self, key: &str, value: &str) -> bool {
        let matches = self.peek(key).is_some_and(|found| found.eq_ignore_ascii_case(value));
        matches && self.theirs.remove(key).is_some()
    }

    /// Carries over keys that have the same meaning here.
    fn rename(&mut self, prefix: &str, pairs: &[(&str, &'static str)]) -> Result<()> {
        for (theirs, ours) in pairs {
            let theirs = format!("{prefix}{theirs}");
            if let Some(value) = self.theirs.remove(&theirs) {
                // The console may print our key as their flag, which would give "X becomes X".
                let is_flag = common::console::flags().iter().any(|(key, _)| key == ours);
                match self.set(ours, plain(&value)) {
                    Err(error) if !is_flag => bail!("{theirs} becomes {}", describe(error)),
                    result => result?,
                }
            }
        }
        Ok(())
    }

    /// Sets one of our keys, checked like a flag.
    fn set(&mut self, name: &str, text: impl ToString) -> Result<()> {
        let key = Key::find(name).with_context(|| format!("there is no setting {name}"))?;
        let may_unset = false;
        let value = Value::from_argument(&text.to_string(), key.kind, may_unset);
        let mut config = Config::default();
        config
            .set(key, &value, &Origin::Default)
            .map_err(|_| anyhow!("{name} = {value}, which must be {}", expected(key)))?;
        self.ours.insert(name.into(), (key.get)(&config));
        Ok(())
    }

    fn get<T: Field>(&self, ours: &str) -> Option<T> {
        T::from_value(self.ours.get(ours)?)
    }

    fn skip(&mut self, key: &str, why: &str) {
        if let Some(value) = self.theirs.remove(key) {
            self.skipped.push(format!("{key} = {value}: {why}").replace(char::is_control, " "));
        }
    }

    fn toml(&self, tool: &str) -> String {
        let mut text = format!("# Imported from {tool}.\n");
        for line in &self.skipped {
            let _ = writeln!(text, "# Not carried over: {line}");
        }
        let mut section = "";
        for key in KEYS {
            let Some(value) = self.ours.get(key.full_name().as_str()) else { continue };
            if std::mem::replace(&mut section, key.section) != key.section {
                let _ = writeln!(text, "\n[{section}]");
            }
            let _ = writeln!(text, "{} = {value}", key.name);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Imports, loads the result, and compares it with the configuration of `flags`.
    #[track_caller]
    fn check(yaml: &str, flags: &str, skipped: &[&str]) {
        let (toml, lines) = convert(yaml).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, &toml).unwrap();
        let flags: Vec<_> = flags.split_whitespace().map(|flag| format!("--{flag}")).collect();
        let found = crate::load(Some(file.path()), &[]).unwrap();
        assert_eq!(found.difference(&crate::load(None, &flags).unwrap()), [], "{toml}");
        assert_eq!(
            lines.iter().map(|line| line.split([' ', ':']).next().unwrap()).collect::<Vec<_>>(),
            skipped
        );
    }

    #[test]
    fn accelerate_with_megatron() {
        check(
            "distributed_type: MEGATRON_LM\nmixed_precision: bf16\nnum_machines: 2\n\
             num_processes: 16\nuse_cpu: false\ntpu_env: []\nmegatron_lm_config: {\
             megatron_lm_gradient_clipping: 0.5, megatron_lm_num_micro_batches: 4, \
             megatron_lm_pp_degree: 2, megatron_lm_tp_degree: 4, \
             megatron_lm_recompute_activations: true, megatron_lm_sequence_parallelism: true, \
             megatron_lm_use_distributed_optimizer: true}",
            "training.mixed_precision_param=bf16 elastic.min_nodes=2 elastic.nproc_per_node=8 \
             training.max_norm=0.5 parallelism.pipeline_parallel_degree=2 parallelism.sharding=zero1 \
             parallelism.tensor_parallel_degree=4 activation_checkpoint.mode=selective \
             activation_checkpoint.selective_ac_option=op",
            &["model,", "megatron_lm_config.megatron_lm_num_micro_batches"],
        );
    }

    #[test]
    fn accelerate_with_fsdp() {
        for (theirs, ours) in [
            ("fsdp_version: 2", "zero3"),
            ("fsdp_sharding_strategy: 2", "zero2"),
            ("fsdp_sharding_strategy: HYBRID_SHARD", "hybrid"),
            ("fsdp_reshard_after_forward: NO_SHARD", "none"),
            ("fsdp_reshard_after_forward: false", "zero2"),
        ] {
            check(
                &format!(
                    "distributed_type: FSDP\nmixed_precision: 'no'\nfsdp_config: {{{theirs}, \
                     fsdp_offload_params: yes, fsdp_activation_checkpointing: true, new: 1}}"
                ),
                &format!(
                    "parallelism.sharding={ours} training.enable_cpu_offload activation_checkpoint.mode=full"
                ),
                &["model,", "fsdp_config.new"],
            );
        }
    }

    #[test]
    fn litgpt_with_its_defaults() {
        check(
            "model_name: tiny-llama-1.1b\nmodel_config:\ndevices: 8\ndata: TinyLlama\n\
             train: {max_tokens: 1_048_576_000, min_lr: 1e-4, epochs: }\n\
             optimizer: {class_path: torch.optim.AdamW, init_args: {lr: 4e-4, betas: [0.8, 0.9]}}",
            "model.name=llama2 model.flavor=TinyLlama-1.1B job.dump_folder=out/pretrain \
             optimizer.lr=4e-4 optimizer.beta1=0.8 optimizer.beta2=0.9 optimizer.weight_decay=0.01 \
             lr_scheduler.warmup_steps=2000 lr_scheduler.decay_type=cosine \
             lr_scheduler.min_lr_factor=0.25 training.steps=1000 training.global_batch_size=512 \
             training.local_batch_size=4 training.mixed_precision_param=bf16 \
             parallelism.sharding=hybrid checkpoint.interval=1000 validation.enable \
             validation.freq=1000 validation.steps=100 metrics.log_freq=1 \
             metrics.enable_tensorboard elastic.nproc_per_node=8 model.context_length=2048",
            &["data"],
        );
    }

    #[test]
    fn litgpt_with_qlora() {
        let yaml = "checkpoint_dir: checkpoints/some/model\nquantize: bnb.nf4-dq\nlora_r: 32\n\
                    lora_value: false\nlora_head: true\ntrain: {epochs: 2}\n\
                    data: {class_path: litgpt.data.JSON, init_args: {json_path: a.json}}";
        let (toml, skipped) = convert(yaml).unwrap();
        assert_eq!(skipped.len(), 3, "the loss, the split and the logger: {skipped:?}");
        for part in [
            "[sft]\nenable = true\nprompt_style = \"alpaca\"\nmask_prompt = false\npacking = false",
            "dump_folder = \"out/finetune/lora\"",
            "freq = 100\n",
            "merge = true",
            "[lora]\nr = 32\ndropout = 0.05\ntarget_modules = [\"q_proj\", \"lm_head\"]",
            "base = \"nf4-dq\"",
            "dataset_path = \"a.json\"",
            "epochs = 2.0",
        ] {
            assert!(toml.contains(part), "{part}\n{toml}");
        }
    }

    #[test]
    fn what_a_litgpt_file_leaves_out_has_litgpts_meaning() {
        for (yaml, part) in [
            ("checkpoint_dir: m\nlora_alpha: 4", "[lora]\nr = 8\nalpha = 4.0"),
            ("checkpoint_dir: m", "litgpt finetune_full"),
            ("checkpoint_dir: m", "val_split_fraction = 0.03865"),
            ("checkpoint_dir: m\ndata: LIMA", "val_split_fraction = 0.1\n"),
            ("checkpoint_dir: m\ndata: {class_path: litgpt.data.FLAN}", "the prompt style of FLAN"),
            ("checkpoint_dir: m\ndata: {init_args: {mask_prompt: true}}", "mask_prompt = true"),
            ("checkpoint_dir: m\ntrain: {max_steps: 9}", "epochs = 5.0"),
            ("out_dir: o\ntrain: {lr_warmup_steps: null}", "warmup_steps = 0\n"),
            ("out_dir: o\ntrain: {lr_warmup_fraction: 1e-6}", "fraction of one epoch"),
            ("out_dir: o\ntrain: {lr_warmup_fraction: 0, lr_warmup_steps: 9}", "replaces it"),
            ("out_dir: o\ntrain: {save_interval: null}", "save_interval = null: the default"),
            ("checkpoint_dir: m\ntrain: {lr_warmup_steps: null}", "steps = null: the default"),
            (
                "out_dir: o\ndata: {class_path: litgpt.data.TextFiles}",
                "5% of each text file is held out",
            ),
        ] {
            let toml = convert(yaml).unwrap().0;
            assert!(toml.contains(part), "{part}\n{toml}");
        }
    }

    /// Stored jobs resume with the same command, so its keys cannot change.
    #[test]
    fn finetune_keeps_its_defaults_with_a_litgpt_file_and_lists_litgpts() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let yaml = "checkpoint_dir: m\ndata: {init_args: {json_path: a.json}}\nprecision: 32-true";
        std::fs::write(&file, yaml).unwrap();
        let flags = [("config".into(), file.path().display().to_string())];
        let (keys, notes) = finetune_keys(&flags, &["--lora.merge=false".into()]).unwrap();
        let sft = Vec::from_iter(keys.iter().filter(|key| key.starts_with("--sft.")));
        assert_eq!(
            sft,
            ["--sft.enable=true", "--sft.packing=false", "--sft.val_split_fraction=0.05"]
        );
        assert_eq!(
            notes[0],
            "elastic finetune has other defaults than LitGPT; for LitGPT's, give a new job \
             --lr_scheduler.warmup_steps=100 --optimizer.lr=0.001 --sft.mask_prompt=false \
             --sft.prompt_style=alpaca --validation.freq=100"
        );
    }

    #[test]
    fn a_new_fine_tune_chooses_its_layout_unless_a_key_sets_any_of_it() {
        let folder = tempfile::tempdir().unwrap();
        let layout = |given: &[String]| {
            let out = folder.path().display().to_string();
            let flags =
                [("checkpoint_dir", "m"), ("data", "Alpaca"), ("devices", "2"), ("out_dir", &out)];
            let flags = flags.map(|(flag, value)| (flag.into(), value.into()));
            let (mut keys, _) = finetune_keys(&flags, given).unwrap();
            let mut keys = follow_stored_job(&mut keys, given, false);
            keys.retain(|key| key.contains(".sharding") || key.contains(".mode="));
            keys.join(" ")
        };
        assert_eq!(layout(&[]), "--parallelism.sharding=auto --activation_checkpoint.mode=auto");
        assert_eq!(
            layout(&["--parallelism.fsdp-max-micro-batches".into(), "1".into()]),
            "--activation_checkpoint.mode=full --parallelism.sharding=zero3"
        );
    }

    #[test]
    fn the_names_of_litgpts_datasets_ask_for_its_records() {
        let multiturn = "data.include_multiturn_conversations";
        for (flags, given, expected) in [
            (&[("data", "Deita")][..], "", Some("deita")),
            (&[("data", "Deita"), (multiturn, "true")], "", Some("deita-multiturn")),
            (&[("data", "LongForm")], "", Some("longform")),
            (&[("data", "Deita")], "--training.dataset_path=chats.jsonl", None),
            (&[("data", "LongForm")], "--sft.columns=instruction=input", None),
            (&[("data", "akoksal/LongForm")], "", None),
            (&[("data", "Alpaca2k")], "", None),
        ] {
            let flags = flags.iter().chain(&[("checkpoint_dir", "m")]);
            let flags =
                Vec::from_iter(flags.map(|(flag, value)| ((*flag).into(), (*value).into())));
            let given = Vec::from_iter(given.split_whitespace().map(String::from));
            let (keys, _) = finetune_keys(&flags, &given).unwrap();
            let found = keys.iter().find_map(|key| key.strip_prefix("--sft.litgpt_records="));
            assert_eq!(found, expected, "{flags:?}");
        }
    }

    #[test]
    fn bad_input_is_refused_with_its_cause() {
        for (yaml, cause) in [
            ("a: [", "invalid YAML"),
            ("a:\u{a0}1\nb: 2", "line 1 has a no-break space"),
            ("a: 1", "not a YAML configuration of Accelerate"),
            ("distributed_type: FSDP\nnum_machines: 2\nnum_processes: 3", "not a multiple"),
            ("train: {micro_batch_size: 0}", "train.micro_batch_size becomes"),
        ] {
            let error = describe(convert(yaml).unwrap_err());
            assert!(error.contains(cause), "{error}");
        }
        // The result must not train the default model in place of an unknown one.
        assert!(
            convert("model_name: pythia-14m\nout_dir: o")
                .unwrap()
                .0
                .contains("\nname = \"pythia-14m\"")
        );
    }
}
