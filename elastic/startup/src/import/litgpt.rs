//! Converts the settings that `litgpt pretrain` and `litgpt finetune` share to our keys.
//! `peek`, `take`, `default_to` and `skip` act on LitGPT's settings, `get` and `set` on our keys.

use anyhow::{Result, bail};

use super::Import;

/// LitGPT's defaults for pretraining and for fine-tuning.
const DEFAULTS: [(&str, &str, &str); 12] = [
    ("out_dir", "out/pretrain", "out/finetune"),
    ("precision", "bf16-mixed", "bf16-mixed"),
    ("train.save_interval", "1000", "1000"),
    ("train.log_interval", "1", "1"),
    ("train.global_batch_size", "512", "16"),
    ("train.micro_batch_size", "4", "1"),
    ("train.lr_warmup_steps", "2000", "100"),
    ("train.max_norm", "1.0", "inf"),
    ("eval.interval", "1000", "600"),
    ("eval.max_iters", "100", "100"),
    ("logger_name", "tensorboard", "csv"),
    ("seed", "42", "1337"),
];

const RENAMED: [(&str, &str); 16] = [
    ("out_dir", "job.dump_folder"),
    ("precision", "training.mixed_precision_param"),
    ("train.save_interval", "checkpoint.interval"),
    ("train.log_interval", "metrics.log_freq"),
    ("train.global_batch_size", "training.global_batch_size"),
    ("train.micro_batch_size", "training.local_batch_size"),
    ("train.lr_warmup_steps", "lr_scheduler.warmup_steps"),
    ("train.max_norm", "training.max_norm"),
    ("train.max_seq_length", "training.seq_len"),
    ("train.tie_embeddings", "model.enable_weight_tying"),
    ("eval.interval", "validation.freq"),
    ("eval.max_iters", "validation.steps"),
    ("tokenizer_dir", "model.hf_assets_path"),
    ("devices", "elastic.nproc_per_node"),
    ("num_nodes", "elastic.min_nodes"),
    ("seed", "training.seed"),
];

/// Pairs each key with the flag of `elastic finetune` or `elastic pretrain` that sets it directly.
pub fn flags_by_key(finetunes: bool) -> impl Iterator<Item = (&'static str, String)> {
    let common = [("data", "training.dataset_path"), ("train.max_steps", "training.steps")];
    let own: &[_] = match finetunes {
        true => &[
            ("train.learning_rate", "optimizer.lr"),
            ("train.epochs", "training.epochs"),
            ("data.val_split_fraction", "sft.val_split_fraction"),
            ("data.prompt_style", "sft.prompt_style"),
            ("data.mask_prompt", "sft.mask_prompt"),
            ("lora_r", "lora.r"),
            ("lora_alpha", "lora.alpha"),
            ("lora_dropout", "lora.dropout"),
            ("quantize", "quantize.base"),
        ],
        false => &[("optimizer.init_args.lr", "optimizer.lr")],
    };
    let renamed = RENAMED.into_iter().filter(move |(flag, _)| match *flag {
        "precision" => false,
        "tokenizer_dir" => !finetunes,
        _ => true,
    });
    renamed.chain(common).chain(own.iter().copied()).map(|(flag, key)| (key, format!("--{flag}")))
}

pub(super) fn convert(import: &mut Import) -> Result<()> {
    let finetunes = import.peek("checkpoint_dir").is_some();
    if let Some(why) = super::litgpt_models::convert(import)? {
        import.skipped.push(format!("{why}: replace model.name, or use model.pretrained"));
    }
    convert_training(import, finetunes)
}

/// Converts everything but the model.
pub(super) fn convert_training(import: &mut Import, finetunes: bool) -> Result<()> {
    import.set("validation.enable", true)?;
    if finetunes {
        super::finetune::convert(import)?;
    } else if import.nulls.contains("train.lr_warmup_steps") {
        import.default_to("train.lr_warmup_steps", "0");
    }
    // In LitGPT, null turns these off.
    for key in ["train.save_interval", "train.lr_warmup_steps"] {
        if import.nulls.contains(key) && import.peek(key).is_none() {
            import.skipped.push(format!("{key} = null: the default is used"));
            let is_warmup = key == "train.lr_warmup_steps";
            import
                .doubts
                .extend(is_warmup.then(|| format!("{key} = null: for no warmup, write 0")));
        }
    }
    if !finetunes && import.peek("train.lr_warmup_fraction").is_some() {
        import.take_if("train.lr_warmup_steps", "0");
        import.skip("train.lr_warmup_steps", "train.lr_warmup_fraction replaces it");
    }
    for (key, pretrain, finetune) in DEFAULTS {
        import.default_to(key, if finetunes { finetune } else { pretrain });
    }
    if let Some(kind @ ("bf16-true" | "16-true")) = import.peek("precision").as_deref() {
        import.skip("precision", "master weights are always float32, so mixed precision is used");
        import.default_to("precision", &kind.replace("true", "mixed"));
    }
    // Without a number, a node takes all of its GPUs.
    import.take_if("devices", "auto");
    import.take_if("devices", "-1");
    import.rename("", &RENAMED)?;
    // LitGPT's FSDP strategy for fine-tuning recomputes every block.
    let is_several = |key| import.get::<u32>(key).is_some_and(|count| count > 1);
    if finetunes && ["elastic.nproc_per_node", "elastic.min_nodes"].into_iter().any(is_several) {
        import.set("activation_checkpoint.mode", "full")?;
    }
    optimizer(import)?;
    schedule(import, finetunes)?;
    import.set("parallelism.sharding", if finetunes { "zero3" } else { "hybrid" })?;
    for logger in ["tensorboard", "wandb", "mlflow"] {
        if import.take_if("logger_name", logger) {
            import.set(&format!("metrics.enable_{logger}"), true)?;
        }
    }
    import.take_if("eval.initial_validation", "false");
    if import.take_if("eval.initial_validation", "true") {
        import.set("validation.on_start", true)?;
    }
    import.take_if("eval.final_validation", "true");
    import.take_if("resume", "auto");
    import.skip("resume", "if out_dir holds a job, it resumes from its latest checkpoint");
    import.skip("logger_name", "each node writes metrics.jsonl");
    let text_files =
        |key| import.take_if(key, "litgpt.data.TextFiles") | import.take_if(key, "TextFiles");
    if ["data", "data.class_path"].map(text_files).contains(&true) {
        import.rename("data.init_args.", &[("train_data_path", "training.dataset_path")])?;
        if import.peek("data.init_args.val_data_path").is_none() {
            import.skipped.push(
                "5% of each text file is held out for validation, where LitGPT takes the first file"
                    .into(),
            );
        }
    }
    for key in ["data", "data.class_path"] {
        import.skip(key, "set training.dataset_path to the dataset's files");
    }
    Ok(())
}

fn optimizer(import: &mut Import) -> Result<()> {
    let mut name = "AdamW";
    for key in ["optimizer", "optimizer.class_path"] {
        for known in ["AdamW", "Adam", "SGD"] {
            if import.take_if(key, known) || import.take_if(key, &format!("torch.optim.{known}")) {
                name = known;
            }
        }
        import.doubt(key, "only AdamW, Adam and SGD are carried over");
    }
    // PyTorch's defaults.
    import.set("optimizer.name", name)?;
    import.set("optimizer.lr", 1e-3)?;
    import.set("optimizer.beta2", 0.999)?;
    import.set("optimizer.weight_decay", if name == "AdamW" { 0.01 } else { 0.0 })?;
    import.rename(
        "",
        &[
            ("train.learning_rate", "optimizer.lr"),
            ("train.weight_decay", "optimizer.weight_decay"),
            ("train.beta1", "optimizer.beta1"),
            ("train.beta2", "optimizer.beta2"),
            ("optimizer.init_args.lr", "optimizer.lr"),
            ("optimizer.init_args.weight_decay", "optimizer.weight_decay"),
            ("optimizer.init_args.betas.0", "optimizer.beta1"),
            ("optimizer.init_args.betas.1", "optimizer.beta2"),
            ("optimizer.init_args.eps", "optimizer.eps"),
            ("optimizer.init_args.momentum", "optimizer.momentum"),
        ],
    )
}

fn schedule(import: &mut Import, finetunes: bool) -> Result<()> {
    import.set("lr_scheduler.decay_type", "cosine")?;
    import.doubt("train.epochs", "set training.steps");
    import.rename("", &[("train.max_steps", "training.steps")])?;
    if finetunes {
        return Ok(());
    }
    let seq_len = import.get("training.seq_len").unwrap_or_else(|| {
        import.skipped.push("the model's context length: training.seq_len is 2048".into());
        2048.0
    });
    let least = import.take("train.min_lr")?.unwrap_or(4e-5);
    let peak: f64 = import.get("optimizer.lr").unwrap_or(1.0);
    if least > peak {
        bail!(
            "the final learning rate, {least:e}, is above the peak of {peak:e}: add \
             --train.min_lr {:.1e}",
            peak / 10.0
        );
    }
    import.set("lr_scheduler.min_lr_factor", least / peak)?;
    let batch: f64 = import.get("training.global_batch_size").unwrap_or(1.0);
    let total =
        (import.take::<f64>("train.max_tokens")?.unwrap_or(3e12) / (batch * seq_len)) as u64;
    match import.get::<u64>("training.steps") {
        Some(steps) if steps < total => import.set("lr_scheduler.total_steps", total)?,
        _ => import.set("training.steps", total)?,
    }
    match import.take::<f64>("train.lr_warmup_fraction")? {
        Some(share) => {
            import.skipped.push(
                "train.lr_warmup_fraction as a fraction of one epoch: it is one of all steps"
                    .into(),
            );
            import.set("lr_scheduler.warmup_steps", (share * total as f64).ceil())
        }
        None => Ok(()),
    }
}
