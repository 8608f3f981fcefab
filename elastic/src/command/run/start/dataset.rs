//! Downloads, tokenizes and checks the data. `Start` says which stored job or checkpoint it continues.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use chat::Prompter;
use common::{console, exit::Exit};
use datasets::{Corpus, Split, TokenFile, mixture};
use hub::tokenizer::Tokenizer;
use job_types::tokens::{self, Header, TOKENIZER_FILE};
use parking_lot::Mutex;
use prepare::{
    cache,
    examples::{self, Counts, Leeway},
};
use settings::{Config, schema::PromptStyle};
use startup::{
    Resolved, Start,
    dataset::{Separator, cache_folder, explain},
    model,
};

use super::reader::Choice;
use crate::{command::ExitError, launch::role};

/// Says if the checkpoint that is continued has read none of the job's datasets.
pub(super) fn other_data_note(config: &Config, start: &Start) -> Option<String> {
    if has_own_reader(config) {
        return None;
    }
    let position = start.position()?;
    let corpus = open(config).ok()?;
    let seq_len = u64::from(config.training.seq_len);
    let files = corpus.train.files().iter();
    let datasets: Vec<u64> = files.map(|file| file.fingerprint(seq_len)).collect();
    (position.step > 0 && position.consumed(&datasets)? == 0).then(|| {
        format!(
            "the steps up to {} read other data, or data that was prepared differently, so \
             training.dataset_path is read from its first sample",
            position.step
        )
    })
}

/// Replaces the datasets of the hub in `training.dataset_path` with their local files. A job that
/// continues another stays on its commits, each of which is recorded as a pin: `DATASET=COMMIT`.
pub(super) fn download(config: &mut Config, start: &Start) -> Result<(), ExitError> {
    if has_own_reader(config) || !config.training.dataset_path.contains(hub::datasets::PREFIX) {
        return Ok(());
    }
    let mut entries = entries(config)?;
    let mut pins = config.training.dataset_commits.0.clone();
    if pins.is_empty() {
        pins = start.dataset_commits().to_vec();
        let is_branch = matches!(start, Start::Branch(_));
        if is_branch && !pins.is_empty() && role().prints_notes() {
            console::err(
                "elastic: note: a branch reads the hub's datasets at the commits of its source: for \
                 newer data, name a commit with @ in training.dataset_path",
            );
        }
    }
    for (_, path) in entries.iter_mut().filter(|(_, path)| hub::datasets::is_path(path)) {
        *path = hub::datasets::fetch(path, &cache_folder(config), &mut pins)?;
    }
    config.training.dataset_commits.0 = pins;
    config.training.dataset_path = joined(&entries);
    Ok(())
}

/// If the job was created while this node downloaded another commit of a dataset, says so.
pub(crate) fn other_commit(resolved: &Resolved) -> Option<String> {
    let mine = &resolved.config.training.dataset_commits.0;
    if mine.is_empty() || resolved.origins.contains_key("training.dataset_commits") {
        return None;
    }
    let is_fresh = false;
    let start = Start::read(&resolved.config, is_fresh);
    let (dataset, commit, theirs) = mine.iter().find_map(|pin| {
        let (dataset, commit) = pin.rsplit_once('=')?;
        let mut recorded = start.dataset_commits().iter().filter_map(|pin| pin.rsplit_once('='));
        let (_, theirs) = recorded.find(|(name, theirs)| *name == dataset && *theirs != commit)?;
        Some((dataset, commit, theirs))
    })?;
    Some(format!(
        "{dataset} changed on the hub while the nodes started: this node has commit {commit:.12}, \
         but the job reads {theirs:.12}. Start this node again{}, and it gets that commit",
        if resolved.is_fresh { " without --fresh" } else { "" }
    ))
}

/// Formats weighted paths as a `training.dataset_path`, which [`entries`] parses.
pub(crate) fn joined(entries: &[(f64, PathBuf)]) -> String {
    let weighted = |(weight, path): &(f64, PathBuf)| format!("{weight}:{}", path.display());
    match entries {
        [(_, path)] => path.display().to_string(),
        entries => entries.iter().map(weighted).collect::<Vec<_>>().join(","),
    }
}

/// A script reads raw files itself. So may a custom worker with no model sizes (`footprint`).
pub(crate) fn has_own_reader(config: &Config) -> bool {
    config.is_script()
        || config.elastic.worker_bin.is_some()
            && config.model.footprint.is_none()
            && !config.sft.enable
}

pub(crate) fn entries(config: &Config) -> Result<Vec<(f64, PathBuf)>> {
    mixture::parse(Path::new(&config.training.dataset_path)).context("training.dataset_path")
}

/// The tokenizer for raw examples.
pub(crate) fn example_tokenizer(config: &Config) -> Result<Tokenizer> {
    let is_byte_model = config.footprint().is_ok_and(|model| model.facts.vocab_size == 256);
    let tokenizer = model_tokenizer(config)?.or(is_byte_model.then_some(Tokenizer::Byte));
    tokenizer.with_context(|| {
        format!("fine-tuning needs a {TOKENIZER_FILE} in model.pretrained or model.hf_assets_path")
    })
}

/// The model's tokenizer, unless the raw text at `path` could not be trained on with it.
pub(crate) fn text_tokenizer(config: &Config, path: &Path) -> Result<Option<Tokenizer>> {
    let tokenizer = model_tokenizer(config)?;
    if Separator::is_needed(config) {
        let known = tokenizer.as_ref().map_or(tokens::Tokenizer::Unknown, Tokenizer::description);
        Separator::of_tokenizer(&known, path)?;
    }
    Ok(tokenizer)
}

pub(super) fn unreadable(error: datasets::Error) -> ExitError {
    let exit = if error.is_transient() { Exit::Failed } else { Exit::Usage };
    ExitError::msg(exit, explain(&error))
}

/// Returns the folder of the prepared examples. It may adapt `seq_len` and the batch in `config`.
fn prepare_examples(
    path: &Path,
    config: &mut Config,
    choice: &Choice,
) -> Result<PathBuf, ExitError> {
    let mut folder = path.to_owned();
    if TokenFile::open_split(path, Split::Train).is_err() {
        let tokenizer = example_tokenizer(config)?;
        let prompter = Prompter::new(config, &tokenizer)?;
        folder = choice.prepare(config, |reader, leeway| {
            examples::prepared(path, config, &tokenizer, &prompter, leeway, reader)
                .map_err(|error| ExitError::new(error.exit(), error))
        })?;
    }
    let held_out = TokenFile::open_split(&folder, Split::Validation).map_err(unreadable)?;
    let seq_len = held_out.seq_len().with_context(|| {
        format!("{} holds tokenized text, but sft.enable needs examples", path.display())
    })?;
    if config.validation.enable && held_out.header().count <= 1 {
        return Err(ExitError::usage(anyhow!(
            "validation.enable needs held-out examples that are not trained on too: set \
             sft.val_split_fraction and name only the training files, or turn it off"
        )));
    }
    if choice.leeway.shrinks || choice.leeway.sampling.is_some() {
        config.training.seq_len = seq_len;
    }
    if config.sft.examples_per_step.is_some() {
        let batch = Counts::of(&folder).and_then(|counts| counts.batch).with_context(|| {
            format!("{} is packed already: sft.examples_per_step needs raw files", path.display())
        })?;
        config.training.global_batch_size = batch as i64;
    }
    Ok(folder)
}

/// Replaces raw files in `training.dataset_path` with their prepared datasets, and compares the
/// tokenizers.
pub(super) fn tokenize(
    config: &mut Config,
    leeway: Leeway,
    start: &Start,
) -> Result<(), ExitError> {
    if has_own_reader(config) {
        return Ok(());
    }
    let mut entries = entries(config)?;
    let mut leeway = leeway;
    if entries.len() > 1 {
        // The datasets of a mixture have one length.
        leeway.shrinks = false;
        leeway.whole_up_to = leeway.whole_up_to.map(|it| it.min(config.training.seq_len as usize));
    }
    let choice = &Choice { start, leeway };
    // The datasets of a mixture share the batch of the one with the longest examples.
    if config.sft.examples_per_step.is_some() && entries.len() > 1 {
        let batch = |(_, path): &(f64, PathBuf)| {
            let mut alone = config.clone();
            prepare_examples(path, &mut alone, choice).map(|_| alone.training.global_batch_size)
        };
        let batches = entries.iter().map(batch).collect::<Result<Vec<_>, _>>()?;
        config.training.global_batch_size = batches.into_iter().max().unwrap_or(-1);
    }
    let is_mixture =
        entries.len() > 1 && !config.sft.enable && model::tokenizer_folder(config).is_none();
    let mut mixed = entries.iter().filter(|_| is_mixture);
    let prepared_tokenizer = mixed.find_map(|(_, path)| Tokenizer::of_dataset(path).ok()?);
    for (_, path) in &mut entries {
        if config.sft.enable {
            *path = prepare_examples(path, config, choice)?;
        } else if cache::is_raw(path).map_err(|error| ExitError::new(error.exit(), error))? {
            let tokenizer = text_tokenizer(config, path)?;
            let with = |tokenizer: &Option<Tokenizer>| {
                choice.prepare(config, |reader, _| {
                    cache::prepared(path, config, tokenizer.clone(), reader)
                        .map_err(|error| ExitError::new(error.exit(), error))
                })
            };
            // Files of token ids need no tokenizer, so the mixture's is only the second choice.
            let may_borrow = tokenizer.is_none() && prepared_tokenizer.is_some();
            *path = with(&tokenizer)
                .or_else(|error| if may_borrow { with(&prepared_tokenizer) } else { Err(error) })?;
        }
    }
    let is_plain = |(_, path): &(f64, PathBuf)| path.join(examples::PLAIN_FILE).exists();
    // Record that no example has a prompt format: exports and `generate` may run without the cache.
    let is_unset =
        config.sft.prompt_style == PromptStyle::Auto && config.sft.chat_template.is_none();
    if is_unset && entries.iter().all(is_plain) {
        config.sft.prompt_style = PromptStyle::Plain;
    }
    config.training.dataset_path = joined(&entries);
    if role().checks_start() {
        check_tokenizers(config, &entries, start)?;
    }
    Ok(())
}

fn model_tokenizer(config: &Config) -> Result<Option<Tokenizer>> {
    Ok(model::tokenizer_folder(config).as_deref().map(Tokenizer::open).transpose()?)
}

/// Compares the datasets' tokenizers with each other and the model's. Unrecorded ones pass.
fn check_tokenizers(config: &Config, entries: &[(f64, PathBuf)], start: &Start) -> Result<()> {
    let mut seen = Vec::new();
    let mut known = entries.iter().filter_map(|(_, path)| {
        let description = hub::tokenizer::describe(path).ok()?.0.tokenizer;
        (!seen.contains(&description)).then(|| seen.push(description))?;
        Some((path.display(), Tokenizer::of_dataset(path).ok()??))
    });
    let Some((first, tokenizer)) = known.next() else { return Ok(()) };
    for (path, other) in known {
        if let Some(how) = tokenizer.difference(&other) {
            bail!(
                "{first} and {path} were prepared with different tokenizers ({how}): prepare all \
                 datasets of a mixture with one"
            );
        }
    }
    // A job that trains already goes on, even if its exports have another tokenizer.
    let is_stored = start.own_job().is_some();
    let model =
        model_tokenizer(config).or_else(|why| if is_stored { Ok(None) } else { Err(why) })?;
    let Some(how) = model.and_then(|model| tokenizer.difference(&model)) else { return Ok(()) };
    let is_pretrained = config.checkpoint.initial_load_in_hf || config.model.pretrained.is_some();
    ensure!(
        is_stored && !is_pretrained,
        "{first} was not prepared with the model's tokenizer ({how}): prepare it with --tokenizer \
         {}, or set training.dataset_path to the raw files{}",
        config.model.hf_assets_path.as_deref().unwrap_or_default(),
        if is_pretrained { "" } else { ". To learn its tokens, leave model.hf_assets_path out" }
    );
    Ok(())
}

/// Refuses data that no worker could train on. Read errors that may pass are left to the workers.
pub(crate) fn check(config: &Config) -> Result<(), ExitError> {
    // A custom worker may not use token files.
    if config.is_script() || config.elastic.worker_bin.is_some() {
        return Ok(());
    }
    let complete = open(config).and_then(|corpus| {
        corpus.files().try_for_each(TokenFile::check_complete)?;
        Ok(corpus)
    });
    let corpus = match complete {
        Err(error) if error.is_transient() => return Ok(()),
        Err(ref error @ datasets::Error::Io { ref source, .. })
            if source.kind() == ErrorKind::InvalidInput =>
        {
            return Err(ExitError::usage(anyhow!(explain(error))));
        }
        corpus => corpus.map_err(|error| ExitError::msg(Exit::DoNotRequeue, explain(&error)))?,
    };
    check_fit(config, &corpus).map_err(ExitError::usage)
}

/// Refuses settings that do not fit intact data.
fn check_fit(config: &Config, corpus: &Corpus) -> Result<()> {
    for (index, file) in corpus.files().enumerate() {
        let (name, Header { count, vocab_size, .. }) = (name(config, file), *file.header());
        if let Some(shape) = config.shape().ok().filter(|s| (s.vocab_size as u64) < vocab_size) {
            bail!(
                "{name} has a vocabulary of {vocab_size} tokens, but model.vocab_size is {}: \
                 raise it, or prepare the data with the model's tokenizer",
                shape.vocab_size
            );
        }
        let seq_len = config.training.seq_len;
        file.check_seq_len(seq_len as usize)?;
        let is_held_out = index >= corpus.train.files().len();
        if count <= u64::from(seq_len) {
            let advice = match is_held_out {
                true => {
                    "use a shorter sequence, turn validation.enable off, or hold out more with \
                     `elastic data prepare --validation-fraction`"
                }
                false => "use more text or a shorter sequence",
            };
            bail!(
                "{name} has {count} tokens, too few for one sample of training.seq_len = \
                 {seq_len}: {advice}"
            );
        }
        let (samples, batch) = ((count - 1) / u64::from(seq_len), config.micro_batch_size());
        if is_held_out && samples < u64::from(batch) {
            bail!(
                "validation.enable needs a micro-batch of {batch} samples, but {name} has \
                 {samples}: hold out more text, or lower training.local_batch_size"
            );
        }
    }
    let lasting = [ErrorKind::InvalidInput, ErrorKind::InvalidData, ErrorKind::NotFound];
    match Separator::of(config) {
        Err(error) if lasting.contains(&error.kind()) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Names `file` in messages. A file in the cache is named after the user's source files.
fn name(config: &Config, file: &TokenFile) -> String {
    let (path, cache) = (file.path(), std::path::absolute(cache_folder(config)));
    let is_cached = cache.is_ok_and(|cache| path.starts_with(cache));
    let folder = if is_cached { path.parent() } else { None };
    let dataset = folder.and_then(|folder| hub::tokenizer::describe(folder).ok());
    let sources = dataset.map(|(dataset, _)| dataset.sources).unwrap_or_default();
    let Some(first) = sources.first() else { return path.display().to_string() };
    let more = if sources.len() > 1 { " and further files" } else { "" };
    let split = path.file_stem().unwrap_or_default().display();
    format!("the {split} split of {}{more}", first.name)
}

/// The digest that workers report for this dataset, in hex.
pub(crate) fn digest(config: &Config) -> Option<String> {
    if config.is_script() {
        return None;
    }
    Some(hex::encode(open(config).ok()?.digest()))
}

/// Opens the data once, so that the agent does not wait for a bucket when it asks for the digest.
pub(crate) fn open(config: &Config) -> Result<Corpus, datasets::Error> {
    static OPENED: Mutex<BTreeMap<(String, bool), Corpus>> = Mutex::new(BTreeMap::new());
    let mut opened = OPENED.lock();
    let key = (config.training.dataset_path.clone(), config.validation.enable);
    if let Some(corpus) = opened.get(&key) {
        return Ok(corpus.clone());
    }
    let corpus = Corpus::open(Path::new(&config.training.dataset_path), config.validation.enable)?;
    Ok(opened.entry(key).or_insert(corpus).clone())
}
