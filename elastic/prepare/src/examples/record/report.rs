//! Reports the fields of a fine-tuning record that were not read, and suggests an `sft.columns`
//! value that reads them. A "pair" is a preference pair: a chosen and a rejected answer.
//! `decoded` parses JSON in a string, and `Search::lacks` finds text that the example left out.

use anyhow::{Result, bail};
use minijinja::Value;

use super::{Example, INPUT, MESSAGES, PROMPT, RESPONSE, Record, is_blank, written_messages};
use crate::{
    Reader,
    examples::{
        columns::{CHOSEN, REJECTED},
        notes::{Remark, Remarks},
        turn::{Turn, decoded, field},
        unread::{ANSWER_NAMES, SYSTEM_NAMES, Search, has_media, is_among},
    },
};

impl Record<'_> {
    /// Reports the fields that were not read. Fails if the example is only the prompt of a pair.
    pub(super) fn report_unread(&self, example: &Example, remarks: &mut Remarks) -> Result<()> {
        let mut search = Search::new(example.texts());
        let chosen = self.side_of_pair(CHOSEN);
        let rejected = self.side_of_pair(REJECTED);
        let is_unanswered = example.is_unanswered();
        for (at, (name, value)) in self.names.iter().zip(&self.values).enumerate() {
            if self.used.contains(&at) || is_blank(value) {
                continue;
            }
            remarks.insert(Remark::Ignored(name.clone()));
            if chosen == Some(at) && (rejected.is_some() || is_unanswered) {
                if is_unanswered && rejected.is_some() && self.forms.reader > Reader::Fourth {
                    bail!(self.pair_error(at));
                }
                // Search only the example's answer, because the prompt may quote a short one.
                let has_answer = |text: &str| {
                    let answer = example.turns().last().map(|turn| turn.text("content"));
                    answer.or(example.texts().pop()).is_some_and(|it| it.contains(text.trim()))
                };
                let is_other = decoded(value.clone()).as_str().is_some_and(|it| !has_answer(it));
                if is_unanswered || is_other || search.lacks("answer", value) {
                    let advice = self.pair_advice(at);
                    remarks.insert(Remark::UnreadChosen { field: name.clone(), advice });
                }
            } else if rejected == Some(at) {
                remarks.insert(Remark::Preference);
            } else if has_media(name, value) {
                remarks.insert(Remark::Media(name.clone()));
            } else if is_unanswered && is_among(name, ANSWER_NAMES)
                || !self.describes(name, example) && search.lacks(name, value)
            {
                let advice = self.advice(at, example);
                remarks.insert(Remark::Unread { field: name.clone(), advice });
            }
        }
        Ok(())
    }

    /// Whether a field with prose only says what the example is, or where it came from: the title of
    /// a chat in OpenHermes, or the question that a query of MetaMathQA rephrases.
    fn describes(&self, name: &str, example: &Example) -> bool {
        is_among(name, "title") && self.has(&MESSAGES) && !example.is_unanswered()
            || is_among(name, "original_question") && self.has(&["query"])
    }

    /// Advice on how to include the unread field with the index `at` in the example.
    fn advice(&self, at: usize, example: &Example) -> String {
        let name = self.names[at].as_str();
        let is_answer = is_among(name, ANSWER_NAMES);
        let is_text = decoded(self.values[at].clone()).as_str().is_some();
        let messages = self.name_of(&MESSAGES);
        let has_messages = |(_, at): (_, usize)| written_messages(&self.values[at]).is_some();
        let is_chat = messages.is_some()
            || self.find(&PROMPT).into_iter().chain(self.find(&RESPONSE)).any(has_messages);
        let has_system =
            self.has(&["system"]) || example.turns().iter().any(|turn| turn.role() == "system");
        let document = if is_chat || self.has(&RESPONSE) { None } else { self.name_of(&["text"]) };
        // Each change is a `FIELD=COLUMN` entry of `sft.columns`.
        let (place, changes) = match (messages, document) {
            (Some(messages), _) if is_answer && example.is_unanswered() => {
                ("the answer", vec![("prompt", messages), ("output", name)])
            }
            _ if !is_text => return "write it into the text of a field that is read".into(),
            (_, Some(text)) if is_answer => {
                ("the answer", vec![("instruction", text), ("output", name)])
            }
            (_, Some(text)) => ("the prompt", vec![("instruction", name), ("output", text)]),
            (None, _) if is_answer => ("the answer instead", vec![("output", name)]),
            _ if !has_system && is_among(name, SYSTEM_NAMES) => {
                ("the system prompt", vec![("system", name)])
            }
            _ if !is_chat && !self.has(&PROMPT) => {
                ("part of the prompt", vec![("instruction", name)])
            }
            _ if !is_chat && !self.has(&INPUT) => ("part of the prompt", vec![("input", name)]),
            _ if !has_system && !is_answer => ("the system prompt", vec![("system", name)]),
            _ => return "write it into the text of a field that is read".into(),
        };
        format!("to make it {place}, {}", self.forms.columns.advice(&changes))
    }

    /// The index of a nonempty field with one of these `names`. Numbers and booleans do not count.
    pub(super) fn side_of_pair(&self, names: &str) -> Option<usize> {
        let is_side = |(name, value): (&String, &Value)| {
            is_among(name, names) && value.len().is_some_and(|length| length > 0)
        };
        self.names.iter().zip(&self.values).position(is_side)
    }

    pub(super) fn pair_error(&self, chosen: usize) -> String {
        let advice = self.pair_advice(chosen);
        format!(
            "it is a preference pair: for DPO, set dpo.enable; to train on its better side, {advice}"
        )
    }

    /// Advice on how to train on the prompt and the chosen answer of a preference pair.
    fn pair_advice(&self, chosen: usize) -> String {
        let name = self.names[chosen].as_str();
        let messages = written_messages(&self.values[chosen]).unwrap_or_default();
        let first = messages.into_iter().next().and_then(|it| Turn::parse(it, self.forms).ok());
        let prompts = [&MESSAGES[..], &PROMPT, &["question"], &INPUT];
        let columns = &self.forms.columns;
        let after = |prompt| columns.advice(&[("prompt", prompt), ("output", name)]);
        match prompts.into_iter().find_map(|fields| self.find(fields)) {
            // The chosen side begins with the prompt, so it is a whole conversation.
            _ if first.as_ref().is_some_and(|turn| turn.role() != "assistant") => {
                columns.advice(&[("messages", name)])
            }
            // OpenAI's format nests the prompt, so `sft.columns` cannot select it.
            Some((_, at)) if field(&decoded(self.values[at].clone()), "messages").is_true() => {
                format!("join the prompt's messages and {name:?} in a top-level \"messages\" field")
            }
            Some((_, at)) => after(&self.names[at]),
            None if first.is_some() => after("COLUMN"),
            None => {
                let whole = columns.advice(&[("text", name)]);
                format!("{whole} if that includes the prompt, or else {}", after("COLUMN"))
            }
        }
    }

    /// The column of [`Self::find`]'s field.
    fn name_of(&self, fields: &[&'static str]) -> Option<&str> {
        self.find(fields).map(|(_, at)| self.names[at].as_str())
    }
}

impl Example {
    fn texts(&self) -> Vec<&str> {
        match self {
            Self::Empty | Self::Tokens(_) => Vec::new(),
            Self::Plain { prompt, completion } => vec![prompt, completion],
            Self::Instruction(it) => vec![&it.system, &it.instruction, &it.input, &it.output],
            Self::Conversation(it) => {
                it.turns.iter().flat_map(|turn| [turn.text("content"), turn.reasoning()]).collect()
            }
        }
    }

    /// Whether it is a conversation whose last message still needs an answer.
    fn is_unanswered(&self) -> bool {
        self.turns().last().is_some_and(|turn| turn.role() != "assistant")
    }

    fn turns(&self) -> &[Turn] {
        if let Self::Conversation(conversation) = self { &conversation.turns } else { &[] }
    }
}
