//! Counts the fine-tuning records that were skipped, truncated or partly read, and words the notes
//! and the refusals.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use common::print::counted;
use startup::dataset::LONGEST_EXAMPLE;

use super::{columns::Columns, escaped};
use crate::{WARNING, records::Place};

/// Bounds the number of distinct fields that the notes name.
const MAX_FIELDS: usize = 40;
/// The entry of `sft.columns` that accepts what the chat template makes of the records.
const TEMPLATE: &str = "template_check";

/// Something about a record that the user may not expect.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Remark {
    WithoutResponse,
    /// The response begins beyond the sequence length.
    TooLong,
    /// This field marks the response as a bad one.
    Rejected(&'static str),
    Truncated,
    /// The chat template omits the named part of the conversation.
    Dropped(&'static str),
    /// An answer does not follow the tokens of a server's prompt.
    OtherPrompt {
        /// Whether the current `training.dataset_reader` would make it follow them.
        is_outdated: bool,
        /// Where the prompt differs.
        difference: String,
    },
    /// The conversation became several examples.
    Split,
    /// Like `Split`, but a newer `training.dataset_reader` would keep it whole.
    SplitByReader,
    /// Messages of this role, which only the template knows, are not in the loss.
    OtherRole(String),
    /// A prompt and a completion are joined as they are.
    Unformatted,
    /// An answer has no stop token in the loss. Holds the advice to print.
    WithoutStop(&'static str),
    /// The rejected side of a preference pair is not read.
    Preference,
    /// The chosen side of a preference pair is not read.
    UnreadChosen {
        field: String,
        advice: String,
    },
    /// This field is 0 or false, which may mark a bad response, or be a class.
    UnclearLabel(String),
    WithoutPrompt,
    /// A prompt or response is text that looks like messages.
    MessagesAsText,
    /// The example lacks the text of a field.
    Unread {
        field: String,
        advice: String,
    },
    /// This field has images, audio or video.
    Media(String),
    /// This field has no effect.
    Ignored(String),
    /// A preference pair that teaches nothing.
    EqualSides,
    /// A chat with images that has several answers.
    SplitAnswers,
}

impl Remark {
    /// If the job may train on something else than the user meant, the column that they can leave
    /// out with `sft.columns` to say that they mean it.
    pub(super) fn doubted_column(&self) -> Option<&str> {
        match self {
            Self::UnreadChosen { field, .. }
            | Self::UnclearLabel(field)
            | Self::Unread { field, .. }
            | Self::Media(field) => Some(field),
            Self::MessagesAsText => Some("messages"),
            _ => None,
        }
    }

    /// Whether the chat template does not suit the record.
    fn doubts_template(&self) -> bool {
        matches!(self, Self::Dropped(_) | Self::OtherPrompt { .. } | Self::WithoutStop(_))
    }
}

pub(super) type Remarks = BTreeSet<Remark>;

#[derive(Default)]
pub(super) struct Notes {
    pub(super) read: usize,
    pub(super) kept: usize,
    /// For each remark: the number of records with it, and the file and line of the first.
    remarks: BTreeMap<Remark, (usize, String)>,
    ignored: BTreeSet<String>,
    /// The tokens of the longest example, and its file and line.
    longest: (usize, String),
}

impl Notes {
    pub(super) fn add(&mut self, remarks: Remarks, place: Place, path: &Path) {
        self.read += 1;
        for remark in remarks {
            // The text of a difference varies, so only the first record's is kept.
            let kind = |it: &Remark| match it {
                Remark::OtherPrompt { is_outdated, .. } => Some(*is_outdated),
                _ => None,
            };
            let earlier = kind(&remark)
                .and_then(|own| self.remarks.keys().find(|it| kind(it) == Some(own)).cloned());
            let remark = earlier.unwrap_or(remark);
            match remark {
                Remark::Ignored(_) if self.ignored.len() > MAX_FIELDS => {}
                Remark::Ignored(name) => _ = self.ignored.insert(name),
                Remark::Unread { .. } | Remark::Media(_)
                    if self.remarks.len() > MAX_FIELDS && !self.remarks.contains_key(&remark) => {}
                remark => {
                    let first = || (0, format!("{place} of {}", path.display()));
                    self.remarks.entry(remark).or_insert_with(first).0 += 1;
                }
            }
        }
    }

    pub(super) fn measure(&mut self, tokens: usize, place: Place, path: &Path) {
        if tokens > self.longest.0 {
            self.longest = (tokens, format!("{place} of {}", path.display()));
        }
    }

    /// Names the longest example, if it has more than `usual` tokens.
    pub(super) fn longest_beyond(&self, usual: usize) -> Option<String> {
        let (tokens, place) = &self.longest;
        (*tokens > usual).then(|| format!("{LONGEST_EXAMPLE} {tokens} tokens ({place})"))
    }

    /// The refusal of records that would lose their end at `limit` tokens.
    pub(super) fn too_long(&self, limit: usize) -> Option<String> {
        let found = [Remark::Truncated, Remark::TooLong].map(|it| self.remarks.get(&it));
        let (_, first) = found.iter().flatten().next()?;
        Some(format!(
            "has {} of more than {limit} tokens, which is all that the job takes (such as \
             {first}): remove them, or set training.seq_len, at which examples are truncated",
            counted(found.iter().flatten().map(|(count, _)| count).sum(), "record")
        ))
    }

    pub(super) fn count(&self, remark: &Remark) -> usize {
        self.remarks.get(remark).map_or(0, |(count, _)| *count)
    }

    pub(super) fn totals(&self) -> String {
        let read = counted(self.read, "record");
        let dropped = self.read - self.kept;
        let truncated = self.count(&Remark::Truncated);
        format!("{read}: {} kept, {dropped} dropped, {truncated} truncated", self.kept)
    }

    /// Why a new job does not train on these records, and how to say that it should.
    pub(super) fn refusal(&self, path: &Path, seq_len: usize, columns: &Columns) -> Option<String> {
        let (mut reasons, mut doubted) = (String::new(), BTreeSet::new());
        for (remark, found) in &self.remarks {
            // Public datasets have a few records without a prompt.
            let lacks_prompts = *remark == Remark::WithoutPrompt && 2 * found.0 > self.read;
            let is_unsuited =
                (remark.doubts_template() || lacks_prompts) && !columns.is_off(TEMPLATE);
            let column = remark.doubted_column().or(is_unsuited.then_some(TEMPLATE));
            let Some(column) = column else { continue };
            let warning = line(remark, found, seq_len)?;
            reasons += &format!("\n  {}", escaped(warning.trim_start_matches(WARNING)));
            doubted.insert((column.trim(), ""));
        }
        let advice = escaped(&columns.advice(&Vec::from_iter(doubted)));
        (!reasons.is_empty()).then(|| {
            format!(
                "may not be read as you mean it:{reasons}\nTo train on {} as it is read \
                 now, {advice}",
                escaped(&path.to_string_lossy())
            )
        })
    }

    pub(super) fn lines(&self, seq_len: usize) -> Vec<String> {
        let lines = self.remarks.iter().filter_map(|(remark, found)| line(remark, found, seq_len));
        let mut lines = Vec::from_iter(lines);
        if !self.ignored.is_empty() {
            let names: Vec<_> = self.ignored.iter().map(|it| format!("\"{it:.60}\"")).collect();
            let more = if names.len() > MAX_FIELDS { " and perhaps more" } else { "" };
            lines.push(format!("ignored fields: {}{more}", names.join(", ")));
        }
        lines
    }
}

/// The note on a remark that `count` records have, of which the `first` is named.
fn line(remark: &Remark, (count, first): &(usize, String), seq_len: usize) -> Option<String> {
    let records = counted(*count, "record");
    let what = match remark {
        Remark::WithoutResponse => format!("skipped {records} without a response"),
        Remark::TooLong => {
            format!(
                "{WARNING}skipped {records} whose prompt alone fills training.seq_len = \
             {seq_len}"
            )
        }
        Remark::Rejected(field) => format!("skipped {records} whose {field:?} is false"),
        Remark::Truncated => format!("truncated {records} to training.seq_len = {seq_len}"),
        Remark::Dropped(part) => {
            format!("{WARNING}the chat template leaves out {part} in {records}")
        }
        Remark::OtherPrompt { is_outdated, difference } => format!(
            "{WARNING}an answer follows other tokens than a server's prompt in {records}, \
             from {difference:?} of that prompt on: {}",
            match is_outdated {
                true => "training.dataset_reader = 7 trains it after that prompt",
                false =>
                    "if the prompt opens a reasoning block, give the answers reasoning \
             that the template keeps, or set sft.chat_template to one whose prompt \
             fits them",
            }
        ),
        Remark::Split => format!(
            "the chat template rewrites earlier turns in {records}, so each becomes \
             several examples, where TRL makes one: to avoid that, set sft.chat_template to \
             a template that keeps them, such as TRL's for training"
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
        Remark::WithoutStop(advice) => format!(
            "{WARNING}an answer has no stop token in the loss in {records}, so the model \
             may not learn to stop: {advice}"
        ),
        Remark::Preference => {
            format!("ignored a preference pair's worse side in {records}")
        }
        Remark::UnreadChosen { advice, .. } => format!(
            "{WARNING}found preference pairs in {records}, whose better side is not \
             trained on: to train on it, {advice}"
        ),
        Remark::UnclearLabel(field) => format!(
            "{WARNING}\"{field:.60}\" is 0 or false in {records}, which are trained on: if this is \
             preference data, add \"kto_tag={field:.60}\" to sft.columns to skip its bad answers"
        ),
        Remark::Unread { field, advice } => format!(
            "{WARNING}the text of \"{field:.60}\" is in neither the prompt nor the answer \
             in {records}: {advice}"
        ),
        Remark::WithoutPrompt => format!("{WARNING}the prompt is empty in {records}"),
        Remark::MessagesAsText => format!(
            "{WARNING}what looks like messages is trained on as text in {records}: to have \
             them read as messages, write the prompt and the answer as valid JSON lists, in \
             pandas with to_json(orient=\"records\") instead of to_csv"
        ),
        Remark::Media(field) => format!(
            "{WARNING}\"{field:.60}\" has images or other binary data in {records}, but only \
             text is trained on: set sft.images, or remove the records whose answers depend on them"
        ),
        Remark::EqualSides => {
            format!("skipped {records} whose chosen and rejected answers are equal")
        }
        Remark::SplitAnswers => format!(
            "each answer is an example of its own in {records}, so that only answers are in the loss"
        ),
        Remark::Ignored(_) => return None,
    };
    Some(format!("{what} (first: {first})"))
}
