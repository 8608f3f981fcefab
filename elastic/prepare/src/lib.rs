//! `elastic data prepare`: raw files become a dataset (formats: [`job_types::tokens`] and
//! [`datasets::manifest`]).
//!
//! `input` lists the files and `content` decodes them. `records`, `text` and `shards`
//! parse them into a `feed`, which the `pipeline` tokenizes on all cores. `output` writes
//! the shards into a `staging` folder, which is published when it is complete. The result
//! depends neither on the number of cores nor on interruptions.
//!
//! Documents follow each other as torchtitan packs them: the token that begins one,
//! its tokens, the token that ends it. Samples are cut from that row wherever they end.
//!
//! This crate is internal, and the only one that uses Arrow and Parquet.

mod args;
pub mod cache;
mod content;
mod error;
pub mod examples;
mod feed;
mod format;
mod input;
mod journal;
mod output;
mod pipeline;
mod progress;
mod reader;
mod records;
pub mod script;
mod shards;
mod staging;
mod stored;
#[cfg(test)]
mod tests;
mod text;
mod utf16;

use std::path::Path;

use common::{
    console,
    exit::Exit,
    print::{counted, fail, grouped, print},
};
use datasets::Split;
use hub::tokenizer::Tokenizer;
use job_types::tokens::{self, Dataset, Width, digest};
use sha2::{Digest, Sha256};

pub use self::records::MAX_RECORD_BYTES;
use self::{error::Error, input::Input, journal::Journal, staging::Staging};
pub use args::PrepareArgs;
pub use reader::Reader;

/// 1 GiB with a large vocabulary, so that 15 T tokens make 56,000 shards.
const SHARD_TOKENS: u64 = 1 << 28;
const SHARD_TOKENS_VARIABLE: &str = "ELASTIC_SHARD_TOKENS";
/// Raise it when the same inputs give other tokens or other batches. That invalidates journals and
/// cached datasets.
const RECIPE_VERSION: u32 = 1;

/// Runs the command.
pub fn prepare(args: &PrepareArgs) -> Exit {
    match write(args) {
        Ok(dataset) => {
            print(&format!("{}\n", summary(&args.out, &dataset)));
            Exit::Finished
        }
        Err(error) => fail(error.exit(), &error),
    }
}

/// Everything besides the inputs that determines a dataset.
struct Recipe {
    /// `None` accepts only token files.
    tokenizer: Option<Tokenizer>,
    vocab_size: u64,
    text_key: String,
    validation_fraction: f64,
    shard_tokens: u64,
    /// Not in the stamps, because the name of a cached dataset has it.
    reader: Reader,
}

impl Recipe {
    fn of(args: &PrepareArgs, inputs: &[Input]) -> Result<Self, Error> {
        let tokenizer = match (&args.tokenizer, args.vocab_size) {
            (Some(name), _) => Some(open_tokenizer(name)?),
            (None, Some(_)) => None,
            (None, None) => Some(Tokenizer::Byte),
        };
        let vocab_size = args.vocab_size.or(tokenizer.as_ref().map(Tokenizer::vocab_size));
        let shard_tokens = match std::env::var(SHARD_TOKENS_VARIABLE) {
            Ok(text) => text.parse().ok().filter(|n| *n > 0).ok_or(Error::ShardTokens(text))?,
            Err(_) => SHARD_TOKENS,
        };
        let bytes = inputs.iter().filter_map(|input| input.bytes).sum();
        let usual = cache::held_out_fraction(bytes, Reader::Current);
        Ok(Self {
            tokenizer,
            vocab_size: vocab_size.unwrap_or_default(),
            text_key: args.text_key.clone(),
            validation_fraction: args.validation_fraction.unwrap_or(usual),
            shard_tokens,
            reader: Reader::Current,
        })
    }

    fn width(&self) -> Result<Width, Error> {
        Width::for_vocabulary(self.vocab_size).ok_or(Error::Vocabulary(self.vocab_size))
    }

    fn description(&self) -> tokens::Tokenizer {
        self.tokenizer.as_ref().map_or(tokens::Tokenizer::Unknown, Tokenizer::description)
    }

    /// Entry n identifies this recipe and the first n inputs.
    fn stamps(&self, inputs: &[Input]) -> Vec<String> {
        let Self { vocab_size, text_key, validation_fraction, shard_tokens, .. } = self;
        let settings = (vocab_size, text_key, validation_fraction, shard_tokens);
        let own = serde_json::json!([RECIPE_VERSION, self.description(), settings]).to_string();
        let mut hash = Sha256::new();
        let stamps = [&own].into_iter().chain(inputs.iter().map(|input| &input.stamp));
        let chained = stamps.map(|stamp| {
            hash.update(stamp);
            hex::encode(&hash.clone().finalize()[..16])
        });
        chained.collect()
    }
}

/// `name` may also be a model on the hub.
fn open_tokenizer(name: &Path) -> Result<Tokenizer, Error> {
    let text = name.to_string_lossy();
    if name.exists() || text == "byte" || text.ends_with(".json") {
        return Ok(Tokenizer::open(name)?);
    }
    let folder = hub::assets_folder(&text).map_err(|why| Error::Hub(text.into(), why))?;
    Ok(Tokenizer::open(&folder)?)
}

fn write(args: &PrepareArgs) -> Result<Dataset, Error> {
    let names = args.texts.iter().filter_map(|path| path.to_str());
    for name in names.filter(|name| hub::datasets::is_bare_name(name)) {
        note(&format!("{name} is no local path, so it is read as {}{name}", hub::datasets::PREFIX));
    }
    let config = settings::Config::default();
    let local = |path: &std::path::PathBuf| match path.to_str() {
        Some(text) => script::local_path(text, &config),
        None => Ok(path.clone()),
    };
    let texts = args.texts.iter().map(local).collect::<Result<Vec<_>, _>>()?;
    let listing = input::list(&texts, &args.out, Reader::Current)?;
    let recipe = Recipe::of(args, &listing.inputs)?;
    listing.check_splits(Reader::Current)?;
    listing.report();
    build(&recipe, &listing.inputs, Staging::lock(&args.out)?)
}

fn build(recipe: &Recipe, inputs: &[Input], staging: Staging) -> Result<Dataset, Error> {
    shards::check_tokenizers(inputs, recipe)?;
    let stamps = recipe.stamps(inputs);
    let mut journal = Journal::resume(staging.path(), &stamps)?;
    let manifest = match journal.manifest.clone() {
        Some(manifest) => manifest,
        None => pipeline::run(recipe, inputs, &stamps, staging.path(), &mut journal)?,
    };
    let [train, validation] = Split::ALL.map(|split| manifest.header(split));
    let counts = journal.counts;
    if counts.skipped > 0 {
        let skipped = counted(counts.skipped as usize, "record");
        note(&format!("skipped {skipped} whose {:?} is null, missing or empty", recipe.text_key));
    }
    if train.count == 0 {
        return Err(Error::NoTokens);
    }
    let dataset = Dataset {
        digest: hex::encode(digest(&train, &validation)),
        tokenizer: recipe.description(),
        vocab_size: recipe.vocab_size,
        train_tokens: train.count,
        validation_tokens: validation.count,
        sources: journal.sources.clone(),
    };
    if counts.documents + counts.texts > 1
        && matches!(dataset.tokenizer, tokens::Tokenizer::File { bos: None, eos: None, .. })
    {
        note(
            "the tokenizer has no BOS or EOS token, so nothing separates the documents: set \
             eos_token in the tokenizer_config.json beside it",
        );
    }
    if journal.manifest.replace(manifest.clone()).is_none() {
        staging.remove_old_dataset()?;
        journal.save(staging.path())?;
    }
    staging.publish(&manifest, &dataset, recipe.tokenizer.as_ref().and_then(Tokenizer::json))?;
    Ok(dataset)
}

fn summary(out: &Path, dataset: &Dataset) -> String {
    format!(
        "{}: {} tokens to train on, {} to validate on, from {}; hash {}",
        out.display(),
        grouped(dataset.train_tokens),
        grouped(dataset.validation_tokens),
        counted(dataset.sources.len(), "text"),
        dataset.digest,
    )
}

/// Begins a text that [`note`] prints as a warning.
const WARNING: &str = "warning: ";

fn note(text: &str) {
    let level = if text.starts_with(WARNING) { "" } else { "note: " };
    console::err(&format!("elastic: {level}{}", examples::escaped(text)));
}
