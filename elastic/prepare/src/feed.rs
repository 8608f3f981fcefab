//! Splits an input file into batches for the tokenizer threads, and assigns text to training or
//! validation. Batches depend only on the input, so a resumed run can skip them by count.

use datasets::Split;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    Error, Reader, Recipe,
    content::Content,
    format::{self, Format},
    records::{self, Table},
    shards,
    text::{self, Document, Piece},
};

const INPUT_BYTES_PER_BATCH: usize = 128 << 10;

/// What one thread tokenizes at a time.
pub(super) type Batch = Vec<(Split, Item)>;

pub(super) enum Item {
    Text(Piece),
    Tokens(Vec<u32>),
}

/// Totals over the inputs so far.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Counts {
    /// Records with text.
    pub(super) documents: u64,
    /// Records without text.
    pub(super) skipped: u64,
    /// Plain text files.
    pub(super) texts: u64,
}

/// Collects the items of one input.
pub(super) struct Feed<'a> {
    pub(super) recipe: &'a Recipe,
    validation_fraction: f64,
    submit: &'a mut dyn FnMut(Batch) -> Result<(), Error>,
    batch: Batch,
    bytes: usize,
}

impl<'a> Feed<'a> {
    pub(super) fn new(
        recipe: &'a Recipe,
        fraction: f64,
        submit: &'a mut dyn FnMut(Batch) -> Result<(), Error>,
    ) -> Self {
        Self { recipe, validation_fraction: fraction, submit, batch: Batch::new(), bytes: 0 }
    }

    /// How many of `count` documents, bytes or tokens go to validation.
    pub(super) fn held_out(&self, count: u64) -> u64 {
        (count as f64 * self.validation_fraction) as u64
    }

    pub(super) fn read(
        mut self,
        content: Content,
        format: Option<Format>,
        counts: &mut Counts,
    ) -> Result<(), Error> {
        match format::detect(content, format, &self.recipe.text_key)? {
            (Format::Text, content) => {
                counts.texts += 1;
                self.check_separator(counts)?;
                text::add(content, &mut self)?;
            }
            (Format::Records(table), content) => self.read_records(table, content, counts)?,
            (Format::Tokens(width), content) => shards::add(content, width, &mut self)?,
        }
        (self.submit)(self.batch)
    }

    pub(super) fn push(&mut self, split: Split, item: Item) -> Result<(), Error> {
        // Count 32 bytes of overhead per item, to bound a batch of tiny items.
        self.bytes += 32
            + match &item {
                Item::Text(piece) => piece.text.len(),
                Item::Tokens(ids) => ids.len(),
            };
        self.batch.push((split, item));
        if self.bytes < INPUT_BYTES_PER_BATCH {
            return Ok(());
        }
        self.bytes = 0;
        (self.submit)(std::mem::take(&mut self.batch))
    }

    /// Refuses the second document if the tokenizer came without the file that names its last token.
    fn check_separator(&self, counts: &Counts) -> Result<(), Error> {
        let is_second =
            counts.documents + counts.texts == 2 && self.recipe.reader > Reader::Seventh;
        match self.recipe.tokenizer.as_ref().filter(|_| is_second) {
            Some(it) if it.bos().or(it.eos()).is_none() && it.has_special_tokens() => {
                Err(Error::NoSeparator)
            }
            _ => Ok(()),
        }
    }

    /// Evenly spaced documents go to validation: those at which [`Self::held_out`] rises by one.
    fn read_records(
        &mut self,
        table: Table,
        content: Content,
        counts: &mut Counts,
    ) -> Result<(), Error> {
        let (path, recipe) = (content.path, self.recipe);
        let key = recipe.text_key.as_str();
        records::read(table, content, &[key], recipe.reader, &mut |place, values, _| match &values
            [0]
        {
            Value::String(text) if !text.is_empty() => {
                counts.documents += 1;
                self.check_separator(counts)?;
                let is_held_out =
                    self.held_out(counts.documents - 1) < self.held_out(counts.documents);
                let split = if is_held_out { Split::Validation } else { Split::Train };
                Document::new(self, split, path)?.record(text)
            }
            Value::String(_) | Value::Null => {
                counts.skipped += 1;
                Ok(())
            }
            other => Err(place
                .error(path, format!("has no text under {key:?}, but {:.40}", other.to_string()))),
        })
    }
}
