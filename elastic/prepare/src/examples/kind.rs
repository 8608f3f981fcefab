//! Detects from the first record whether `elastic.read_examples` was given text or examples.

use std::{path::Path, sync::atomic::AtomicU64};

use chat::Prompter;
use settings::Config;
use startup::dataset::cache_folder;

use super::{
    columns::Columns,
    notes::Remarks,
    record::{Example, Forms},
};
use crate::{
    Error, Reader, cache,
    content::Stored,
    format::{self, Format},
    input::Input,
    records::{self, Object, is_named},
};

/// The most files to search for a record. A corpus may have very many.
const MAX_FILES: usize = 32;

pub(crate) enum Kind {
    /// Documents or tokens, as for pretraining. Records have their text under this key.
    Text(String),
    Conversations,
    OtherExamples,
}

impl Kind {
    /// A record with a `text` field counts as a document if `pretraining`, and else as an example.
    pub(crate) fn of(
        path: &Path,
        config: &Config,
        prompter: &Prompter,
        pretraining: bool,
        reader: Reader,
    ) -> Result<Self, Error> {
        let columns = Columns::parse(&config.sft.columns.0)?;
        let forms = Forms { columns, style: config.sft.prompt_style, prompter, reader };
        let listing = cache::list(path, &cache_folder(config), reader)?;
        for input in listing.inputs.iter().take(MAX_FILES) {
            if let Some(kind) = Self::of_records(input, &forms, pretraining)? {
                return Ok(kind);
            }
        }
        Ok(Self::text(&forms))
    }

    /// `None` for a file without records.
    fn of_records(input: &Input, forms: &Forms, pretraining: bool) -> Result<Option<Self>, Error> {
        let key = forms.columns.of("text").unwrap_or_default();
        let mut kind = None;
        let read = search(input, &forms.columns.all(forms.reader), forms.reader, &mut |record| {
            let has_text = record.iter().any(|(name, _)| is_named(name, key));
            kind = match forms.example(&record, &mut Remarks::new()) {
                _ if pretraining && has_text => Some(Self::text(forms)),
                Ok(Example::Empty) => None,
                Ok(Example::Conversation(_)) => Some(Self::Conversations),
                // The preparation reports a malformed record.
                _ => Some(Self::OtherExamples),
            };
            kind.is_some()
        });
        match (kind, read) {
            (Some(kind), _) => Ok(Some(kind)),
            // An array of strings has no objects, but is valid as pretraining text.
            (None, Err(Error::Record { .. })) if pretraining => Ok(Some(Self::text(forms))),
            (None, read) => read.map(|has_records| has_records.then_some(Self::OtherExamples)),
        }
    }

    fn text(forms: &Forms) -> Self {
        Self::Text(forms.columns.of("text").unwrap_or_default().into())
    }
}

/// Reads the records of a file until one `is_last`. Returns false if it is no file of records.
pub(super) fn search(
    input: &Input,
    fields: &[&str],
    reader: Reader,
    is_last: &mut dyn FnMut(Object) -> bool,
) -> Result<bool, Error> {
    let progress = AtomicU64::new(0);
    let scratch = std::env::temp_dir();
    let mut stored = Stored::open(input, &progress)?;
    let csv_column = fields.first().copied().unwrap_or_default();
    let (format, content) = format::detect(stored.content(&scratch)?, input.format, csv_column)?;
    let Format::Records(table) = format else { return Ok(false) };
    // The error is only a signal to stop.
    let mut sink = |_, record, _| if is_last(record) { Err(Error::Disconnected) } else { Ok(()) };
    match records::read_objects(table, content, fields, reader, &mut sink) {
        Ok(()) | Err(Error::Disconnected) => Ok(true),
        Err(error) => Err(error),
    }
}
