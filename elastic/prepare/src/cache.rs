//! Tokenizes the raw files of `training.dataset_path` on first use, and caches the dataset. Its
//! folder is named by a stamp: a hash that identifies the settings and the input files.

use std::{
    io,
    path::{Path, PathBuf},
};

use datasets::{Split, TokenFile};
use hub::tokenizer::Tokenizer;
use settings::Config;
use startup::dataset::cache_folder;

use super::{
    Error, Reader, Recipe, SHARD_TOKENS, build,
    input::{self, Entry, Input, Listing},
    note,
    staging::Staging,
    summary,
};

/// The default part that is held out. It also applies without `validation.enable`, so that
/// this key does not change the training data.
const VALIDATION_FRACTION: f64 = 0.05;
/// From reader 8 on, the most bytes of the files that are held out: about 25 million tokens of text.
const MAX_HELD_OUT_BYTES: f64 = 100e6;

/// Whether `path` names something other than a prepared dataset.
pub fn is_raw(path: &Path) -> Result<bool, Error> {
    if TokenFile::open_split(path, Split::Train).is_ok() {
        return Ok(false);
    }
    let (_, paths) = input::expand(path)?;
    match input::inspect(&paths[0]) {
        Ok(Entry::Folder(names)) if paths[0] == path => {
            Ok(!input::is_dataset(&names) && names.iter().any(|name| !name.starts_with('.')))
        }
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::read(path)(error)),
    }
}

/// Returns the folder of the dataset for the text at `path`. `tokenizer` is the model's.
pub fn prepared(
    path: &Path,
    config: &Config,
    tokenizer: Option<Tokenizer>,
    reader: Reader,
) -> Result<PathBuf, Error> {
    let model_vocab = config.shape().map_or(0, |shape| shape.vocab_size as u64);
    let tokenizer = tokenizer.or((model_vocab == 256).then_some(Tokenizer::Byte));
    let recipe = |inputs: &[Input]| Recipe {
        vocab_size: tokenizer.as_ref().map_or(model_vocab, Tokenizer::vocab_size),
        tokenizer: tokenizer.clone(),
        text_key: config.training.dataset_text_key.clone(),
        validation_fraction: held_out_fraction(
            inputs.iter().filter_map(|it| it.bytes).sum(),
            reader,
        ),
        shard_tokens: SHARD_TOKENS,
        reader,
    };
    let stamp = |inputs: &[Input]| recipe(inputs).stamps(inputs).remove(inputs.len());
    // Readers 2 to 7 read text alike, so they share a folder.
    let reader = if reader > Reader::Seventh { reader } else { reader.min(Reader::Second) };
    get_or_build(path, config, reader, stamp, |listing, staging, out| {
        let recipe = recipe(&listing.inputs);
        listing.check_splits(reader)?;
        note(&format!("tokenizing {}", path.display()));
        listing.report();
        let dataset = build(&recipe, &listing.inputs, staging).map_err(|error| match error {
            Error::NoTokenizer => Error::input(
                path,
                "holds text, but the model has no tokenizer: set model.hf_assets_path to a folder \
                 with its tokenizer.json",
            ),
            // Only a custom model has no known vocabulary, and its user typed no such flag.
            Error::Vocabulary(0) => Error::input(
                path,
                "is not prepared, and the model names no tokenizer: run `elastic data prepare` \
                 on it first",
            ),
            error => error,
        })?;
        note(&summary(out, &dataset));
        Ok(())
    })
}

/// The part of a corpus of so many `bytes` that is held out.
pub(super) fn held_out_fraction(bytes: u64, reader: Reader) -> f64 {
    match reader > Reader::Seventh {
        true => VALIDATION_FRACTION.min(MAX_HELD_OUT_BYTES / bytes as f64),
        false => VALIDATION_FRACTION,
    }
}

/// The size of the raw files at `path`.
pub fn raw_bytes(path: &Path, config: &Config) -> Result<u64, Error> {
    let listing = list(path, &cache_folder(config), Reader::Current)?;
    Ok(listing.inputs.iter().filter_map(|input| input.bytes).sum())
}

pub(super) fn list(path: &Path, cache: &Path, reader: Reader) -> Result<Listing, Error> {
    let listing = input::list(&[path.to_owned()], cache, reader)?;
    if let Some(pipe) = listing.inputs.iter().find(|input| input.bytes.is_none()) {
        let what =
            "is a pipe, which a restart cannot read again: use a file, or `elastic data prepare`";
        return Err(Error::input(&pipe.path, what));
    }
    Ok(listing)
}

/// Returns the cache folder for the inputs' `stamp`. Runs `build` under a lock if it is incomplete.
pub(super) fn get_or_build(
    path: &Path,
    config: &Config,
    reader: Reader,
    stamp: impl FnOnce(&[Input]) -> String,
    build: impl FnOnce(&Listing, Staging, &Path) -> Result<(), Error>,
) -> Result<PathBuf, Error> {
    let cache = cache_folder(config);
    let cache = std::path::absolute(&cache).map_err(Error::write(&cache))?;
    let listing = list(path, &cache, reader)?;
    let out = reader.folder(&cache, &stamp(&listing.inputs));
    let is_ready = || {
        let check = |split| TokenFile::open_split(&out, split)?.check_complete();
        Split::ALL.into_iter().try_for_each(check).is_ok()
    };
    if is_ready() {
        return Ok(out);
    }
    let unusable = |why: &dyn std::fmt::Display| {
        Error::input(&cache, format!("cannot be used ({why}): set training.dataset_cache_folder"))
    };
    let staging = Staging::lock(&out).map_err(|error| unusable(&error))?;
    if !staging.is_locked() {
        return Err(unusable(&"its file system has no locks"));
    }
    if !is_ready() {
        build(&listing, staging, &out)?;
    }
    Ok(out)
}
