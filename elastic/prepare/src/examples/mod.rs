//! Prepares instructions and conversations for supervised fine-tuning, in the format of
//! [`datasets::examples`]. Every node gets the same bytes from the same files.

mod pack;
mod record;

use std::{
    path::{Path, PathBuf},
    sync::atomic::AtomicU64,
};

use common::print::counted;
use config::{Config, chat::Prompter};
use datasets::{
    Split,
    examples::{MASKED, STARTS},
    manifest::Manifest,
};
use hub::tokenizer::Tokenizer;
use job::tokens::{Dataset, Source, digest};
use rayon::prelude::*;
use serde::Serialize;
use sha2::{Digest, Sha256};

use self::{
    pack::{Layout, Spool},
    record::{FIELDS, Record},
};
use super::{
    Error, cache,
    content::Stored,
    format::{self, Format},
    input::{Input, Listing},
    journal::Journal,
    note,
    records::{self, Place},
    staging::Staging,
};

/// Raise it when the same inputs give other tokens.
const RECIPE_VERSION: u32 = 1;
/// Records that are tokenized in parallel.
const BATCH: usize = 512;

/// The settings that the dataset depends on.
#[derive(Serialize)]
struct Recipe {
    max_len: usize,
    /// Sequences are as long as the longest example, rounded up to a multiple of this.
    multiple: usize,
    mask_prompt: bool,
    packing: bool,
    validation_fraction: f64,
    /// Validation reads whole micro-batches only.
    validation_batch: usize,
}

/// The folder with the examples of the raw files at `path`. With `shrinks`, `training.seq_len` is
/// only an upper limit.
pub fn prepared(
    path: &Path,
    config: &Config,
    tokenizer: &Tokenizer,
    prompter: &Prompter,
    shrinks: bool,
) -> Result<PathBuf, Error> {
    let (max_len, mesh) = (config.training.seq_len as usize, config.parallel());
    let recipe = Recipe {
        max_len,
        multiple: if shrinks { 16 * mesh.team() as usize } else { max_len },
        mask_prompt: config.sft.mask_prompt,
        packing: config.sft.packing,
        validation_fraction: config.sft.val_split_fraction,
        validation_batch: config.micro_batch_size() as usize,
    };
    let stamp = |inputs: &[Input]| {
        let inputs: Vec<_> = inputs.iter().map(|input| &input.stamp).collect();
        let all = serde_json::json!([
            RECIPE_VERSION,
            recipe,
            tokenizer.description(),
            prompter.stamp(),
            inputs
        ]);
        hex::encode(&Sha256::digest(all.to_string())[..16])
    };
    cache::get_or_build(path, config, stamp, |listing, staging, _| {
        let style =
            if prompter.stamp().is_some() { "the chat template" } else { "Alpaca's prompt" };
        note(&format!("tokenizing {} with {style}", path.display()));
        let spool = || Spool::new(staging.path()).map_err(Error::write(staging.path()));
        let mut builder = Builder {
            recipe: &recipe,
            prompter,
            spools: [spool()?, spool()?],
            staging,
            counts: Counts::default(),
        };
        let sources = builder.read_all(listing)?;
        builder.check(path)?;
        builder.publish(tokenizer, sources)
    })
}

struct Builder<'a> {
    recipe: &'a Recipe,
    prompter: &'a Prompter<'a>,
    spools: [Spool; 2],
    staging: Staging,
    counts: Counts,
}

/// Numbers of records.
#[derive(Default)]
struct Counts {
    kept: usize,
    truncated: usize,
    without_response: usize,
    /// Those whose response begins beyond the sequence length.
    too_long: usize,
}

impl Builder<'_> {
    fn read_all(&mut self, listing: &Listing) -> Result<Vec<Source>, Error> {
        let inputs = &listing.inputs;
        let is_split = inputs.iter().any(is_held_out) && !inputs.iter().all(is_held_out);
        if !is_split {
            listing.report();
        }
        let read = |input: &Input| match (is_split, is_held_out(input)) {
            (true, true) => {
                note(&format!(
                    "{} is validation data, in place of sft.val_split_fraction",
                    input.path.display()
                ));
                self.read(input, 1.0)
            }
            (true, false) => self.read(input, 0.0),
            (false, _) => self.read(input, self.recipe.validation_fraction),
        };
        inputs.iter().map(read).collect()
    }

    /// Reads a file, and holds out this `fraction` of it.
    fn read(&mut self, input: &Input, fraction: f64) -> Result<Source, Error> {
        let (progress, scratch) = (AtomicU64::new(0), self.staging.path().to_owned());
        let mut stored = Stored::open(input, &progress)?;
        let (format, content) = format::detect(stored.content(&scratch)?, input.format, FIELDS[0])?;
        let Format::Records(table) = format else {
            let what = "has no records: fine-tuning reads JSON, JSON Lines, CSV, Parquet or Arrow; \
                        train on plain text with `elastic run`, without sft.enable";
            return Err(Error::input(&input.path, what));
        };
        let mut batch = Vec::new();
        records::read_with_json(table, content, &FIELDS, &mut |place, values, json| {
            batch.push((place, Record { values, json: json.to_vec() }));
            if batch.len() < BATCH {
                return Ok(());
            }
            self.add(&std::mem::take(&mut batch), &input.path, fraction)
        })?;
        self.add(&batch, &input.path, fraction)?;
        stored.finish()
    }

    fn add(&mut self, batch: &[(Place, Record)], path: &Path, fraction: f64) -> Result<(), Error> {
        let (prompter, Recipe { max_len, mask_prompt, .. }) = (self.prompter, self.recipe);
        let encoded: Vec<_> =
            batch.par_iter().map(|(_, record)| prompter.encode(&record.example()?)).collect();
        for ((place, _), sequences) in batch.iter().zip(encoded) {
            let mut sequences =
                sequences.map_err(|why| place.error(path, format!("cannot be used: {why}")))?;
            let is_long = sequences.iter().any(|tokens| tokens.len() > *max_len);
            sequences.iter_mut().for_each(|tokens| tokens.truncate(*max_len));
            sequences.retain(|tokens| tokens.iter().skip(1).any(|(_, is_response)| *is_response));
            let counts = &mut self.counts;
            if sequences.is_empty() {
                counts.too_long += usize::from(is_long);
                counts.without_response += usize::from(!is_long);
                continue;
            }
            // Rounding up gives even a small file a validation set.
            let held_out = |records: usize| (records as f64 * fraction).ceil();
            let split = if held_out(counts.kept) < held_out(counts.kept + 1) {
                Split::Validation
            } else {
                Split::Train
            };
            counts.kept += 1;
            counts.truncated += usize::from(is_long);
            for tokens in sequences {
                let flagged = |(id, is_response): (u32, bool)| {
                    if is_response || !mask_prompt { id } else { id | MASKED }
                };
                let mut tokens: Vec<u32> = tokens.into_iter().map(flagged).collect();
                tokens[0] |= STARTS | MASKED;
                self.spools[split as usize]
                    .push(&tokens)
                    .map_err(Error::write(self.staging.path()))?;
            }
        }
        Ok(())
    }

    /// Reports what was left out, and fails if that was everything.
    fn check(&self, path: &Path) -> Result<(), Error> {
        let Counts { kept, truncated, without_response, too_long } = self.counts;
        let limit = format!("training.seq_len = {}", self.recipe.max_len);
        let lines = [
            (without_response, "skipped", "without a response".to_owned()),
            (too_long, "skipped", format!("whose prompt alone fills {limit}")),
            (truncated, "truncated", format!("to {limit}")),
        ];
        for (count, verb, why) in lines.iter().filter(|(count, ..)| *count > 0) {
            note(&format!("{verb} {} {why}", counted(*count, "record")));
        }
        let why = match (kept, too_long) {
            _ if self.spools[Split::Train as usize].lengths().next().is_some() => return Ok(()),
            (0, 0) => "no record has a response",
            (0, _) => "raise training.seq_len",
            _ => "all are held out for validation; lower sft.val_split_fraction",
        };
        Err(Error::input(path, format!("has no example to train on: {why}")))
    }

    fn publish(mut self, tokenizer: &Tokenizer, sources: Vec<Source>) -> Result<(), Error> {
        let (recipe, vocab_size) = (self.recipe, tokenizer.vocab_size());
        let longest = self.spools.iter().flat_map(Spool::lengths).max().unwrap_or(1);
        let seq_len = longest.next_multiple_of(recipe.multiple).min(recipe.max_len);
        let mut write = |split: Split, batch| {
            let path = self.staging.path().join(split.shard_file(0));
            let layout = Layout { vocab_size, seq_len, packing: recipe.packing, batch };
            self.spools[split as usize].write(&path, layout).map_err(Error::write(&path))
        };
        let (train, validation) =
            (write(Split::Train, 1)?, write(Split::Validation, recipe.validation_batch)?);
        let [trained, held_out] = &self.spools;
        note(&format!(
            "{} in {} of {seq_len} tokens, {:.0} % full; {} held out",
            counted(trained.lengths().len(), "example"),
            counted(train.count as usize / seq_len, "sequence"),
            100.0 * trained.lengths().sum::<usize>() as f64 / train.count as f64,
            held_out.lengths().len(),
        ));
        let dataset = Dataset {
            digest: hex::encode(digest(&train, &validation)),
            tokenizer: tokenizer.description(),
            vocab_size,
            train_tokens: train.count,
            validation_tokens: validation.count,
            sources,
        };
        self.staging.remove_old_dataset()?;
        Journal::default().save(self.staging.path())?;
        self.staging.publish(
            &Manifest::new(vec![train], vec![validation]),
            &dataset,
            tokenizer.json(),
        )
    }
}

/// Whether a file is named like `val.json` or `test-00000-of-00001.parquet`.
fn is_held_out(input: &Input) -> bool {
    let name = input.path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    matches!(
        name.split(|c: char| !c.is_alphabetic()).next(),
        Some("val" | "valid" | "validation" | "test")
    )
}
