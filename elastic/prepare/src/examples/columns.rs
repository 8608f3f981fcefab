//! Maps the fields that fine-tuning reads to the columns of the user's files (`sft.columns`).

use crate::{Error, Reader, records::is_named};

const FIELDS: [&str; 25] = [
    "instruction",
    "prompt",
    "input",
    "context",
    "query",
    "output",
    "response",
    "completion",
    "messages",
    "conversations",
    "conversation",
    "text",
    "system",
    "history",
    "tools",
    "functions",
    "chat_template_kwargs",
    "label",
    "kto_tag",
    "input_ids",
    "labels",
    "attention_mask",
    "completion_mask",
    "assistant_masks",
    "loss_mask",
];

/// Space-separated names of a preference pair's sides in TRL, Axolotl, LLaMA-Factory and OpenAI.
pub(super) const CHOSEN: &str = "chosen chosen_response chosen_messages preferred_output";
pub(super) const REJECTED: &str =
    "rejected rejected_response rejected_messages non_preferred_output";

/// The fields that only DPO and jobs with images read.
const OF_CHATS: [&str; 4] = ["chosen", "rejected", "images", "image"];

/// The keys and roles of messages that may have other names, like LLaMA-Factory's `tags`.
const TAGS: [&str; 6] = ["role", "content", "user", "assistant", "tool", "function_call"];

/// Pairs of a field or tag, and its name in the files. An empty name turns a field or column off.
pub(super) struct Columns(Vec<(String, String)>);

impl Columns {
    pub(super) fn parse(entries: &[String]) -> Result<Self, Error> {
        let names = || FIELDS.into_iter().chain(TAGS).chain(OF_CHATS);
        let mut pairs: Vec<(String, String)> = Vec::new();
        for entry in entries {
            let refuse = |why: String| Error::Setting(format!("sft.columns has {entry:?}: {why}"));
            let pair = entry.split_once('=').map(|(field, column)| (field.trim(), column.trim()));
            let pair = pair.filter(|(field, column)| {
                column.is_empty() && !field.is_empty() || names().any(|name| name == *field)
            });
            let Some((field, column)) = pair else {
                let names = names().collect::<Vec<_>>().join(", ");
                return Err(refuse(format!("write FIELD=COLUMN, where FIELD is one of {names}")));
            };
            // `output=answer,output=` reads the column `answer`, and leaves the column `output` out.
            let is_alike = |other: &str| other.is_empty() == column.is_empty();
            if pairs.iter().any(|(earlier, other)| earlier == field && is_alike(other)) {
                return Err(refuse(format!("{field} is named twice")));
            }
            pairs.push((field.into(), column.into()));
        }
        Ok(Self(pairs))
    }

    /// The name that `sft.columns` gives a field or tag.
    pub(super) fn mapped(&self, field: &str) -> Option<&str> {
        let entries = self.0.iter().filter(|(name, _)| *name == field);
        entries.map(|(_, column)| column.as_str()).max_by_key(|column| column.len())
    }

    /// Whether `sft.columns` leaves this column out.
    pub(super) fn is_off(&self, column: &str) -> bool {
        self.0.iter().any(|(name, other)| other.is_empty() && is_named(column, name))
    }

    /// The column of a field. `None` if the field is off, or its column is mapped to another field.
    pub(super) fn of<'a>(&'a self, field: &'a str) -> Option<&'a str> {
        let takes = |(name, column): &(String, String)| {
            FIELDS.contains(&name.as_str()) && is_named(column, field)
        };
        let is_taken = || self.0.iter().any(takes) || self.is_off(field);
        self.mapped(field).or_else(|| (!is_taken()).then_some(field)).filter(|it| !it.is_empty())
    }

    /// Advice to set `sft.columns` to its present value with these `changes`.
    pub(super) fn advice(&self, changes: &[(&str, &str)]) -> String {
        let present = self.0.iter().map(|(field, column)| (field.as_str(), column.as_str()));
        let replaces = |new: &(&str, &str), old: &(&str, &str)| {
            new == old || !new.1.is_empty() && (new.0 == old.0 || new.1 == old.1)
        };
        let kept = present.filter(|old| !changes.iter().any(|new| replaces(new, old)));
        let pairs = kept.chain(changes.iter().copied());
        let pairs = pairs.map(|(field, column)| format!("{field}={:.60}", column.trim()));
        format!("set sft.columns to {:?}", Vec::from_iter(pairs).join(","))
    }

    /// The columns that `sft.columns` names.
    pub(super) fn named(&self) -> Vec<&str> {
        FIELDS
            .iter()
            .chain(&OF_CHATS)
            .filter_map(|field| self.mapped(field))
            .filter(|it| !it.is_empty())
            .collect()
    }

    /// [`Self::all`], with the columns of pairs and images.
    pub(super) fn with_chats(&self) -> Vec<&str> {
        let more = OF_CHATS.into_iter().filter_map(|field| self.of(field));
        let mut all = self.all(Reader::Current);
        all.extend(more.chain(REJECTED.split(' ')).chain(["question"]));
        all
    }

    /// Every column that this version of `training.dataset_reader` reads.
    pub(super) fn all(&self, reader: Reader) -> Vec<&str> {
        let mut all = Vec::from_iter(FIELDS.into_iter().filter_map(|field| self.of(field)));
        if reader > Reader::Fourth {
            // A table may have nothing but preference pairs.
            all.extend(CHOSEN.split(' '));
        }
        all
    }
}
