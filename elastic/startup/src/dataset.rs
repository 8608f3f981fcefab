//! What the commands and the workers need to know about `training.dataset_path`.

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use anyhow::{Result, anyhow, bail};
use datasets::{Compaction, mixture};
use hub::tokenizer::describe;
use job_types::tokens::{DATASET_FILE, Tokenizer};
use settings::{Config, schema::MaskType};

/// A file beside prepared examples that reports kept, dropped and truncated records.
pub const NOTES_FILE: &str = "records.txt";
/// The start of its line about an example of unusual length.
pub const LONGEST_EXAMPLE: &str = "the longest example has";

const DOCUMENT_MASK: &str = "model.attn_mask_type = block_causal";

/// The length and place of an unusually long example that has set the job's sequence length.
pub(crate) fn longest_example(config: &Config) -> Option<String> {
    let file = Path::new(&config.training.dataset_path).join(NOTES_FILE);
    let notes = std::fs::read_to_string(file).ok()?;
    notes.lines().find(|line| line.starts_with(LONGEST_EXAMPLE)).map(Into::into)
}

/// The token that separates the documents of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Separator {
    /// The token ends each document.
    Last(u32),
    /// The token begins each document.
    First(u32),
}

impl Separator {
    /// Whether the job needs one. Fine-tuning examples carry their own boundaries.
    #[must_use]
    pub fn is_needed(config: &Config) -> bool {
        config.model.attn_mask_type == MaskType::BlockCausal && !config.sft.enable
    }

    /// The separator of the dataset at `path`, which has this tokenizer.
    pub fn of_tokenizer(tokenizer: &Tokenizer, path: &Path) -> Result<Self> {
        match *tokenizer {
            Tokenizer::File { eos: Some(eos), .. } => Ok(Self::Last(eos)),
            Tokenizer::File { bos: Some(bos), .. } => Ok(Self::First(bos)),
            _ => bail!(
                "{DOCUMENT_MASK}: no token ends or begins the documents of {}: use a tokenizer \
                 that has one, or change the setting to causal",
                path.display()
            ),
        }
    }

    /// The separator of a job's prepared datasets, if it needs one. An error that does not come from
    /// reading has the kind [`ErrorKind::InvalidInput`].
    pub fn of(config: &Config) -> io::Result<Option<Self>> {
        if !Self::is_needed(config) {
            return Ok(None);
        }
        let invalid =
            |error| io::Error::new(ErrorKind::InvalidInput, common::error::describe(error));
        let entries = mixture::parse(Path::new(&config.training.dataset_path))?;
        let mut found = None;
        for (_, path) in &entries {
            let (dataset, _) = describe(path).map_err(|error| {
                let file = path.join(DATASET_FILE);
                let message = format!("{DOCUMENT_MASK}: {}: {error}", file.display());
                io::Error::new(error.kind(), message)
            })?;
            let own = Self::of_tokenizer(&dataset.tokenizer, path).map_err(invalid)?;
            if *found.get_or_insert(own) != own {
                return Err(invalid(anyhow!(
                    "{DOCUMENT_MASK}: {} and {} separate documents with different tokens: prepare \
                     them with one tokenizer",
                    entries[0].1.display(),
                    path.display()
                )));
            }
        }
        Ok(found)
    }
}

/// `training.dataset_cache_folder` or its default.
#[must_use]
pub fn cache_folder(config: &Config) -> PathBuf {
    if let Some(folder) = &config.training.dataset_cache_folder {
        return folder.into();
    }
    let xdg = std::env::var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty());
    let cache = xdg.map(PathBuf::from).or_else(|| Some(std::env::home_dir()?.join(".cache")));
    cache.unwrap_or_else(std::env::temp_dir).join("elastic/datasets")
}

/// The message for a dataset that does not open.
#[must_use]
pub fn explain(error: &datasets::Error) -> String {
    match error {
        datasets::Error::Io { path, .. } if error.is_missing() => {
            // The user named the folder, or a raw file, and not the token file in it.
            let is_absent =
                |it: &&Path| !dcp::storage::is_url(it) && !Path::new(".").join(it).exists();
            let name = path.parent().filter(is_absent).unwrap_or(path).display().to_string();
            // A node whose disk is not mounted must not turn to the hub by itself.
            let on_hub = hub::datasets::is_bare_name(&name)
                .then(|| format!(". On the hub, its name is {}{name}", hub::datasets::PREFIX));
            format!(
                "no dataset: {name} does not exist; set training.dataset_path to your data files, \
                 or to the folder written by `elastic data prepare TEXT --out DIR`{}",
                on_hub.unwrap_or_default()
            )
        }
        _ => error.to_string(),
    }
}

/// How the engine removes the padding from micro-batches of examples, if the model lets it.
#[must_use]
pub fn compaction(config: &Config) -> Option<Compaction> {
    config.footprint().is_ok_and(|model| model.facts.context_parallel).then(|| {
        let seq_len = config.training.seq_len as usize;
        let sequences = config.micro_batch_size() as usize;
        let expert_groups = config.expert_batches() as usize;
        let ranks_per_stage = config.parallel().team() as usize;
        let context_degree = config.parallelism.context_parallel_degree as usize;
        Compaction::new(seq_len, sequences, expert_groups, ranks_per_stage, context_degree)
    })
}
