//! Turns a preference pair, in the forms of TRL, Axolotl, LLaMA-Factory and OpenAI, into two records
//! that are read like any other.

use anyhow::{Context, Result};
use minijinja::Value;

use super::{
    columns::{CHOSEN, Columns, REJECTED},
    record::{MESSAGES, PROMPT, RESPONSE, is_blank, written_messages},
    turn::{decoded, entries, field},
    unread::is_among,
};
use crate::records::{Object, is_named};

/// The record with its chosen answer, and with its rejected one. A `prompt` that is text gets the
/// chat template if it `is_question`, and is otherwise joined with the answer, as in TRL.
pub(super) fn sides(
    mut fields: Object,
    columns: &Columns,
    is_question: &dyn Fn(&str) -> bool,
) -> Result<[Object; 2]> {
    let mut take = |side: &str, names: &str| {
        let is_side = |name: &str| {
            columns.mapped(side).map_or_else(|| is_among(name, names), |it| is_named(name, it))
        };
        let at = fields.iter().position(|(name, _)| is_side(name)).with_context(|| {
            format!("it has no {side:?} answer: name its column with sft.columns, as in \"{side}=COLUMN\"")
        })?;
        anyhow::Ok(fields.remove(at).1)
    };
    let answers = [take("chosen", CHOSEN)?, take("rejected", REJECTED)?];
    // OpenAI nests the messages and the tools.
    if let Some(at) = fields
        .iter()
        .position(|(name, it)| name == "input" && field(&decoded(it.clone()), "messages").is_true())
    {
        let (_, input) = fields.remove(at);
        fields.extend(entries(&decoded(input)).unwrap_or_default());
    }
    Ok(answers.map(|answer| side(fields.clone(), answer, columns, is_question)))
}

fn side(
    mut fields: Object,
    answer: Value,
    columns: &Columns,
    is_question: &dyn Fn(&str) -> bool,
) -> Object {
    let column = |field: &'static str| columns.of(field).unwrap_or(field).to_owned();
    let mut take = |names: &[&'static str]| {
        let is_wanted = |name: &str| names.iter().any(|field| is_named(name, &column(field)));
        let taken = Vec::from_iter(fields.extract_if(.., |(name, _)| is_wanted(name)));
        taken.into_iter().find(|(_, value)| !is_blank(value))
    };
    // A dataset for both SFT and DPO repeats the chosen answer under one of these names.
    take(&RESPONSE);
    let history = take(&MESSAGES).and_then(|(_, value)| written_messages(&value));
    let is_assistant = |message: &Value| {
        ["role", "from"]
            .iter()
            .any(|key| ["assistant", "gpt"].contains(&&*field(message, key).to_string()))
    };
    let messages = written_messages(&answer);
    if messages.as_ref().is_some_and(|it| !is_assistant(&it[0])) {
        // It is a whole conversation, with its prompt.
        take(&PROMPT);
        fields.push((column("messages"), answer));
        return fields;
    }
    let mut response = "completion";
    if let Some(mut history) = history {
        take(&PROMPT);
        history.pop_if(|last| is_assistant(last));
        fields.push((column("prompt"), history.into()));
    } else if let Some(prompt) = take(&PROMPT) {
        if prompt.1.as_str().is_some_and(is_question) {
            response = "output";
        }
        fields.push(prompt);
    } else if let Some((_, question)) = take(&["question"]) {
        fields.push((column("instruction"), question));
    } else if !fields.iter().any(|(name, _)| is_among(name, "input context query")) {
        fields.push((column("text"), answer));
        return fields;
    }
    fields.push((column(response), messages.map_or(answer, Value::from)));
    fields
}
