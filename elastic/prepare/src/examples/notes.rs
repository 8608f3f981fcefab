//! Counts the records, and what did not reach their examples.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use common::print::counted;

use crate::records::Place;

/// Ignored fields that are named.
const MAX_FIELDS: usize = 40;

/// Something about a record that its owner may not expect.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Remark {
    WithoutResponse,
    /// The response begins beyond the sequence length.
    TooLong,
    /// This field marks the response as a bad one.
    Rejected(&'static str),
    Truncated,
    /// The chat template leaves this out.
    Dropped(&'static str),
    /// The conversation became several examples.
    Split,
    /// The same, but only because of the job's reader.
    SplitByReader,
    /// Messages of this role, which only the template knows, are not in the loss.
    OtherRole(String),
    /// A prompt and a completion are joined as they are.
    Unformatted,
    /// This field has no effect.
    Ignored(String),
}

pub(super) type Remarks = BTreeSet<Remark>;

#[derive(Default)]
pub(super) struct Notes {
    pub(super) read: usize,
    pub(super) kept: usize,
    /// The number of records, and the place of the first.
    remarks: BTreeMap<Remark, (usize, String)>,
    ignored: BTreeSet<String>,
}

impl Notes {
    pub(super) fn add(&mut self, remarks: Remarks, place: Place, path: &Path) {
        self.read += 1;
        for remark in remarks {
            match remark {
                Remark::Ignored(_) if self.ignored.len() > MAX_FIELDS => {}
                Remark::Ignored(name) => _ = self.ignored.insert(name),
                remark => {
                    let first = || (0, format!("{place} of {}", path.display()));
                    self.remarks.entry(remark).or_insert_with(first).0 += 1;
                }
            }
        }
    }

    pub(super) fn count(&self, remark: &Remark) -> usize {
        self.remarks.get(remark).map_or(0, |(count, _)| *count)
    }

    pub(super) fn totals(&self) -> String {
        let (read, truncated) = (counted(self.read, "record"), self.count(&Remark::Truncated));
        format!(
            "{read}: {} kept, {} dropped, {truncated} truncated",
            self.kept,
            self.read - self.kept
        )
    }

    pub(super) fn lines(&self, seq_len: usize) -> Vec<String> {
        let line = |(remark, (count, first)): (&Remark, &(usize, String))| {
            let records = counted(*count, "record");
            let what = match remark {
                Remark::WithoutResponse => format!("skipped {records} without a response"),
                Remark::TooLong => {
                    format!(
                        "skipped {records} whose prompt alone fills training.seq_len = {seq_len}"
                    )
                }
                Remark::Rejected(field) => format!("skipped {records} whose {field:?} is false"),
                Remark::Truncated => format!("truncated {records} to training.seq_len = {seq_len}"),
                Remark::Dropped(part) => {
                    format!("the chat template leaves out {part} in {records}")
                }
                Remark::Split => format!(
                    "the chat template rewrites earlier turns in {records}, so each becomes \
                     several examples, where TRL makes one: to avoid that, set sft.chat_template to \
                     a template with {{% generation %}} blocks"
                ),
                Remark::SplitByReader => format!(
                    "each answer becomes an example in {records}, because the chat template ends \
                     the last one differently: training.dataset_reader = 4 keeps them together"
                ),
                Remark::OtherRole(role) => format!(
                    "messages of the role {role:?} are not in the loss in {records}: if they are \
                     answers, set sft.columns to \"assistant={role}\""
                ),
                Remark::Unformatted => format!(
                    "\"prompt\" and \"completion\" are joined as they are in {records}, as in TRL: \
                     prompt the model without a template, or set sft.prompt_style to chat"
                ),
                Remark::Ignored(_) => return None,
            };
            Some(format!("{what} (first: {first})"))
        };
        let mut lines: Vec<_> = self.remarks.iter().filter_map(line).collect();
        if !self.ignored.is_empty() {
            let names: Vec<_> = self.ignored.iter().map(|it| format!("\"{it:.60}\"")).collect();
            let more = if names.len() > MAX_FIELDS { " and perhaps more" } else { "" };
            lines.push(format!("ignored fields: {}{more}", names.join(", ")));
        }
        lines
    }
}
