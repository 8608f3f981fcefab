//! Prepares instructions and conversations for supervised fine-tuning, in the format of
//! [`datasets::examples`]. Each record (a row of an input file) is parsed into an example
//! (`record.rs`), tokenized (`encode.rs`) and packed into sequences (`pack.rs`). The result is
//! cached, and every node gets the same bytes from the same files.

mod batch;
mod chats;
mod columns;
mod encode;
mod first;
mod images;
mod kind;
mod litgpt;
mod notes;
mod pack;
mod pairs;
mod record;
mod render;
mod served;
mod show;
mod stops;
#[cfg(test)]
mod tests;
mod turn;
mod unread;

use std::{
    collections::{BTreeSet, HashMap},
    hash::{DefaultHasher, Hash, Hasher},
    num::NonZeroU64,
    path::{Path, PathBuf},
    sync::atomic::AtomicU64,
};

use anyhow::Context;
use chat::Prompter;
use common::{error::describe, print::counted};
use datasets::{
    Split,
    examples::{MASKED, STARTS},
    manifest::Manifest,
    mixture,
};
use hub::tokenizer::{Tokenizer, verbatim};
use job_types::tokens::{Dataset, Source, digest};
use parking_lot::Mutex;
use rayon::prelude::*;
use serde::Serialize;
use settings::{
    Config,
    schema::{LitgptRecords, PromptStyle},
    value::Field,
};
use sha2::{Digest, Sha256};
use startup::dataset::NOTES_FILE;

use self::{
    batch::Batch,
    chats::{Chat, Content, Writer},
    columns::Columns,
    encode::{Encoded, Encoder},
    notes::{Notes, Remark, Remarks},
    pack::{Layout, Packing, Spool},
    record::Forms,
    stops::Stops,
};
pub use self::{
    batch::Counts,
    first::{Traits, question, traits},
    images::Linked,
    show::show,
};
pub(super) use self::{kind::Kind, show::escaped, unread::has_prose};
use super::{
    Error, Reader, cache,
    content::Stored,
    format::{self, Format},
    input::{Input, Listing},
    journal::Journal,
    note,
    records::{self, Object, Place},
    staging::Staging,
    stored,
};

/// Part of the cache key. Keep it: if the same inputs give other tokens, add a [`Reader`] version.
const RECIPE_VERSION: u32 = 1;
/// Limits on the records, and their bytes, that are tokenized in one parallel batch.
const BATCH_RECORDS: usize = 512;
const BATCH_BYTES: usize = 16 << 20;
/// The most tokens of a file that is mostly padding, unless the user has chosen the length.
const MAX_PADDED_TOKENS: usize = 5_000_000_000;
/// An empty file in the dataset's folder, present if no example has a prompt format.
pub const PLAIN_FILE: &str = "plain";

/// A file in the dataset's folder. For each training example, in the order of the token file, it
/// has the number of its record as a little-endian `u32`. Readers before 6 do not write it.
const RECORDS_FILE: &str = "records.u32";

/// The prepared datasets whose notes this process has printed.
static REPORTED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// The settings that the dataset depends on. Their JSON is part of the cache key.
#[derive(Serialize)]
struct Recipe {
    max_len: usize,
    /// Set if examples stay whole. They are packed up to this length, and a longer one is alone in
    /// its sequence, so that it does not enlarge the other steps.
    #[serde(skip_serializing_if = "Option::is_none")]
    packed_len: Option<usize>,
    /// Sequences are as long as the longest example, rounded up to a multiple of this.
    multiple: usize,
    mask_prompt: bool,
    packing: bool,
    validation_fraction: f64,
    /// Validation reads whole micro-batches only.
    validation_batch: usize,
    /// The model's vocabulary size, if the tokenizer has more tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    model_vocab: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    batch: Option<Batch>,
    /// LongRoPE changes its factors beyond this length, which packing alone must not cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    short_context: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    litgpt: Option<LitgptRecords>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sampling: Option<NonZeroU64>,
    /// With the data's path, from which those of its images follow.
    #[serde(skip_serializing_if = "Option::is_none")]
    chats: Option<(Content, PathBuf)>,
    /// Affects only a printed note, so it is not in the cache key.
    #[serde(skip)]
    skips_padding: bool,
    /// The ranks that divide a sequence. A longer sequence than `packed_len` must suit them.
    #[serde(skip)]
    tp_times_cp: usize,
}

/// How the sequence length and the batch size may be adapted to the data.
#[derive(Clone, Copy)]
pub struct Leeway {
    /// Whether sequences may be shorter than `training.seq_len` if all examples are.
    pub shrinks: bool,
    /// An unset global batch size becomes a multiple of this number of sequences.
    pub batch_unit: usize,
    /// For an estimate: keep only one record in so many.
    pub sampling: Option<NonZeroU64>,
    /// If the user has given no length: examples of up to so many tokens stay whole, and a longer
    /// one is refused. Readers before 8 ignore it.
    pub whole_up_to: Option<usize>,
}

/// Prepares the raw files at `path` unless they are cached, and returns the dataset's folder.
pub fn prepared(
    path: &Path,
    config: &Config,
    tokenizer: &Tokenizer,
    prompter: &Prompter,
    Leeway { shrinks, batch_unit, sampling, whole_up_to }: Leeway,
    reader: Reader,
) -> Result<PathBuf, Error> {
    let columns = &config.sft.columns.0;
    let style = config.sft.prompt_style;
    let has_template = prompter.stamp().is_some();
    let forms = Forms { columns: Columns::parse(columns)?, style, prompter, reader };
    if reader == Reader::Legacy && (!columns.is_empty() || style == PromptStyle::Plain) {
        let setting = if columns.is_empty() { "sft.prompt_style = plain" } else { "sft.columns" };
        return Err(Error::Setting(format!(
            "{setting} needs training.dataset_reader = 8, but this job has 1: set that, and \
             add --job.reconfigure, which starts the epoch over, or --fresh"
        )));
    }
    let seq_len = config.training.seq_len as usize;
    let whole_up_to = whole_up_to.filter(|_| reader > Reader::Seventh);
    let max_len = whole_up_to.unwrap_or(seq_len);
    let tp_times_cp = config.parallel().team() as usize;
    let model_vocab = config.shape().ok().map(|shape| shape.vocab_size as u64);
    let recipe = Recipe {
        max_len,
        packed_len: whole_up_to.map(|context| context.min(seq_len)),
        multiple: if shrinks { 16 * tp_times_cp } else { seq_len },
        mask_prompt: config.sft.mask_prompt,
        packing: config.sft.packing,
        validation_fraction: config.sft.val_split_fraction,
        validation_batch: config.micro_batch_size() as usize,
        model_vocab: model_vocab.filter(|size| *size < tokenizer.vocab_size()),
        batch: Batch::of(config, batch_unit),
        short_context: (config.model.longrope_original_seq_len.map(|it| it as usize))
            .filter(|it| *it < max_len),
        litgpt: if reader > Reader::Third { config.sft.litgpt_records } else { None },
        sampling,
        chats: Content::of(config).map(|it| (it, std::path::absolute(path).unwrap_or_default())),
        skips_padding: startup::dataset::compaction(config).is_some(),
        tp_times_cp,
    };
    let cache_key = |inputs: &[Input]| {
        let inputs: Vec<_> = inputs.iter().map(|input| &input.stamp).collect();
        let tokenizer = tokenizer.description();
        let template = prompter.stamp();
        let mut all = serde_json::json!([RECIPE_VERSION, recipe, tokenizer, template, inputs]);
        if reader != Reader::Legacy {
            all = serde_json::json!([all, columns, style.text()]);
            // Earlier releases wrote no `PLAIN_FILE`.
            if style == PromptStyle::Auto {
                all = serde_json::json!([all, PLAIN_FILE]);
            }
        }
        hex::encode(&Sha256::digest(all.to_string())[..16])
    };
    cache::get_or_build(path, config, reader, cache_key, |listing, staging, out| {
        mark_reported(out);
        let style = match style {
            PromptStyle::Plain => "no prompt format",
            _ if has_template => "the chat template",
            _ => "Alpaca's prompt",
        };
        note(&format!("tokenizing {} with {style}", path.display()));
        let legacy = (reader == Reader::Legacy).then(|| Prompter::new(config, tokenizer));
        let spool = || Spool::new(staging.path()).map_err(Error::write(staging.path()));
        let mut builder = Builder {
            recipe: &recipe,
            forms: &forms,
            encoder: Encoder {
                tokenizer,
                prompter,
                endings: prompter.endings(),
                stops: Stops::new(prompter, tokenizer),
                reader,
                prefix: verbatim::prefix(tokenizer),
                max_len,
            },
            legacy: legacy.transpose().map_err(Error::Setup)?.map(Prompter::legacy),
            spools: [spool()?, spool()?],
            chats: recipe
                .chats
                .as_ref()
                .map(|_| Writer::new(out))
                .transpose()
                .map_err(Error::write(out))?,
            staging,
            notes: Notes::default(),
            unseen: forms.columns.named(),
            is_plain: true,
            records: 0,
            numbers: HashMap::new(),
            latest: None,
            seen: 0,
        };
        listing.check_splits(reader)?;
        let (sources, mut lines) = builder.read_all(listing)?;
        if reader > Reader::Seventh {
            if let Some(why) = builder.notes.refusal(path, max_len, &forms.columns) {
                return Err(Error::input(path, why));
            }
            if let Some(why) = whole_up_to.and_then(|limit| builder.notes.too_long(limit)) {
                return Err(Error::input(path, why));
            }
            // The datasets of a mixture share the setting, but not their columns.
            let is_mixture = mixture::parse(Path::new(&config.training.dataset_path))
                .is_ok_and(|entries| entries.len() > 1);
            if let Some(column) = builder.unseen.first().filter(|_| !is_mixture) {
                let why = format!(
                    "has no column {column:?}: correct it in sft.columns, or leave that pair out"
                );
                return Err(Error::input(path, why));
            }
            if let Some(why) = whole_up_to.and(builder.long_factors_note()) {
                return Err(Error::Setting(format!("{why}. To keep them, set it to {max_len}")));
            }
            lines.extend(builder.drop_trained_copies());
        }
        let unseen = |column| format!("sft.columns names {column:?}, which no record has");
        lines.extend(builder.unseen.iter().map(unseen).chain(builder.notes.lines(max_len)));
        lines.extend(builder.long_factors_note());
        lines.extend(recipe.packed_len.and_then(|usual| builder.notes.longest_beyond(usual)));
        lines.iter().for_each(|line| note(line));
        builder.check(path)?;
        let lines = [builder.notes.totals()].into_iter().chain(lines);
        let file = out.join(NOTES_FILE);
        let text = String::from_iter(lines.map(|line| escaped(&line) + "\n"));
        std::fs::write(&file, text).map_err(Error::write(&file))?;
        if builder.is_plain {
            std::fs::write(out.join(PLAIN_FILE), "").map_err(Error::write(out))?;
        }
        if let Some(writer) = builder.chats.take() {
            let held_out = builder.spools[Split::Validation as usize].records();
            writer.finish(|number| held_out.contains(&number)).map_err(Error::write(out))?;
        }
        builder.publish(tokenizer, sources, out)
    })
}

/// Prints the notes of a dataset that [`prepared`] has found in the cache.
pub fn report(folder: &Path) {
    if mark_reported(folder) {
        let notes = std::fs::read_to_string(folder.join(NOTES_FILE)).unwrap_or_default();
        // The first line has the totals.
        notes.lines().skip(1).for_each(note);
    }
}

/// Returns true on the first call for a folder.
fn mark_reported(folder: &Path) -> bool {
    REPORTED.lock().insert(folder.to_owned())
}

struct Builder<'a> {
    recipe: &'a Recipe,
    forms: &'a Forms<'a>,
    encoder: Encoder<'a>,
    /// Set for [`Reader::Legacy`].
    legacy: Option<Prompter<'a>>,
    /// The tokenized examples, indexed by [`Split`].
    spools: [Spool; 2],
    chats: Option<Writer>,
    staging: Staging,
    notes: Notes,
    /// The columns of `sft.columns` that no record has had so far.
    unseen: Vec<&'a str>,
    /// See [`PLAIN_FILE`].
    is_plain: bool,
    /// The number of records that have given examples. From reader 8 on, copies do not count.
    records: u32,
    /// The number of each such record, by the hash of its tokens.
    numbers: HashMap<u64, u32>,
    /// The number of the latest record, if it has given examples.
    latest: Option<u32>,
    /// The number of records that were read, also if the sample leaves them out.
    seen: u64,
}

/// Chooses one record in each run of `one_in`. Its place varies, because data may be periodic.
fn is_sampled(index: u64, one_in: NonZeroU64) -> bool {
    let place = (index / one_in).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    index % one_in == place % one_in
}

enum Record {
    Current(Object),
    /// A further record that `sft.litgpt_records` has made of the same row. It joins that split.
    Part(Object),
    Legacy(stored::Record),
}

impl Builder<'_> {
    /// Reads all inputs. Returns their names and hashes, and notes for the user.
    fn read_all(&mut self, listing: &Listing) -> Result<(Vec<Source>, Vec<String>), Error> {
        let (inputs, has_chats) = (&listing.inputs, self.chats.is_some());
        // The legacy reader holds out whole files by their names: their fraction is 1 or 0.
        let is_split = self.legacy.is_some()
            && inputs.iter().any(stored::is_held_out)
            && !inputs.iter().all(stored::is_held_out);
        let read = |input: &Input| match is_split {
            true => self.read(input, f64::from(stored::is_held_out(input))),
            false => self.read(input, input.fraction(self.recipe.validation_fraction)),
        };
        let sources = inputs
            .iter()
            .filter(|it| !(has_chats && it.is_image()))
            .map(read)
            .collect::<Result<_, _>>()?;
        Ok((sources, if is_split { Vec::new() } else { listing.notes() }))
    }

    /// Reads a file, and holds out this `fraction` of it.
    fn read(&mut self, input: &Input, fraction: f64) -> Result<Source, Error> {
        let progress = AtomicU64::new(0);
        let scratch = self.staging.path().to_owned();
        let mut stored = Stored::open(input, &progress)?;
        let fields = match self.chats {
            Some(_) => self.forms.columns.with_chats(),
            None => self.forms.columns.all(self.forms.reader),
        };
        let first = fields.first().copied().unwrap_or_default();
        let (format, content) = format::detect(stored.content(&scratch)?, input.format, first)?;
        let Format::Records(table) = format else {
            let what = "has no records: fine-tuning reads JSON, JSON Lines, CSV, Parquet or Arrow; \
                        to train on plain text, remove the whole [sft] section from a job file of \
                        `elastic init --finetune`, and start it with `elastic run`";
            return Err(Error::input(&input.path, what));
        };
        let reader = self.forms.reader;
        let litgpt = self.recipe.litgpt;
        let is_legacy = self.legacy.is_some();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let mut push = |place, record, bytes| {
            self.seen += 1;
            if self.recipe.sampling.is_some_and(|one_in| !is_sampled(self.seen - 1, one_in)) {
                return Ok(());
            }
            batch.push((place, record));
            batch_bytes += bytes;
            if batch.len() < BATCH_RECORDS && batch_bytes < BATCH_BYTES {
                return Ok(());
            }
            batch_bytes = 0;
            self.add(&std::mem::take(&mut batch), &input.path, fraction)
        };
        if is_legacy {
            let mut sink = |place, values, json: &[u8]| {
                let record = stored::Record { values, json: json.to_vec() };
                push(place, Record::Legacy(record), json.len())
            };
            records::read(table, content, &stored::FIELDS, reader, &mut sink)?;
        } else {
            records::read_objects(table, content, &fields, reader, &mut |place, object, bytes| {
                let Some(kind) = litgpt else { return push(place, Record::Current(object), bytes) };
                let records = litgpt::records(kind, &object).context("cannot be used");
                let records = records.map_err(|error| place.error(&input.path, describe(error)))?;
                records.into_iter().enumerate().try_for_each(|(at, object)| {
                    let is_part = at > 0 && reader > Reader::Fifth;
                    push(place, if is_part { Record::Part } else { Record::Current }(object), bytes)
                })
            })?;
        }
        self.add(&batch, &input.path, fraction)?;
        stored.finish()
    }

    fn add(&mut self, batch: &[(Place, Record)], path: &Path, fraction: f64) -> Result<(), Error> {
        let Self { forms, encoder, .. } = &*self;
        let Recipe { max_len, mask_prompt, chats, .. } = self.recipe;
        let prompter = self.legacy.as_ref().unwrap_or(encoder.prompter);
        let encode = |(_, record): &(Place, Record)| {
            let mut remarks = Remarks::new();
            let mut lines = Vec::new();
            let encoded = match (record, chats) {
                (Record::Current(fields), Some((content, _))) => {
                    let Chat { examples, lines: found } =
                        content.read(forms, encoder, fields, &mut remarks)?;
                    lines = found;
                    encoder.encode_all(&examples, &mut remarks)?
                }
                (Record::Current(fields) | Record::Part(fields), _) => {
                    encoder.encode(&forms.example(fields, &mut remarks)?, &mut remarks)?
                }
                (Record::Legacy(record), _) => {
                    let sequences = prompter.encode(&record.example()?)?;
                    // The legacy reader compares no prompts, so the later rules find that warning.
                    let values = record.values.iter().map(|it| minijinja::value::Serde(it).into());
                    let fields = stored::FIELDS.map(String::from).into_iter().zip(values);
                    let example = forms.example(&Object::from_iter(fields), &mut remarks);
                    let _ = example.and_then(|it| encoder.encode(&it, &mut remarks));
                    remarks.retain(|it| matches!(it, Remark::OtherPrompt { .. }));
                    Encoded { sequences, ..Encoded::default() }
                }
            };
            anyhow::Ok((encoded, lines, remarks))
        };
        let encoded: Vec<_> = batch.par_iter().map(encode).collect();
        for ((place, record), outcome) in batch.iter().zip(encoded) {
            self.latest.take_if(|_| !matches!(record, Record::Part(_)));
            if let Record::Current(fields) | Record::Part(fields) = record {
                self.unseen.retain(|name| !fields.iter().any(|it| records::is_named(&it.0, name)));
            }
            let outcome = outcome.map_err(|error| {
                let mut message = describe(error);
                if let Some(column) = self.unseen.first() {
                    message = format!("it lacks the column {column:?} of sft.columns; {message}");
                }
                place.error(path, format!("cannot be used: {}", escaped(&message)))
            });
            let (Encoded { mut sequences, is_cut, has_excluded, is_plain }, lines, mut remarks) =
                outcome?;
            let is_long = is_cut || sequences.iter().any(|tokens| tokens.len() > *max_len);
            sequences.iter_mut().for_each(|tokens| tokens.truncate(*max_len));
            // The first token is never predicted, so it does not count as a response.
            sequences.retain(|tokens| tokens.iter().skip(1).any(|(_, is_response)| *is_response));
            remarks.extend(match (sequences.is_empty(), is_long) {
                _ if matches!(remarks.first(), Some(Remark::Rejected(_))) => None,
                _ if remarks.contains(&Remark::EqualSides) => None,
                (true, true) => Some(Remark::TooLong),
                (true, false) => Some(Remark::WithoutResponse),
                (false, _) => is_long.then_some(Remark::Truncated),
            });
            let is_meant = |column: &str| self.forms.columns.is_off(column);
            remarks.retain(|remark| !remark.doubted_column().is_some_and(is_meant));
            self.notes.add(remarks, *place, path);
            if sequences.is_empty() {
                continue;
            }
            let number = self.latest.unwrap_or_else(|| self.number_of(&(&sequences, &lines)));
            self.latest = Some(number);
            // Rounding up gives even a small file a validation set.
            let held_out = |records: u32| (f64::from(records) * fraction).ceil();
            let is_held_out = held_out(number) < held_out(number.saturating_add(1));
            let split = if is_held_out { Split::Validation } else { Split::Train };
            if let Some(writer) = &mut self.chats {
                let added = writer.add(
                    &lines,
                    (split, number),
                    path,
                    format!("{place} of {}", path.display()),
                );
                added.map_err(|error| {
                    place.error(path, format!("cannot be used: {}", escaped(&describe(error))))
                })?;
            }
            self.notes.kept += 1;
            self.notes.measure(sequences.iter().map(Vec::len).max().unwrap_or(0), *place, path);
            self.is_plain &= is_plain;
            for tokens in sequences {
                let flagged = |(id, is_response): (u32, bool)| {
                    if is_response || !(*mask_prompt || has_excluded) { id } else { id | MASKED }
                };
                let mut tokens: Vec<u32> = tokens.into_iter().map(flagged).collect();
                tokens[0] |= STARTS | MASKED;
                let spool = &mut self.spools[split as usize];
                spool.push(&tokens, number).map_err(Error::write(self.staging.path()))?;
            }
        }
        Ok(())
    }

    /// The number of a new record, which decides its split. A copy gets that of the original.
    fn number_of(&mut self, sequences: &impl Hash) -> u32 {
        let mut number = self.records;
        if self.forms.reader > Reader::Seventh {
            let mut hasher = DefaultHasher::new();
            sequences.hash(&mut hasher);
            number = *self.numbers.entry(hasher.finish()).or_insert(number);
        }
        self.records = self.records.max(number.saturating_add(1));
        number
    }

    /// Removes the records of held-out files that are also trained on, and returns a note.
    fn drop_trained_copies(&mut self) -> Option<String> {
        let [trained, held_out] = &mut self.spools;
        let dropped = held_out.remove_records_of(trained);
        let examples = counted(dropped, "held-out example");
        (dropped > 0)
            .then(|| format!("left {examples} out of validation, as copies are trained on"))
    }

    /// A note if long examples force LongRoPE's long factors on the short examples too.
    fn long_factors_note(&self) -> Option<String> {
        let short = self.recipe.short_context?;
        let lengths = || self.spools.iter().flat_map(Spool::lengths);
        let long = lengths().filter(|length| *length > short).count();
        let others = lengths().count() - long;
        (long > 0 && others > 0).then(|| {
            format!(
                "the whole job uses LongRoPE's long factors because of {} of more than {short} \
                 tokens, but transformers uses the short ones for the other {others}: to truncate \
                 the long ones instead, set training.seq_len to {short}",
                counted(long, "example")
            )
        })
    }

    /// Fails if nothing is left to train on.
    fn check(&self, path: &Path) -> Result<(), Error> {
        let why = match (self.notes.kept, self.notes.count(&Remark::TooLong)) {
            _ if self.spools[Split::Train as usize].lengths().next().is_some() => return Ok(()),
            (0, 0) => "no record has a response",
            (0, _) => "raise training.seq_len",
            _ => "all are held out for validation; lower sft.val_split_fraction",
        };
        Err(Error::input(path, format!("has no example to train on: {why}")))
    }

    /// Refuses a token file that a few long examples would fill with padding. `sequences` is their
    /// number, if a batch has fixed it.
    fn check_padding(
        &self,
        seq_len: usize,
        room: usize,
        sequences: Option<usize>,
    ) -> Result<(), Error> {
        let trained = &self.spools[Split::Train as usize];
        let tokens = trained.lengths().sum::<usize>();
        let unpacked = trained.lengths().len();
        let packed = if self.recipe.packing { unpacked.min(tokens / room) } else { unpacked };
        let one_in = self.recipe.sampling.map_or(1, |it| it.get() as usize);
        let stored = sequences.unwrap_or(packed) * seq_len;
        if stored * one_in <= MAX_PADDED_TOKENS || stored <= 4 * tokens {
            return Ok(());
        }
        Err(Error::Setting(format!(
            "{}, so the prepared data would take {} GB: remove the longest records, or set \
             training.seq_len to the length at which to truncate them",
            self.notes.longest_beyond(room).unwrap_or_default(),
            4 * stored * one_in / 1_000_000_000
        )))
    }

    /// Chooses the sequence length, packs both splits into token files, and publishes the dataset.
    fn publish(
        mut self,
        tokenizer: &Tokenizer,
        sources: Vec<Source>,
        out: &Path,
    ) -> Result<(), Error> {
        let recipe = self.recipe;
        let fits = |size: &u64| self.spools.iter().all(|it| u64::from(it.highest_id) < *size);
        let vocab_size = recipe.model_vocab.filter(fits).unwrap_or_else(|| tokenizer.vocab_size());
        let longest = self.spools.iter().flat_map(Spool::lengths).max().unwrap_or(1);
        let trained = &self.spools[Split::Train as usize];
        let usual = recipe.packed_len.unwrap_or(recipe.max_len);
        let (limit, multiple) = match longest > usual {
            true => (recipe.max_len, 16 * recipe.tp_times_cp),
            false => (usual, recipe.multiple),
        };
        let short = recipe.short_context.filter(|it| longest <= *it && *it < limit);
        let max_len = if multiple < limit { short.unwrap_or(limit) } else { limit };
        let room = usual.min(max_len);
        if let Some(short) = short.filter(|it| *it < max_len) {
            note(&format!(
                "training.seq_len = {max_len} selects LongRoPE's long factors, but transformers uses \
                 the short ones for these examples: lower it to {short}"
            ));
        }
        let fitted = recipe.batch.map(|batch| batch.fit(trained, room)).transpose()?;
        let batch = fitted.map(|fit| fit.sequences_per_step);
        Counts { examples: trained.lengths().len(), batch }.write(out)?;
        let longest = fitted.map_or(longest, |fit| fit.longest.max(longest));
        let seq_len = longest.next_multiple_of(multiple).min(max_len);
        if seq_len > usual {
            self.check_padding(seq_len, room, fitted.map(|fit| fit.sequences_per_epoch))?;
        }
        let mut write = |split: Split, packing, batch| {
            let path = self.staging.path().join(split.shard_file(0));
            let layout = Layout { vocab_size, seq_len, room: room.min(seq_len), packing, batch };
            self.spools[split as usize].write(&path, layout).map_err(Error::write(&path))
        };
        let configured = if recipe.packing { Packing::Tight } else { Packing::None };
        let packing = fitted.map_or(configured, |fit| Packing::Even(fit.sequences_per_epoch));
        let (train, records) = write(Split::Train, packing, 1)?;
        let (validation, _) = write(Split::Validation, configured, recipe.validation_batch)?;
        if self.forms.reader > Reader::Fifth {
            let bytes = Vec::from_iter(records.into_iter().flat_map(u32::to_le_bytes));
            std::fs::write(out.join(RECORDS_FILE), bytes).map_err(Error::write(out))?;
        }
        let [trained, held_out] = &self.spools;
        let full = 100.0 * trained.lengths().sum::<usize>() as f64 / train.count as f64;
        let padding = match recipe.skips_padding {
            true => "whose padding is skipped".into(),
            false => format!("{full:.0} % full"),
        };
        if recipe.chats.is_none() {
            note(&format!(
                "{} in {} of {seq_len} tokens, {padding}; {} held out",
                counted(trained.lengths().len(), "example"),
                counted(train.count as usize / seq_len, "sequence"),
                held_out.lengths().len(),
            ));
        }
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
        let manifest = Manifest::new(vec![train], vec![validation]);
        self.staging.publish(&manifest, &dataset, tokenizer.json())
    }
}
