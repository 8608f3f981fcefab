//! Reports what a record's example lacks, with the mapping that would read it.

use minijinja::Value;

use super::{Example, INPUT, MESSAGES, PROMPT, RESPONSE, Record, is_blank, written_messages};
use crate::{
    Reader,
    examples::{
        columns::{CHOSEN, REJECTED},
        notes::{Remark, Remarks},
        turn::{Turn, decoded},
        unread::{ANSWER_NAMES, Missing, SYSTEM_NAMES, Search, is_among},
    },
};

impl Record<'_> {
    /// Reports the fields that were not read. Fails if the example is only the prompt of a pair.
    pub(super) fn report_unread(
        &self,
        example: &Example,
        remarks: &mut Remarks,
    ) -> Result<(), String> {
        let mut search = Search::new(example.texts());
        let chosen = self.side_of_pair(CHOSEN);
        let rejected = self.side_of_pair(REJECTED);
        let is_pair = chosen.is_some() && (rejected.is_some() || example.is_unanswered());
        for (at, (name, value)) in self.names.iter().zip(&self.values).enumerate() {
            if self.used.contains(&at) || is_blank(value) {
                continue;
            }
            remarks.insert(Remark::Ignored(name.clone()));
            if is_pair && chosen == Some(at) {
                if example.is_unanswered()
                    && rejected.is_some()
                    && self.forms.reader > Reader::Fourth
                {
                    return Err(self.pair_error(at));
                }
                let is_missing =
                    example.is_unanswered() || search.missing("answer", value).is_some();
                remarks.insert(Remark::Preference(is_missing.then(|| self.pair_advice(at))));
            } else if is_pair && rejected == Some(at) {
                // The better side has been reported, or chosen with `sft.columns`.
            } else if rejected == Some(at) {
                remarks.insert(Remark::Preference(None));
            } else if self.forms.columns.mapped(&name.trim().to_lowercase()) != Some("") {
                remarks.extend(search.missing(name, value).map(|missing| match missing {
                    Missing::Media => Remark::Media(name.clone()),
                    Missing::Text => {
                        Remark::Unread { field: name.clone(), advice: self.advice(at, example) }
                    }
                }));
            }
        }
        Ok(())
    }

    /// How the text of an unread field can reach the example.
    fn advice(&self, at: usize, example: &Example) -> String {
        let name = self.names[at].as_str();
        let is_answer = is_among(name, ANSWER_NAMES);
        let is_text = decoded(self.values[at].clone()).as_str().is_some();
        let messages = self.name_of(&MESSAGES);
        let is_listed = |(_, at): (_, usize)| written_messages(&self.values[at]).is_some();
        let is_chat = messages.is_some()
            || self.find(&PROMPT).into_iter().chain(self.find(&RESPONSE)).any(is_listed);
        let has_system =
            self.has(&["system"]) || example.turns().iter().any(|turn| turn.role() == "system");
        let document = if is_chat || self.has(&RESPONSE) { None } else { self.name_of(&["text"]) };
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

    /// The index of the field with one of these names. A number or a flag is no answer.
    pub(super) fn side_of_pair(&self, names: &str) -> Option<usize> {
        let is_side = |(name, value): (&String, &Value)| {
            is_among(name, names) && value.len().is_some_and(|length| length > 0)
        };
        self.names.iter().zip(&self.values).position(is_side)
    }

    pub(super) fn pair_error(&self, chosen: usize) -> String {
        format!(
            "it is a preference pair: to train on its better side, {}",
            self.pair_advice(chosen)
        )
    }

    /// The mapping that trains on the better side of a preference pair, after its prompt.
    fn pair_advice(&self, chosen: usize) -> String {
        let name = self.names[chosen].as_str();
        let messages = written_messages(&self.values[chosen]).unwrap_or_default();
        let first = messages.into_iter().next().and_then(|it| Turn::parse(it, self.forms).ok());
        let prompts = [&MESSAGES[..], &PROMPT, &["question"], &INPUT];
        let changes = match prompts.into_iter().find_map(|fields| self.name_of(fields)) {
            _ if first.as_ref().is_some_and(|turn| turn.role() != "assistant") => {
                vec![("messages", name)]
            }
            Some(prompt) => vec![("prompt", prompt), ("output", name)],
            None if first.is_some() => vec![("prompt", "COLUMN"), ("output", name)],
            // Both sides begin with the prompt.
            None => vec![("text", name)],
        };
        self.forms.columns.advice(&changes)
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
