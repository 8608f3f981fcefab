//! `elastic data examples`, a hidden command that Python's `elastic.read_examples` runs to prepare
//! its data, because the extension module does not link this crate.

use std::path::{Path, PathBuf};

use chat::{ALPACA, Prompter};
use clap::Args;
use common::{exit::Exit, print::print_line};
use datasets::{Split, TokenFile};
use hub::tokenizer::Tokenizer;
use serde::Serialize;
use serde_json::json;
use settings::{Config, schema::PromptStyle};
use startup::{dataset::cache_folder, import};

use super::{
    Error, Reader, cache,
    examples::{self, Kind, Leeway},
    note,
};

/// A guard before the [`ALPACA`] template, which drops tool calls and takes other roles as answers.
const WITHOUT_TOOLS: &str = "{% for m in messages \
    if m.tool_calls or m.role not in ['system', 'user', 'assistant'] %}\
    {{ raise_exception(\"the model has no chat template, and Alpaca's prompt has no tool calls \
    and no roles but system, user and assistant: set sft.chat_template\") }}{% endfor %}";

/// The arguments of `read_examples`.
#[derive(Args)]
pub struct ScriptArgs {
    #[arg(long)]
    data: String,
    /// A temporary folder with the tokenizer's files.
    #[arg(long)]
    tokenizer: PathBuf,
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..))]
    max_length: u32,
    /// Keeps examples of up to this length whole, although they exceed `max_length`.
    #[arg(long)]
    whole_up_to: Option<usize>,
    #[arg(long, value_delimiter = ',')]
    columns: Vec<String>,
    #[arg(long)]
    pretraining: bool,
    #[arg(long)]
    reader: Option<u32>,
    #[arg(long)]
    cache_folder: Option<String>,
    /// With either of these, the records are also written for TRL.
    #[arg(long)]
    pairs: bool,
    #[arg(long)]
    images: bool,
    #[arg(long, default_value_t = 0.0)]
    val_split_fraction: f64,
}

#[derive(Serialize)]
struct Prepared {
    folder: PathBuf,
    /// The most tokens of an example.
    max_length: usize,
    /// Alpaca's prompt as a template, if the examples have that format.
    chat_template: Option<&'static str>,
}

/// Prints the dataset or the error as JSON.
#[must_use]
pub fn run(args: &ScriptArgs) -> Exit {
    let (answer, exit) = match prepare(args) {
        Ok(prepared) => (serde_json::to_value(prepared).unwrap_or_default(), Exit::Finished),
        Err(error) => (json!({"error": error.to_string()}), error.exit()),
    };
    print_line(&answer.to_string());
    exit
}

fn prepare(args: &ScriptArgs) -> Result<Prepared, Error> {
    let mut config = Config::default();
    config.model.hf_assets_path = Some(args.tokenizer.display().to_string());
    config.training.seq_len = args.max_length;
    config.training.dataset_reader = Some(args.reader.unwrap_or(Reader::Current as u32));
    config.training.dataset_cache_folder.clone_from(&args.cache_folder);
    config.sft.enable = true;
    config.sft.images = args.images;
    config.sft.val_split_fraction = args.val_split_fraction;
    config.dpo.enable = args.pairs;
    config.sft.columns.0.clone_from(&args.columns);
    let reader = Reader::chosen(&config).ok_or_else(|| {
        Error::Setting(format!(
            "reader={} is unknown to this version of elastic, which has 1 to {}: upgrade it",
            args.reader.unwrap_or_default(),
            Reader::Current as u32
        ))
    })?;
    let path = local_path(&args.data, &config)?;
    let max_length = args.max_length as usize;
    let tokenizer = Tokenizer::open(&args.tokenizer)?;
    if let Ok(file) = TokenFile::open_split(&path, Split::Train) {
        if config.needs_trl() {
            return Err(Error::input(
                &path,
                "has only tokens, but DPO and images need the raw files",
            ));
        }
        let max_length = file.seq_len().and(args.whole_up_to).unwrap_or(max_length);
        // As in the engine, a dataset that does not record its tokenizer passes.
        let own = Tokenizer::of_dataset(&path).ok().flatten();
        if let Some(how) = own.and_then(|own| own.difference(&tokenizer)) {
            let what = format!("was prepared with another tokenizer ({how}): give the raw files");
            return Err(Error::input(&path, what));
        }
        return Ok(Prepared { folder: path, max_length, chat_template: None });
    }
    let mut prompter = Prompter::new(&config, &tokenizer).map_err(Error::Setup)?;
    let has_template = prompter.stamp().is_some();
    let kind = match config.needs_trl() {
        true => Kind::Conversations,
        false => Kind::of(&path, &config, &prompter, args.pretraining, reader)?,
    };
    match kind {
        Kind::Text(key) => {
            config.training.dataset_text_key = key;
            let folder = cache::prepared(&path, &config, Some(tokenizer.clone()), reader)?;
            return Ok(Prepared { folder, max_length, chat_template: None });
        }
        Kind::Conversations if !has_template => {
            let file = args.tokenizer.join("alpaca.jinja");
            std::fs::write(&file, [WITHOUT_TOOLS, ALPACA].concat()).map_err(Error::write(&file))?;
            note(
                "the model has no chat template, so conversations get Alpaca's prompt: for another \
                 format, set sft.chat_template",
            );
            config.sft.chat_template = Some(file.display().to_string());
            config.sft.prompt_style = PromptStyle::Chat;
            prompter = Prompter::new(&config, &tokenizer).map_err(Error::Setup)?;
        }
        Kind::Conversations | Kind::OtherExamples => {}
    }
    let leeway =
        Leeway { shrinks: true, batch_unit: 1, sampling: None, whole_up_to: args.whole_up_to };
    let folder = examples::prepared(&path, &config, &tokenizer, &prompter, leeway, reader)?;
    examples::report(&folder);
    let is_alpaca = !has_template && !folder.join(examples::PLAIN_FILE).exists();
    let max_length = args.whole_up_to.unwrap_or(max_length);
    Ok(Prepared { folder, max_length, chat_template: is_alpaca.then_some(ALPACA) })
}

/// The local path of `data`. A dataset on the Hugging Face Hub is downloaded first.
pub(crate) fn local_path(data: &str, config: &Config) -> Result<PathBuf, Error> {
    let path = import::data_path(data);
    let path = Path::new(&path);
    if !hub::datasets::is_path(path) {
        return Ok(path.to_owned());
    }
    let cache = cache_folder(config);
    let fetched = match Reader::chosen(config) {
        Some(reader) if reader <= Reader::Seventh => hub::datasets::fetch_again(path, &cache),
        _ => hub::datasets::fetch(path, &cache, &mut Vec::new()),
    };
    fetched.map_err(Error::Setup)
}
