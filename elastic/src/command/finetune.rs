//! `elastic finetune` and `elastic pretrain`: `elastic run` with LitGPT's flags and defaults.

use std::path::Path;

use anyhow::Result;
use clap::Arg;
use common::{console, exit::Exit, print::quoted};
use settings::{Keys, value::Value};
use startup::{
    import::{
        finetune_keys, flag_advice, flags_by_key, follow_stored_job, litgpt_names, pretrain_keys,
    },
    machine,
};

use super::{ExitError, command_line, join_line, line::Command, parse::parse, print};
use crate::{
    cli::{FinetuneArgs, RunArgs},
    launch,
};

/// LitGPT's flags, and the prefixes of its groups of flags.
const NAMES: [&str; 14] = [
    "checkpoint_dir",
    "config",
    "data",
    "devices",
    "logger_name",
    "num_nodes",
    "optimizer",
    "optimizer.betas",
    "optimizer.class_path",
    "out_dir",
    "precision",
    "quantize",
    "resume",
    "seed",
];
const PREFIXES: [&str; 5] = ["data.", "eval.", "lora_", "optimizer.init_args.", "train."];

/// The flags and prefixes that only `litgpt pretrain` has.
const PRETRAIN_NAMES: [&str; 5] =
    ["compiler", "strategy", "initial_checkpoint_dir", "model_name", "tokenizer_dir"];
const PRETRAIN_PREFIXES: [&str; 2] = ["log.", "model_config."];

pub(super) const PRETRAIN_FLAGS: &str = "\
Flags, as LitGPT spells them:
  --data PATH, --data.train_data_path PATH   Text files, or a prepared dataset
  --data NAME                          OWNER/NAME on the hub, or LitGPT's name, such as TinyStories
  --tokenizer_dir DIR                  A folder with tokenizer.json, or a hub name [the model's]
  --initial_checkpoint_dir DIR         Weights to continue from: a LitGPT or Hugging Face model
  --model_config.FIELD VALUE           The fields of LitGPT's Config, instead of a model's name
  --out_dir DIR                        Logs, checkpoints and the export [out/pretrain]
  --devices N, --num_nodes N           GPUs per node [all], and nodes [1]
  --precision P                        bf16-mixed, 16-mixed or 32-true [bf16-mixed with a GPU]
  --train.max_tokens N                 [3 trillion]
  --train.max_steps N
  --train.max_seq_length N             [the model's context length]
  --train.global_batch_size N          [512]
  --train.micro_batch_size N           [4]
  --train.lr_warmup_steps N            [2000], or --train.lr_warmup_fraction F
  --train.min_lr LR                    [4e-5]
  --train.tie_embeddings BOOL          [false]
  --train.save_interval N, --train.log_interval N, --train.max_norm X
  --optimizer NAME, --optimizer.init_args.lr LR   [AdamW, 1e-3]
  --logger_name NAME                   tensorboard, wandb or mlflow [tensorboard]
  --eval.interval N, --eval.max_iters N, --seed N
  --strategy NAME                      fsdp or ddp [FSDP within each node]
  --profile                            Write profiler traces
  --config FILE                        A LitGPT YAML file

Every flag and setting of `elastic run` works too, and takes precedence.
--print-config shows the result. The weights end up in OUT_DIR/checkpoint/export-N/lit_model.pth.
LitGPT's Gemma 2 and 3, Phi-4-mini and Mixtral work too, and are exported for Hugging Face.

Example:
  elastic pretrain SmolLM2-135M --data texts --train.max_tokens 10_000_000 \\
      --train.max_seq_length 512";

/// What to do instead of a command that only other tools have.
pub(super) fn instead_of(command: &str) -> Option<String> {
    let advice = match command.replace('-', "_").as_str() {
        "download" => "`elastic finetune OWNER/MODEL` and model.pretrained download what they need",
        "train" | "fit" => "use `elastic run`, or `elastic finetune` to fine-tune a model",
        "export" | "convert" => "`elastic ckpt to-hf CHECKPOINT DIR` writes a Hugging Face model",
        "logs" | "log" => {
            "logs are in OUTPUT_FOLDER/nodes/NAME, and `elastic events` lists failures"
        }
        "eval" => &format!(
            "`elastic ckpt to-hf CHECKPOINT DIR` writes a model for an evaluation harness. {}",
            super::run::start::validation::advice("CHECKPOINT")
        ),
        "launch" => "use `elastic accelerate launch`",
        "generate_full" => "use `elastic generate --ckpt CHECKPOINT --prompt TEXT`",
        "chat" => {
            "`elastic generate --ckpt CHECKPOINT --prompt TEXT` answers one prompt; for a session, \
             export with `elastic ckpt to-litgpt CHECKPOINT DIR`, and run LitGPT's command on DIR"
        }
        "serve"
        | "evaluate"
        | "validate"
        | "generate_sequentially"
        | "generate_speculatively"
        | "generate_tp" => {
            "export with `elastic ckpt to-litgpt CHECKPOINT DIR`, and run LitGPT's command on DIR"
        }
        "finetune_adapter" | "finetune_adapter_v2" | "generate_adapter" | "generate_adapter_v2" => {
            "LLaMA-Adapter is not implemented; `elastic finetune` trains LoRA adapters"
        }
        "merge" | "merge_lora" => {
            "`elastic ckpt to-hf CHECKPOINT DIR` and `to-litgpt` merge the adapters"
        }
        "convert_to_litgpt" | "convert_from_litgpt" | "convert_pretrained_checkpoint" => {
            "use `elastic ckpt from-hf` or `from-litgpt`, and then `to-hf` or `to-litgpt`"
        }
        _ => return None,
    };
    Some(format!("there is no command `{command}`: {advice}"))
}

pub(super) fn pretrain(arguments: Vec<String>) -> Result<Exit, ExitError> {
    if arguments == ["list"] {
        print(&String::from_iter(litgpt_names().map(|name| format!("{name}\n"))));
        return Ok(Exit::Finished);
    }
    run_as(arguments, Vec::new(), /* finetunes */ false)
}

/// Runs `elastic finetune`. With `full`, all weights are trained by default.
pub(super) fn run(args: FinetuneArgs, full: bool) -> Result<Exit, ExitError> {
    let flags = Vec::from_iter(full.then(|| ("lora_r".to_owned(), "0".to_owned())));
    run_as(args.arguments, flags, /* finetunes */ true)
}

/// Translates LitGPT's flags and starts `elastic run`.
fn run_as(
    arguments: Vec<String>,
    mut flags: Vec<(String, String)>,
    finetunes: bool,
) -> Result<Exit, ExitError> {
    let mut run_line = vec!["elastic".into(), "run".into()];
    let mut arguments = arguments.into_iter().peekable();
    while let Some(argument) = arguments.next() {
        let (flag, inline) = argument.split_at(argument.find('=').unwrap_or(argument.len()));
        let name = flag.strip_prefix("--").unwrap_or_default().replace('-', "_");
        if name == "profile" {
            let value = inline.strip_prefix('=').map(str::to_owned);
            let value =
                value.or_else(|| arguments.next_if(|it| it.to_lowercase().parse::<bool>().is_ok()));
            let enabled = value.as_deref().unwrap_or("true").to_lowercase();
            run_line.push(format!("--profiling.enable_profiling={enabled}"));
            continue;
        }
        let is_common = NAMES.contains(&&*name) || PREFIXES.iter().any(|it| name.starts_with(it));
        let is_pretrain = PRETRAIN_NAMES.contains(&&*name)
            || PRETRAIN_PREFIXES.iter().any(|it| name.starts_with(it));
        if !is_common && (finetunes || !is_pretrain) {
            run_line.push(argument);
            continue;
        }
        let value = inline.strip_prefix('=').map(str::to_owned);
        match value.or_else(|| arguments.next_if(|next| !next.starts_with("--"))) {
            Some(value) => flags.push((name, value)),
            None => return Err(ExitError::msg(Exit::Usage, format!("{flag} needs a value"))),
        }
    }
    // `model` is the flag that the positional argument stands for.
    let (command, model) =
        if finetunes { ("finetune", "checkpoint_dir") } else { ("pretrain", "model_name") };
    let mut run = match parse(&run_line, &|flag| Some(unknown_flag(command, flag))) {
        Ok(Command::Run(run)) => run,
        other => return Ok(other.err().unwrap_or(Exit::Usage)),
    };
    // A supervisor leaves the translation, which may need the hub, to its node.
    if run.supervises() {
        return run.execute();
    }
    let has_devices = flags.iter().any(|(flag, _)| flag == "devices");
    if !finetunes && run.prints_job() && !has_devices && !machine::has_gpu() {
        console::err(
            "elastic: note: by default, this job file is for this machine, which has no GPU. For \
             GPUs, pass their number as --devices",
        );
    }
    let args = &mut *run;
    // The parser of `run` took the positional model for a configuration file.
    let name = args.config.take().map(|name| name.display().to_string());
    let (typed, keys) = (flags.clone(), join_line::shared(args));
    flags.extend(name.clone().map(|name| (model.into(), name)));
    use_flags_in_messages(finetunes, &flags, Keys(&args.keys()));
    add_keys(args, &flags, finetunes)?;
    // The join line is the command that the job prints for other machines. They need the folder
    // that --resume has named, but may not have it yet.
    let folder = Keys(&args.overrides).get("job.dump_folder");
    let typed = typed.iter().filter_map(|(flag, value)| match (flag.as_str(), &folder) {
        ("resume", Some(Value::Text(folder))) => Some(format!("--out_dir={folder}")),
        ("resume", _) => None,
        _ => Some(format!("--{flag}={value}")),
    });
    let words = ["elastic".into(), command.into()].into_iter().chain(name);
    join_line::repeat(words.chain(typed).chain(keys).collect());
    run.execute()
}

/// Makes messages name this command's flags, except where setting one would have no effect.
fn use_flags_in_messages(finetunes: bool, flags: &[(String, String)], keys: Keys) {
    let is_given = |key: &str| keys.get(key).is_some();
    let takes_effect = |key: &str| match key {
        // Keys take precedence over flags.
        _ if is_given(key) => false,
        "training.global_batch_size" => !is_given("sft.examples_per_step"),
        // Otherwise --train.max_tokens decides.
        "training.steps" => finetunes || flags.iter().any(|(flag, _)| flag == "train.max_steps"),
        _ => true,
    };
    let usable = flags_by_key(finetunes).filter(|(key, _)| takes_effect(key));
    let mut usable = Vec::from_iter(usable.map(|(key, flag)| (key.to_owned(), flag)));
    let key = "lora.target_modules";
    let derived = format!("--{key} (from --lora_query, --lora_mlp and the like)");
    usable.extend((finetunes && takes_effect(key)).then(|| (key.into(), derived)));
    console::set_flags(usable);
}

fn unknown_flag(command: &str, flag: &str) -> String {
    if !flag.starts_with('-') {
        let flag = quoted(flag);
        return format!(
            "`elastic {command}` takes one model: if {flag} is the data, use --data {flag}; if it \
             continues a list, join the values with commas"
        );
    }
    let cli = command_line();
    let of_run = cli.find_subcommand("run").into_iter().flat_map(clap::Command::get_arguments);
    let mut others = Vec::from_iter(of_run.filter_map(Arg::get_long).chain(NAMES));
    let finetunes = command == "finetune";
    if !finetunes {
        others.extend(PRETRAIN_NAMES);
    }
    format!("`elastic {command}` has no flag {flag}: {}", flag_advice(flag, finetunes, &others))
}

/// Whether the command continues a job that it has trained alone on this machine.
fn resumes_standalone(run: &RunArgs) -> bool {
    let Some(Value::Text(folder)) = Keys(&run.keys()).get("job.dump_folder") else { return false };
    !run.fresh && launch::allocation::is_member(&Path::new(&folder).join("nodes/n1"))
}

/// Adds the translated `flags` to `run`, and makes it standalone if nothing suggests other nodes.
fn add_keys(run: &mut RunArgs, flags: &[(String, String)], finetunes: bool) -> Result<()> {
    let translate = if finetunes { finetune_keys } else { pretrain_keys };
    let (mut keys, mut notes) = translate(flags, &run.keys())?;
    let mut automatic =
        if finetunes { follow_stored_job(&mut keys, &run.keys(), run.fresh) } else { keys.clone() };
    if !run.print_config {
        keys = automatic;
    } else if automatic != keys {
        // Programs rely on the printed keys.
        automatic.retain(|key| !keys.contains(key));
        notes.push(format!(
            "this file has LitGPT's layout. Add {} for the one that the command trains with, which \
             gives the same results and is often faster",
            automatic.join(" ")
        ));
    }
    notes.iter().for_each(|note| console::err(&format!("elastic: note: {note}")));
    run.overrides.extend(keys);
    let [min, max] = ["elastic.min_nodes", "elastic.max_nodes"].map(|it| Keys(&run.keys()).get(it));
    let has_peers = min.iter().chain(&max).any(|nodes| *nodes != Value::Integer(1))
        || !run.join.is_empty()
        || run.host_discovery_script.is_some()
        || run.listen.is_some()
        || run.advertise.is_some()
        || run.node_id.is_some()
        || run.tensor_port.is_some();
    // `--nodes 1` also trains alone where the scheduler's variables are invalid.
    let is_alone = max == Some(Value::Integer(1));
    let follows_hint = !is_alone && !resumes_standalone(run);
    let is_scheduled = || match launch::allocation::is_one_of_many(follows_hint) {
        Err(_) if is_alone => Ok(false),
        known => known,
    };
    if run.standalone.is_none() && !has_peers && !is_scheduled()? {
        run.standalone = Some(1);
    }
    Ok(())
}
