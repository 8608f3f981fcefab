//! `elastic generate`: a trained model continues a text.

use std::{
    io::Write,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, Result, bail};
use chat::{Prompter, Stop};
use clap::Args;
use common::error::describe;
use dcp::{Checkpoint, convert::Source};
use engine::{Engine, config::Parallelism};
use hub::{merged::VOCABULARY, saved::Saved, tokenizer::Tokenizer, weights};
use job_types::tokens::TOKENIZER_FILE;
use settings::{
    Config,
    schema::{MaskType, PromptStyle},
};
use startup::{Context, Resolved, earlier, model::weights::with_imported};

use crate::engine_config::{engine_config, shape};

/// The most tokens that a fine-tuned model sees at once.
const MAX_CONTEXT: usize = 1 << 17;

/// Arguments of `elastic generate`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    /// A checkpoint, a job to take the newest one from, or a Hugging Face model, LitGPT model or PEFT adapter.
    #[arg(long, value_name = "DIR")]
    ckpt: PathBuf,
    /// The training configuration. Needed only if the checkpoint folder has no checkpoint index.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The text to continue. By default the model starts a new document. A fine-tuned model gets
    /// it as an instruction, in the format that it was trained on.
    #[arg(long, default_value = "", hide_default_value = true)]
    prompt: String,
    /// A system prompt.
    #[arg(long, value_name = "TEXT", conflicts_with = "raw")]
    system: Option<String>,
    /// A chat to answer, as JSON or a file with it: a record (the first) as in the training data, with its
    /// tools. Answers at its end are left out, and --prompt is added as the user's next message.
    #[arg(long, value_name = "FILE", conflicts_with = "raw")]
    chat: Option<String>,
    /// Give a fine-tuned model the prompt without a template. The tokenizer's BOS token still
    /// comes first.
    #[arg(long)]
    raw: bool,
    /// Write the logits of the prompt's tokens to this file, as little-endian float32.
    #[arg(long, value_name = "FILE")]
    logits: Option<PathBuf>,
    /// A tokenizer.json, a folder with one, or byte; by default the tokenizer of the dataset
    /// in training.dataset_path, or else the model's.
    #[arg(long, value_name = "FILE")]
    tokenizer: Option<PathBuf>,
    /// The maximum number of tokens to generate.
    #[arg(long, default_value_t = 500, aliases = ["max-new-tokens", "max_new_tokens"])]
    tokens: usize,
    /// The sampling temperature; 0 is greedy decoding.
    #[arg(long, default_value_t = 0.8)]
    temperature: f64,
    /// The random seed for sampling.
    #[arg(long, default_value_t = 42)]
    seed: u64,
}

/// Runs the command.
pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    match generate(arguments) {
        Ok(text) => {
            let written = writeln!(std::io::stdout().lock(), "{text}");
            // A reader that has seen enough is no failure.
            if written.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(why) => {
            eprintln!("elastic: {}", describe(why));
            ExitCode::FAILURE
        }
    }
}

fn generate(arguments: &Arguments) -> Result<String> {
    let saved = Saved::at(&arguments.ckpt)?;
    let is_export = matches!(saved, Saved::Model(_));
    let (Saved::Model(named) | Saved::Checkpoint(named)) = saved;
    let checkpoint = named.canonicalize().unwrap_or_else(|_| named.clone());
    let job = checkpoint.parent().unwrap_or(&checkpoint);
    let recorded = earlier::recorded_job(job).filter(|_| arguments.config.is_none());
    let mut is_described = is_export;
    let mut config = match recorded {
        _ if is_export => of_export(&checkpoint, recorded)?,
        Some(config) => config,
        // `elastic ckpt average` describes its result.
        None if arguments.config.is_none() && checkpoint.join(hub::CONFIG_FILE).exists() => {
            is_described = true;
            of_export(&checkpoint, None)?
        }
        None => startup::load(arguments.config.as_deref(), &[])?,
    };
    // An export of the weights alone may have any dtype, and its adapters may be merged in.
    let stored = Checkpoint::open(&checkpoint).and_then(Checkpoint::with_torchtitan_names).ok();
    let stored = stored.filter(|it| !is_export && it.objects().next().is_none());
    let [embedding, head] = VOCABULARY.map(|name| stored.as_ref().and_then(|it| it.tensor(name)));
    if config.uses_lora() && embedding.is_some() {
        (config.lora.r, config.model.enable_weight_tying) = (0, Some(head.is_none()));
    }
    // There is one document, and the dataset may be elsewhere.
    config.model.attn_mask_type = MaskType::Causal;
    let _assets = (config.sft.enable && !is_described)
        .then(|| chat::use_job_assets(&mut config, job))
        .transpose()?;
    let tokenizer = tokenizer(arguments, &config)?;
    let Arguments { prompt, tokens, temperature, seed, .. } = arguments;
    let is_chat = arguments.chat.is_some() || arguments.system.is_some();
    let (echo, prompt) = match (config.sft.enable || is_chat) && !arguments.raw {
        true => {
            let prompter = Prompter::new(&config, &tokenizer)?;
            let system = arguments.system.as_deref().unwrap_or_default();
            match &arguments.chat {
                Some(chat) => ("", prompter.chat_prompt(chat, system, prompt)?),
                None => ("", prompter.prompt(system, prompt)?),
            }
        }
        false => (prompt.as_str(), tokenizer.prompt(prompt)?),
    };
    let needs_logits = *tokens > 0 || arguments.logits.is_some();
    if prompt.is_empty() && needs_logits {
        bail!(
            "--prompt {:?} has no tokens, and the tokenizer has no BOS token: give a text to continue",
            arguments.prompt
        );
    }
    let context = prompt.len().saturating_add(*tokens);
    let context = context.min(shape(&config)?.max_seq_len.unwrap_or(MAX_CONTEXT));
    if is_described {
        config.training.seq_len = context as u32;
    }
    let micro_batches = config.micro_batches().unwrap_or(1);
    let mut settings = engine_config(&config, micro_batches, Some(job))?;
    // One process computes, however many trained.
    settings.parallelism = Parallelism::default();
    if config.sft.enable {
        // Short examples do not shorten the context of a pretrained model.
        settings.training.seq_len = context;
    }
    let mut engine = Engine::new(settings)?;
    let mut import =
        |weights: &dyn Source| anyhow::Ok(engine.import(weights, &checkpoint, &|| false)?);
    match stored {
        _ if is_export => {
            let model = weights::open(&checkpoint)?;
            startup::model::weights::names(&config)?.check_head(&*model)?;
            with_imported(&config, &*model, import)?
        }
        Some(stored) => import(&stored),
        None => engine.load(&named).map(drop).map_err(Into::into),
    }?;
    if let Some(path) = &arguments.logits {
        let logits = engine.logits(&prompt)?;
        let bytes: Vec<u8> = logits.into_iter().flat_map(f32::to_le_bytes).collect();
        std::fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let (draw, stop) = ((*temperature, *seed), Stop::new(&config, &tokenizer));
    Ok(echo.to_owned()
        + &speak_until(&engine, &tokenizer, &prompt, *tokens, draw, (&stop, &|| false))?)
}

/// What the model goes on with after `prompt`, by its tokenizer.
pub(crate) fn speak_until(
    engine: &Engine,
    tokenizer: &Tokenizer,
    prompt: &[i64],
    tokens: usize,
    (temperature, seed): (f64, u64),
    (stop, gives_up): (&Stop, &dyn Fn() -> bool),
) -> Result<String> {
    let is_end = |id: &i64| stop.tokens.iter().any(|end| i64::from(*end) == *id);
    let end_in = |text: &str| text.find(stop.text.as_ref()?);
    let is_complete = |ids: &[i64]| {
        ids.last().is_some_and(is_end)
            || gives_up()
            || stop.text.is_some()
                && tokenizer.decode(ids).is_ok_and(|text| end_in(&text).is_some())
    };
    let mut ids = engine.generate_until(prompt, tokens, temperature, seed, &is_complete)?;
    ids.pop_if(|id| is_end(id));
    // Of a word that begins with a blank, only its place says so.
    let before = tokenizer.decode(prompt)?;
    let text = tokenizer.decode(&[prompt, &ids].concat())?;
    let text = text.strip_prefix(&before).unwrap_or(&text);
    Ok(text[..end_in(text).unwrap_or(text.len())].to_owned())
}

fn tokenizer(arguments: &Arguments, config: &Config) -> Result<Tokenizer> {
    let dataset = Path::new(&config.training.dataset_path);
    let known = match &arguments.tokenizer {
        Some(name) => Tokenizer::open(name).map(Some),
        None if hub::tokenizer::describe(dataset).is_ok() => Tokenizer::of_dataset(dataset),
        None => match startup::model::tokenizer_folder(config) {
            Some(folder) => Tokenizer::open(&folder.join(TOKENIZER_FILE)).map(Some),
            None => Ok((shape(config)?.vocab_size == 256).then_some(Tokenizer::Byte)),
        },
    };
    known?.with_context(|| {
        let folder = dataset.display();
        format!("{folder} does not say what its tokens were made with: name it by --tokenizer")
    })
}

/// The configuration of an exported model. Outside its `job`'s folder, a chat template marks it as
/// fine-tuned.
fn of_export(folder: &Path, job: Option<Config>) -> Result<Config> {
    let path = |key: &str| format!("--{key}={}", folder.display());
    let mut keys = Vec::from(["model.pretrained", "training.dataset_path"].map(path));
    keys.extend(["--model.disable_dropout".into(), "--training.seq_len=1".into()]);
    let resolved = Resolved::load_for(None, &keys, Context { fresh: true, ..Context::default() });
    let mut config = resolved?.config;
    config.sft.prompt_style = PromptStyle::Chat;
    (config.sft.enable, config.sft.prompt_style) = match job {
        Some(job) => (job.sft.enable, job.sft.prompt_style),
        None => (Prompter::new(&config, &Tokenizer::Byte).is_ok(), PromptStyle::Auto),
    };
    Ok(config)
}
