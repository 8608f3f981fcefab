//! Converts `litgpt finetune`'s settings, from YAML or the flags of `elastic finetune`, to keys.

use std::path::Path;

use anyhow::{Context, Result, bail};
use settings::{Config, Keys, value::Value};

use super::{
    Import, datasets,
    flags::{Flags, argument},
    litgpt,
};
use crate::{Resolved, Start, fine_tuning_rate};

/// LitGPT's switches, their defaults, and the layers that they give adapters.
pub(super) const TARGETS: [(&str, bool, &str); 6] = [
    ("lora_query", true, "q_proj"),
    ("lora_key", false, "k_proj"),
    ("lora_value", true, "v_proj"),
    ("lora_projection", false, "o_proj"),
    ("lora_mlp", false, "gate_proj,up_proj,down_proj"),
    ("lora_head", false, "lm_head"),
];

/// The validation fractions of LitGPT's datasets, where they differ from the usual 0.05.
const HELD_OUT: [(&str, &str); 3] =
    [("Alpaca", "0.03865"), ("AlpacaGPT4", "0.03847"), ("LIMA", "0.1")];

/// Adds LitGPT's defaults where `elastic finetune` has others, and lists what no key can express.
pub(super) fn use_litgpt_defaults(import: &mut Import) -> Result<()> {
    let mut differences = vec![
        "the loss as a mean of micro-batch means: it is the mean over a step's tokens".to_owned(),
        "the random validation split: evenly spaced records are held out".to_owned(),
    ];
    if import.theirs.keys().any(|key| key.starts_with("lora_") || key == "quantize") {
        import.default_to("lora_r", "8");
    } else {
        differences.push(
            "the command: all weights are trained, as by `litgpt finetune_full`; for LoRA, set \
             lora.r = 8"
                .into(),
        );
    }
    if import.peek("lora_r").is_some_and(|rank| rank != "0") {
        import.default_to("out_dir", "out/finetune/lora");
        import.default_to("eval.interval", "100");
        import.set("lora.merge", true)?;
    }
    import.default_to("out_dir", "out/finetune/full");
    if import.peek("data.class_path").or(import.peek("data.init_args.json_path")).is_none() {
        import.default_to("data", "Alpaca");
    }
    let class = import.peek("data.class_path").or(import.peek("data")).unwrap_or_default();
    let class = class.rsplit('.').next().unwrap_or_default();
    if let Some((_, fraction)) = HELD_OUT.iter().find(|(name, _)| *name == class) {
        import.default_to("data.init_args.val_split_fraction", fraction);
    }
    if matches!(class, "FLAN" | "LongForm") && import.peek("data.init_args.prompt_style").is_none()
    {
        differences.push(format!("the prompt style of {class}: Alpaca's is used"));
    }
    import.default_to("data.init_args.prompt_style", "alpaca");
    import.default_to("data.init_args.mask_prompt", "false");
    import.default_to("train.epochs", "5");
    import.skipped.extend(differences);
    import.set("sft.packing", false)
}

/// Converts the settings that pretraining does not have.
pub(super) fn convert(import: &mut Import) -> Result<()> {
    if !import.take_if("lora_r", "0") && import.peek("lora_r").is_some() {
        import.default_to("lora_dropout", "0.05");
        import.rename(
            "lora_",
            &[("r", "lora.r"), ("alpha", "lora.alpha"), ("dropout", "lora.dropout")],
        )?;
        let mut targets = Vec::new();
        for (switch, default, modules) in TARGETS {
            targets.extend(import.take(switch)?.unwrap_or(default).then_some(modules));
        }
        import.set("lora.target_modules", targets.join(","))?;
    }
    if import.peek("train.max_steps").is_none() {
        import.default_to("train.epochs", "5");
    }
    import.rename("", &[("quantize", "quantize.base"), ("train.epochs", "training.epochs")])?;
    // These values are what we do anyway, so they are dropped without a note.
    import.take_if("data", "JSON");
    import.take_if("data.class_path", "litgpt.data.JSON");
    import.take_if("data.init_args.ignore_index", "-100");
    import.default_to("data.init_args.val_split_fraction", "0.05");
    import.rename(
        "data.init_args.",
        &[
            ("json_path", "training.dataset_path"),
            ("mask_prompt", "sft.mask_prompt"),
            ("prompt_style", "sft.prompt_style"),
            ("val_split_fraction", "sft.val_split_fraction"),
        ],
    )?;
    import.skip("data.init_args.num_workers", "there are no data loader processes");
    import.skip("eval.max_new_tokens", "validation generates no text");
    import.set("sft.enable", true)?;
    import.set("validation.enable", import.get("sft.val_split_fraction") != Some(0.0))?;
    import.set("checkpoint.last_save_in_hf", true)
}

/// Our `--section.key=value` arguments for LitGPT's `flags`, and notes on what was left out. Keys
/// that the user's own arguments have `given` are not repeated.
pub fn finetune_keys(
    flags: &[(String, String)],
    given: &[String],
) -> Result<(Vec<String>, Vec<String>)> {
    let flags = Flags::new(flags, given)?;
    // If the user gave our key (right), its value replaces LitGPT's setting (left).
    let overrides = [
        ("lora_r", "lora.r"),
        ("train.max_steps", "training.steps"),
        ("data.init_args.json_path", "training.dataset_path"),
        ("data.init_args.val_split_fraction", "sft.val_split_fraction"),
    ];
    let mut import = flags.read("data.json_path", &overrides)?;
    let model = import
        .peek("checkpoint_dir")
        .context("name the model: elastic finetune MODEL --data FILE")?;
    let class = import.peek("data.class_path").or(import.peek("data")).unwrap_or_default();
    let has_path = import.peek("data.init_args.json_path").is_some();
    datasets::resolve(&mut import, "data.init_args.json_path", "Alpaca2k")?;
    if !has_path && flags.given("training.dataset_path").is_none() {
        datasets::convert_records(&mut import, &class, flags.given("sft.columns").is_some())?;
    }
    if let Some((_, fraction)) =
        HELD_OUT.iter().find(|(name, _)| !has_path && class.ends_with(name))
    {
        import.default_to("data.init_args.val_split_fraction", fraction);
    }
    let counts_examples = flags.given("sft.examples_per_step").is_some_and(|it| it != Value::Unset);
    if counts_examples {
        import.skip("train.global_batch_size", "sft.examples_per_step replaces it");
    }
    import.default_to("lora_r", "8");
    let is_full = import.peek("lora_r").as_deref() == Some("0");
    let mut with_litgpt_defaults = flags.config_files().next().is_some().then(|| import.clone());
    import.default_to("train.learning_rate", &fine_tuning_rate(!is_full).to_string());
    import.default_to("out_dir", if is_full { "out/finetune/full" } else { "out/finetune/lora" });
    let has_precision = import.peek("precision").is_some();
    import.default_to("logger_name", "tensorboard");
    let names_targets = TARGETS.iter().any(|(switch, ..)| import.peek(switch).is_some());
    // Unless they are given, these are fitted to the job's length.
    let fitted = [
        ("train.lr_warmup_steps", "lr_scheduler.warmup_steps"),
        ("eval.interval", "validation.freq"),
    ];
    let fitted = Vec::from_iter(fitted.into_iter().filter(|(flag, _)| import.peek(flag).is_none()));
    litgpt::convert(&mut import)?;
    for (_, key) in fitted {
        import.ours.remove(key);
    }
    if !counts_examples {
        import.set("sft.packing", false)?;
    }
    // Convert a `--config` file again with LitGPT's defaults, only to report the differences.
    if let Some(theirs) = &mut with_litgpt_defaults {
        theirs.skipped.clear();
        use_litgpt_defaults(theirs)?;
        let mut notes =
            Vec::from_iter(theirs.skipped.iter().map(|it| format!("not carried over: {it}")));
        litgpt::convert(theirs)?;
        theirs.ours.retain(|key, value| {
            flags.given(key).is_none() && import.ours.get(key) != Some(&*value)
        });
        if !theirs.ours.is_empty() {
            let keys = Vec::from_iter(theirs.ours.iter().map(argument)).join(" ");
            notes.insert(0, format!(
                "elastic finetune has other defaults than LitGPT; for LitGPT's, give a new job {keys}"
            ));
        }
        import.skipped.splice(..0, notes);
    }
    if !has_precision {
        import.ours.remove("training.mixed_precision_param");
    }
    if counts_examples {
        import.ours.remove("training.global_batch_size");
    }
    // The key's default is LitGPT's. A model that the engine lacks may not have those layers.
    if !names_targets {
        import.ours.remove("lora.target_modules");
    }
    if Path::new(&model).exists() {
        import.set("model.pretrained", model)?;
    }
    if flags.given("checkpoint.enable") == Some(Value::Bool(false)) {
        import.set("checkpoint.last_save_in_hf", false)?;
    }
    if let Some(flag) = flags.unsupported(&import) {
        if is_full && flag.starts_with("lora_") {
            bail!("--{flag} is not supported without LoRA: see `elastic finetune --help`");
        }
        bail!("--{flag} is not supported: {}", super::flag_advice(flag, true, &[]));
    }
    let unused = import.theirs.keys().filter(|key| is_full && key.starts_with("lora_")).cloned();
    Vec::from_iter(unused).iter().for_each(|key| import.skip(key, "all weights are trained"));
    flags.finish(import)
}

/// Those of a command's translated `keys` and `given` ones that decide what its job starts from.
pub(super) fn of_start(keys: &[String], given: &[String], is_fresh: bool) -> Option<Resolved> {
    let names = ["job.dump_folder", "checkpoint.folder", "checkpoint.load_step"];
    let is_wanted = |key: &str| names.contains(&key) || key.starts_with("checkpoint.initial_load_");
    let config = Resolved::unchecked(None, &Keys(&[keys, given].concat()).filter(is_wanted))?;
    Some(Resolved { is_fresh, ..config.into() })
}

/// Adapts the translated `keys` to the job that they continue, and returns those with the layout to
/// train with. A job that packs its examples goes on doing so.
pub fn follow_stored_job(keys: &mut Vec<String>, given: &[String], is_fresh: bool) -> Vec<String> {
    let resolved = of_start(keys, given, is_fresh);
    let start = resolved.as_ref().map_or(Start::New, Resolved::start);
    // In a bucket, this `--fresh` may have created the job that is there.
    let applied = resolved.and_then(|it| it.start_if_applied()).map(|(start, _)| start);
    let earlier = applied.as_ref().unwrap_or(&start).earlier_job();
    if earlier.is_some_and(|job| job.sft.enable && job.sft.packing) {
        *keys = Keys(keys).filter(|key| key != "sft.packing");
    }
    let mut automatic = keys.clone();
    prefer_automatic_layout(&mut automatic, given, start.own_job());
    automatic
}

/// Replaces LitGPT's layout in the translated `keys` by the automatic one, which gives the same
/// results. A new job gets it if no `given` key concerns the layout, and a stored job if it has it.
fn prefer_automatic_layout(keys: &mut Vec<String>, given: &[String], job: Option<&Config>) {
    const SHARDING: &str = "parallelism.sharding";
    const MODE: &str = "activation_checkpoint.mode";
    let is_given = |prefixes: &[&str]| {
        !Keys(given).filter(|key| prefixes.iter().any(|prefix| key.starts_with(prefix))).is_empty()
    };
    let [shards, recomputes] = match job {
        None => [!is_given(&["parallelism.", "activation_checkpoint."]); 2],
        Some(job) => {
            let of_script = job.trainer_argument("activation_checkpointing");
            let recomputes = job.recomputes_automatically() || of_script.as_deref() == Some("auto");
            [job.shards_automatically(), recomputes]
        }
    };
    for (is_automatic, key, fixed_by) in
        [(shards, SHARDING, "parallelism.data_parallel_"), (recomputes, MODE, MODE)]
    {
        if is_automatic && !is_given(&[key, fixed_by]) {
            *keys = Keys(keys).filter(|other| other != key);
            keys.push(format!("--{key}=auto"));
        }
    }
}
