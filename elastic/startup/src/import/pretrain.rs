//! Converts the flags of `elastic pretrain`, which are those of `litgpt pretrain`, to our keys.

use std::path::Path;

use ::datasets::{Split, TokenFile, mixture};
use anyhow::{Result, anyhow, bail, ensure};
use common::error::describe;
use settings::value::Value;

use super::{
    datasets,
    flags::Flags,
    litgpt,
    litgpt_models::{self, hub_name},
};
use crate::{machine, stages::pretrained::trainer_advice};

const DATA: &str = "data.init_args.train_data_path";

/// Our `--section.key=value` arguments for LitGPT's `flags`, and notes on what was left out. Keys
/// that the user's own arguments have `given` are not repeated.
pub fn pretrain_keys(
    flags: &[(String, String)],
    given: &[String],
) -> Result<(Vec<String>, Vec<String>)> {
    let flags = Flags::new(flags, given)?;
    // If the user gave our key (right), its value replaces LitGPT's setting (left).
    let overrides = [
        ("train.max_seq_length", "training.seq_len"),
        ("train.global_batch_size", "training.global_batch_size"),
        ("train.max_steps", "training.steps"),
        ("optimizer.init_args.lr", "optimizer.lr"),
        (DATA, "training.dataset_path"),
    ];
    let mut import = flags.read("data.train_data_path", &overrides)?;
    ensure!(
        import.peek("checkpoint_dir").is_none(),
        "checkpoint_dir is a setting of `elastic finetune`: to continue pretraining, \
         give --initial_checkpoint_dir"
    );
    if !import.theirs.keys().any(|key| key.starts_with("model_")) {
        bail!("name the model: elastic pretrain MODEL --data PATH");
    }
    datasets::resolve(
        &mut import,
        DATA,
        "TinyStories or --data HuggingFaceFW/fineweb-edu#sample-10BT",
    )?;
    let data = import.peek(DATA).unwrap_or_default();
    // The path replaces the dataset that a file names.
    import.theirs.remove("data");
    import.theirs.insert("data.class_path".into(), Value::Text("TextFiles".into()));
    if matches!(import.peek("devices").as_deref(), None | Some("auto" | "-1")) {
        let count = machine::gpu_count().max(1);
        import.theirs.insert("devices".into(), Value::Integer(count as i64));
    }
    let has_precision = import.peek("precision").is_some();
    let initial = import.peek("initial_checkpoint_dir").and_then(|folder| local_folder(&folder));
    let mut tokenizer: Option<String> = import.take("tokenizer_dir")?;
    let name = import.peek("model_config.name").or(import.peek("model_name"));
    let repository = name.and_then(|name| match name.contains('/') {
        true => Some(hub_name(&name).to_owned()),
        false => litgpt_models::on_hub(&name).map(|it| it.repository),
    });
    if let Some(unsupported) = litgpt_models::convert(&mut import)? {
        let from_scratch = true;
        let advice = repository.map(|it| trainer_advice(&it, Some(&data), from_scratch));
        let advice = advice.map(|advice| format!(", and {advice}")).unwrap_or_default();
        bail!("{unsupported}; `elastic pretrain list` names the supported models{advice}");
    }
    let has_tokenizer = tokenizer.is_some()
        || import.get::<String>("model.pretrained").is_some()
        || flags.given("model.hf_assets_path").or(flags.given("model.pretrained")).is_some();
    let vocabulary =
        flags.given("model.vocab_size").or(import.ours.get("model.vocab_size").cloned());
    let is_byte_level = vocabulary == Some(Value::Integer(256));
    let needs_hub_tokenizer = !has_tokenizer && !is_byte_level && has_text(&data);
    if needs_hub_tokenizer {
        tokenizer = repository;
    }
    let finetunes = false;
    litgpt::convert_training(&mut import, finetunes)?;
    if !has_precision {
        import.ours.remove("training.mixed_precision_param");
    }
    import.skip("compiler", "the engine has its own kernels, and compiles nothing");
    for (strategy, sharding) in [("fsdp", "zero3"), ("ddp", "none")] {
        if import.take_if("strategy", strategy) {
            import.set("parallelism.sharding", sharding)?;
        }
    }
    if let Some(flag) = flags.unsupported(&import) {
        bail!("--{flag} is not supported: {}", super::flag_advice(flag, finetunes, &[]));
    }
    if let Some(folder) = initial {
        import.set("model.pretrained", folder)?;
    }
    if let Some(name) = tokenizer {
        let download = || hub::assets_folder(hub_name(&name)).map(|it| it.display().to_string());
        let folder = local_folder(&name).map_or_else(download, Ok);
        let folder = folder.map_err(|error| match needs_hub_tokenizer {
            true => anyhow!(
                "the model's tokenizer, {name}: {}; or name another with --tokenizer_dir",
                describe(error)
            ),
            false => error.context(format!("--tokenizer_dir {name}")),
        })?;
        import.set("model.hf_assets_path", folder)?;
    }
    // Export a `lit_model.pth`, as LitGPT does, unless the architecture is yet to be downloaded,
    // which is when the model's conversion has turned `initial_load_in_hf` off.
    let exports = flags.given("checkpoint.enable") != Some(Value::Bool(false))
        && ["last_save_in_hf", "last_save_model_only"]
            .iter()
            .all(|key| flags.given(&format!("checkpoint.{key}")).is_none())
        && import.get("checkpoint.initial_load_in_hf") != Some(false);
    import.set("checkpoint.last_save_in_litgpt", exports)?;
    if flags.given("checkpoint.enable") == Some(Value::Bool(false)) {
        import.ours.remove("checkpoint.last_save_in_hf");
    }
    flags.finish(import)
}

/// Whether the data is known to need a tokenizer.
fn has_text(data: &str) -> bool {
    let is_token_file = |path: &Path| {
        let mut ends = ["bin", "idx", "npy"].into_iter();
        ends.any(|end| path.extension().is_some_and(|it| it == end))
    };
    let is_text = |path: &Path| {
        let inside = std::fs::read_dir(path).into_iter().flatten().flatten().map(|it| it.path());
        let has_tokens = inside.chain([path.to_owned()]).any(|it| is_token_file(&it));
        path.exists() && !has_tokens && TokenFile::open_split(path, Split::Train).is_err()
    };
    let entries = mixture::parse(Path::new(data)).unwrap_or_default();
    entries.iter().any(|(_, path)| hub::datasets::is_path(path) || is_text(path))
}

/// The folder that LitGPT would take for a name, if it exists.
fn local_folder(name: &str) -> Option<String> {
    [name.to_owned(), format!("checkpoints/{name}")].into_iter().find(|it| Path::new(it).exists())
}

#[cfg(test)]
mod tests {
    use super::*;
    use settings::Config;

    use crate::import::litgpt_names;

    fn load(flags: &str, given: &[&str]) -> Result<Config> {
        let pair = |flag: &str| flag.split_once('=').map(|(key, value)| (key.into(), value.into()));
        let flags: Vec<_> = flags.split_whitespace().filter_map(pair).collect();
        let given: Vec<_> = given.iter().map(ToString::to_string).collect();
        let (keys, _) = pretrain_keys(&flags, &given)?;
        Ok(crate::load(None, &[keys, given].concat())?)
    }

    #[test]
    fn every_listed_model_loads() {
        for name in litgpt_names() {
            let config = load(&format!("model_name={name} data=a.txt"), &[]);
            assert!(config.expect(name).checkpoint.last_save_in_litgpt, "{name}");
        }
    }

    #[test]
    fn steps_and_the_final_rate_follow_our_keys() {
        let flags = "model_name=HuggingFaceTB/SmolLM2-135M data=TextFiles data.train_data_path=a \
                     train.max_tokens=1_024_000 train.global_batch_size=8 logger_name=wandb";
        let config = load(flags, &["--training.seq_len=128", "--optimizer.lr=4e-4"]).unwrap();
        assert_eq!((config.training.steps, config.model.dim), (1000, Some(576)));
        assert!((config.lr_scheduler.min_lr_factor - 0.1).abs() < 1e-12);
        assert!(config.metrics.enable_wandb && config.training.dataset_path == "a");
    }

    #[test]
    fn resume_continues_the_job_that_it_names_or_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let [a, b, empty] = ["a", "b", ""].map(|it| root.path().join(it).display().to_string());
        for job in [&a, &b] {
            std::fs::create_dir_all(format!("{job}/nodes")).unwrap();
        }
        let folder = |flags: &str, given: &[&str]| {
            let config = load(&format!("model_name=Qwen3-8B data=a.txt {flags}"), given)?;
            anyhow::Ok(config.job.dump_folder)
        };
        for rest in ["", "/", "/checkpoint", "/checkpoint/step-2", &format!(" out_dir={a}")] {
            assert_eq!(
                Path::new(&folder(&format!("resume={a}{rest}"), &[]).unwrap()),
                Path::new(&a)
            );
        }
        for flags in ["resume=auto", "resume=True", "resume=false"] {
            assert_eq!(folder(flags, &[]).unwrap(), "out/pretrain");
        }
        folder("resume=/shared/step-2", &["--checkpoint.folder=/shared"]).unwrap();
        for refused in [
            folder(&format!("resume={empty}"), &[]),
            folder(&format!("resume={a} out_dir={b}"), &[]),
            folder(&format!("resume={a}"), &[&format!("--job.dump_folder={b}")]),
        ] {
            assert!(describe(refused.unwrap_err()).contains("give that job's folder as --out_dir"));
        }
    }

    #[test]
    fn what_has_no_equivalent_is_refused_with_its_cause() {
        for (flags, cause) in [
            ("data=a.txt", "name the model"),
            ("model_name=pythia-14m data=a.txt", "\"pythia-14m\" is not built in"),
            ("model_name=pythia-14m data=a.txt", "--trainer EleutherAI/pythia-14m --data a.txt"),
            ("model_name=Qwen3-8B data=RedPajama", "as in --data TinyStories"),
            ("model_config.n_layer=2 data=a.txt", "norm_class_name = \"LayerNorm\": only"),
            ("model_name=Qwen3-8B data=a.txt train.max_time=9", "--train.max_time is not"),
        ] {
            let error = describe(load(flags, &[]).unwrap_err());
            assert!(error.contains(cause), "{error}");
        }
    }
}
