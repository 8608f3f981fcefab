//! Parses a record (a row of a fine-tuning file) into an [`Example`], in the formats of Alpaca,
//! LLaMA-Factory, OpenAI, ShareGPT and TRL. Each field is either used or reported in a [`Remark`].
//! Checks of the [`Reader`] version keep the tokens of older jobs unchanged.

mod report;

use anyhow::{Context, Result, anyhow, bail};
use chat::{Instruction, Prompter};
use common::error::describe;
use minijinja::{Value, value::ValueKind};
use settings::schema::PromptStyle;

use super::{
    columns::{CHOSEN, Columns, REJECTED},
    notes::{Remark, Remarks},
    turn::{Turn, decoded, entries, field, items, wrapped},
    unread::{ANSWER_NAMES, is_among},
};
use crate::{Reader, records::position};

pub(super) enum Example {
    /// Nothing to train on.
    Empty,
    /// Texts that are joined as they are.
    Plain {
        prompt: String,
        completion: String,
    },
    /// Formatted with Alpaca's prompt, because there is no chat template.
    Instruction(Instruction),
    Conversation(Conversation),
    /// Token ids, and whether each is in the loss.
    Tokens(Vec<(u32, bool)>),
}

pub(super) struct Conversation {
    pub(super) turns: Vec<Turn>,
    pub(super) tools: Option<Value>,
    /// Further variables of the chat template.
    pub(super) variables: Option<Value>,
}

/// The settings that decide what a record means.
pub(super) struct Forms<'a> {
    pub(super) columns: Columns,
    pub(super) style: PromptStyle,
    pub(super) prompter: &'a Prompter<'a>,
    pub(super) reader: Reader,
}

impl Forms<'_> {
    pub(super) fn example(
        &self,
        fields: &[(String, Value)],
        remarks: &mut Remarks,
    ) -> Result<Example> {
        let (names, values) = fields.iter().cloned().unzip();
        let mut record = Record { forms: self, names, values, used: Vec::new() };
        let example = match record.example(remarks) {
            Err(_) if is_table(fields) => bail!(
                "it is one object that holds a whole table: save it as JSON Lines or as a list of \
                 records, in pandas with orient=\"records\""
            ),
            example => example?,
        };
        if !matches!(example, Example::Empty) {
            record.report_unread(&example, remarks)?;
        }
        Ok(example)
    }
}

struct Record<'a> {
    forms: &'a Forms<'a>,
    names: Vec<String>,
    values: Vec<Value>,
    /// Indexes of the fields that were read.
    used: Vec<usize>,
}

/// The label of a token that is not in the loss.
const IGNORED: i64 = -100;
pub(super) const MESSAGES: [&str; 3] = ["messages", "conversations", "conversation"];
pub(super) const PROMPT: [&str; 2] = ["instruction", "prompt"];
const INPUT: [&str; 3] = ["input", "context", "query"];
pub(super) const RESPONSE: [&str; 3] = ["output", "response", "completion"];

impl Record<'_> {
    fn example(&mut self, remarks: &mut Remarks) -> Result<Example> {
        if self.is_rejected(remarks) {
            return Ok(Example::Empty);
        }
        if self.forms.reader >= Reader::Third
            && let Some(ids) = self.integers("input_ids", None)?
        {
            return self.tokens(&ids);
        }
        if let Some(messages) = self.list(&MESSAGES)? {
            let turns = self.turns("message", messages)?;
            return self.conversation(turns);
        }
        let found = |names: &[&'static str]| self.find(names).map(|(name, _)| name);
        let is_plain = found(&PROMPT) == Some("prompt") && found(&RESPONSE) == Some("completion");
        let Some(response) = self.take(&RESPONSE) else { return self.without_response() };
        // The two sides are the prompt and the response, each as its field's name and value.
        let mut sides = [self.take(&PROMPT), Some(response)];
        if sides[0].is_none() && !self.has(&PROMPT) && self.find(&INPUT).is_none() {
            bail!(self.error());
        }
        // CSV stores messages as JSON strings. Decode them if both prompt and response are such.
        if sides.iter().all(|side| side.as_ref().is_some_and(|side| is_json_messages(&side.1))) {
            sides.iter_mut().flatten().for_each(|side| side.1 = decoded(side.1.clone()));
        }
        let is_chat = self.side_of_pair(REJECTED).is_some()
            || sides[0].as_ref().is_some_and(|prompt| is_json_messages(&prompt.1));
        if is_chat && self.forms.reader > Reader::Fourth {
            for (_, value) in sides.iter_mut().flatten() {
                if let Some(messages) = written_messages(value) {
                    *value = messages.into();
                }
            }
        }
        if sides.iter().flatten().any(|side| looks_like_messages(&side.1)) {
            remarks.insert(Remark::MessagesAsText);
        }
        let has_messages = sides.iter().flatten().any(|side| as_messages(&side.1).is_some());
        let [prompt, response] = sides;
        if has_messages {
            let mut turns = self.side_as_turns(prompt, "user")?;
            turns.iter_mut().for_each(|turn| turn.is_trained = false);
            turns.extend(self.side_as_turns(response, "assistant")?);
            return self.conversation(turns);
        }
        let (instruction, output) = (text(prompt)?, text(response)?);
        let has_context =
            self.find(&INPUT).or(self.find(&["system", "history", "tools"])).is_some();
        if self.forms.style == PromptStyle::Plain {
            if has_context {
                bail!(
                    "sft.prompt_style = plain has no place for an input, a system prompt, a \
                     history or tools: use another style, or leave it out with sft.columns"
                );
            }
            return Ok(Example::Plain { prompt: instruction, completion: output });
        }
        if is_plain && !has_context && self.forms.style == PromptStyle::Auto {
            remarks.insert(Remark::Unformatted);
            return Ok(Example::Plain { prompt: instruction, completion: output });
        }
        let input = text(self.take(&INPUT))?;
        if instruction.is_empty() && input.is_empty() {
            remarks.insert(Remark::WithoutPrompt);
        }
        if self.forms.prompter.stamp().is_none() {
            if self.list(&["history"])?.is_some() {
                bail!(
                    "its \"history\" needs a chat template: set sft.chat_template, or leave \
                     the field out with sft.columns = \"history=\""
                );
            }
            let system = text(self.take(&["system"]))?;
            return Ok(Example::Instruction(Instruction { system, instruction, input, output }));
        }
        let gap = if instruction.is_empty() || input.is_empty() { "" } else { "\n\n" };
        let question = Turn::new("user", &[instruction, input].join(gap));
        self.conversation(vec![question, Turn::new("assistant", &output)])
    }

    /// KTO's preference data labels an undesirable response as false.
    fn is_rejected(&mut self, remarks: &mut Remarks) -> bool {
        for name in ["label", "kto_tag"] {
            let Some((_, at)) = self.find(&[name]) else { continue };
            // Compare as text, because CSV has no booleans.
            let label = self.values[at].to_string().trim().to_lowercase();
            let is_zero = ["0", "0.0"].contains(&&*label);
            let is_newer = self.forms.reader > Reader::Seventh;
            if label == "false" || is_zero && is_newer && name == "kto_tag" {
                // In other records than TRL's, a column of that name may be the class.
                let is_kto =
                    name == "kto_tag" || self.has(&["prompt"]) && self.has(&["completion"]);
                let is_unclear = is_newer && !is_kto;
                remarks.insert(match is_unclear {
                    true => Remark::UnclearLabel(self.names[at].trim().into()),
                    false => Remark::Rejected(name),
                });
                return !is_unclear;
            }
            // Without a response, a label of 0 is a class.
            if is_zero && (self.has(&RESPONSE) || self.has(&MESSAGES)) {
                remarks.insert(Remark::UnclearLabel(self.names[at].trim().into()));
            }
            self.used.extend((label == "true").then_some(at));
        }
        false
    }

    /// A tokenized record, with the labels and masks of transformers and TRL.
    fn tokens(&mut self, ids: &[i64]) -> Result<Example> {
        let mut column = |name| self.integers(name, Some(ids.len()));
        let (labels, attended) = (column("labels")?, column("attention_mask")?);
        let masks = [column("completion_mask")?, column("assistant_masks")?, column("loss_mask")?];
        if attended.iter().flatten().any(|mark| *mark > 1) {
            bail!("its \"attention_mask\" numbers packed examples: give each its own record");
        }
        let is_on = |mask: &Option<Vec<i64>>, at: usize| mask.as_ref().is_none_or(|it| it[at] != 0);
        let token = |at: usize| {
            let (id, label) = (ids[at], labels.as_ref().map_or(ids[at], |labels| labels[at]));
            if label != id && label != IGNORED {
                bail!(
                    "its label {label} at index {at} is neither {IGNORED} nor the token {id}: only \
                     {IGNORED} leaves a token out of the loss, and labels must not be shifted"
                );
            }
            let id = u32::try_from(id).map_err(|_| anyhow!("its \"input_ids\" include {id}"))?;
            Ok((id, label != IGNORED && masks.iter().all(|mask| is_on(mask, at))))
        };
        let tokens = (0..ids.len()).filter(|at| is_on(&attended, *at)).map(token);
        tokens.collect::<Result<_, _>>().map(Example::Tokens)
    }

    /// A list of integers, which must have this `length`.
    fn integers(&mut self, field: &'static str, length: Option<usize>) -> Result<Option<Vec<i64>>> {
        let Some(items) = self.list(&[field])? else { return Ok(None) };
        if let Some(length) = length.filter(|length| *length != items.len()) {
            bail!("it has {} {field:?} for {length} \"input_ids\"", items.len());
        }
        let integer = |item: &Value| match item.kind() {
            ValueKind::Bool => Some(i64::from(item.is_true())),
            _ => item.as_i64(),
        };
        let all = items.iter().map(integer).collect::<Option<_>>();
        all.map(Some).with_context(|| format!("its {field:?} are not integers"))
    }

    /// Parses a record that has no response: it is plain `text`, empty, or an error.
    fn without_response(&mut self) -> Result<Example> {
        let has_prompt = self.find(&PROMPT).or(self.find(&INPUT)).is_some();
        let is_mapped = self.forms.columns.mapped("text").is_some();
        if (is_mapped || !has_prompt)
            && let Some(whole) = self.take(&["text"])
        {
            return Ok(Example::Plain { prompt: String::new(), completion: text(Some(whole))? });
        }
        // pandas writes a missing answer as null. But in a table of several forms, a null only
        // shows that this record has another one.
        let is_other_answer = |at: usize| {
            let (name, value) = (&self.names[at], &self.values[at]);
            let is_answer = is_among(name, ANSWER_NAMES) || is_among(name, CHOSEN);
            is_answer && !is_blank(value)
        };
        let has_other_form = !has_prompt || (0..self.names.len()).any(is_other_answer);
        let is_set = |at: usize| !self.values[at].is_none() || !has_other_form;
        let has_empty_response = RESPONSE.iter().filter_map(|name| self.index(name)).any(is_set);
        let is_blank_row = !has_prompt
            && (self.values.iter().all(is_blank)
                || self.has(&[&MESSAGES[..], &RESPONSE, &["text"]].concat()));
        if has_empty_response || is_blank_row { Ok(Example::Empty) } else { bail!(self.error()) }
    }

    /// The error message for a record of an unknown format.
    fn error(&self) -> String {
        if let Some(chosen) = self.side_of_pair(CHOSEN) {
            return self.pair_error(chosen);
        }
        let filled = self.names.iter().zip(&self.values).filter(|(_, value)| !is_blank(value));
        let names: Vec<_> = filled.take(20).map(|(name, _)| format!("{name:.40}")).collect();
        if let Some(prompt) = self.find(&PROMPT).map(|(_, at)| &self.names[at]) {
            return format!(
                "it has the prompt {prompt:?}, but no answer, only {names:?}: add one, remove the \
                 record, or name its answer with sft.columns, such as \"output=answer\""
            );
        }
        format!(
            "it has none of the fields \"messages\", \"instruction\" with \"output\", \"prompt\" \
             with \"completion\", \"input_ids\" or \"text\", only {names:?}: name yours with sft.columns, such as \
             \"instruction=question,output=answer\""
        )
    }

    /// Adds the system prompt, the history and the tools.
    fn conversation(&mut self, mut turns: Vec<Turn>) -> Result<Example> {
        let has_system = turns.first().is_some_and(|turn| turn.role() == "system");
        let mut earlier = Vec::new();
        if !has_system && let Some(system) = self.take(&["system"]) {
            earlier.push(Turn::new("system", &text(Some(system))?));
        }
        for pair in self.list(&["history"])?.unwrap_or_default() {
            let texts = items(&pair).unwrap_or_default();
            let [Some(question), Some(answer)] =
                Vec::from_iter(texts.iter().map(Value::as_str))[..]
            else {
                bail!("its \"history\" is not a list of [prompt, response] pairs");
            };
            earlier.extend([Turn::new("user", question), Turn::new("assistant", answer)]);
        }
        // LLaMA-Factory and OpenAI's "functions" leave out the wrapper that templates expect.
        let needs_wrapper = self.find(&["tools"]).is_none()
            || turns.iter().any(|turn| turn.is_sharegpt)
            || self.find(&["instruction"]).is_some() && self.find(&MESSAGES).is_none();
        let tool = |tool| match decoded(tool) {
            tool if tool.kind() != ValueKind::Map => bail!("one of its tools is not an object"),
            tool if needs_wrapper && field(&tool, "function").is_undefined() => Ok(wrapped(tool)),
            tool => Ok(tool),
        };
        let tools = self.list(&["tools", "functions"])?;
        let tools = tools.map(|tools| tools.into_iter().map(tool).collect()).transpose()?;
        let variables = self.take(&["chat_template_kwargs"]).map(|(_, variables)| {
            entries(&decoded(variables)).context("its \"chat_template_kwargs\" is not an object")
        });
        let variables = variables.transpose()?.map(Value::from_pairs);
        let at = usize::from(has_system);
        turns.splice(at..at, earlier);
        Ok(Example::Conversation(Conversation { turns, tools, variables }))
    }

    /// The prompt or the completion, as messages. A text is one message of `role`.
    fn side_as_turns(&self, side: Option<(String, Value)>, role: &str) -> Result<Vec<Turn>> {
        let Some((name, value)) = side else { return Ok(Vec::new()) };
        match as_messages(&value) {
            Some(messages) => self.turns(&format!("its {name:?} message"), messages),
            None => Ok(vec![Turn::new(role, &text(Some((name, value)))?)]),
        }
    }

    fn turns(&self, noun: &str, messages: Vec<Value>) -> Result<Vec<Turn>> {
        let parse = |message| {
            let mut turn = Turn::parse(message, self.forms)?;
            if self.forms.reader >= Reader::Third {
                turn.read_marks()?;
            }
            anyhow::Ok(turn)
        };
        let numbered = |(number, message)| {
            parse(message).map_err(|error| anyhow!("{noun} {number} {}", describe(error)))
        };
        (1..).zip(messages).map(numbered).collect()
    }

    fn index(&self, field: &str) -> Option<usize> {
        position(&self.names, self.forms.columns.of(field)?)
    }

    /// Whether the record has one of these fields, even if blank.
    fn has(&self, fields: &[&str]) -> bool {
        fields.iter().any(|field| self.index(field).is_some())
    }

    /// The name and index of the first nonblank field. Fields mapped by `sft.columns` come first.
    fn find(&self, fields: &[&'static str]) -> Option<(&'static str, usize)> {
        let filled = fields.iter().filter_map(|field| Some((*field, self.index(field)?)));
        let filled = filled.filter(|(_, at)| !is_blank(&self.values[*at]));
        filled.min_by_key(|(field, _)| self.forms.columns.mapped(field).is_none())
    }

    /// The name and value of [`Self::find`]'s field, which then counts as used.
    fn take(&mut self, fields: &[&'static str]) -> Option<(String, Value)> {
        let (_, at) = self.find(fields)?;
        self.used.push(at);
        Some((self.names[at].clone(), self.values[at].clone()))
    }

    /// A list, which may also be written as JSON in a string.
    fn list(&mut self, fields: &[&'static str]) -> Result<Option<Vec<Value>>> {
        let Some((name, value)) = self.take(fields) else { return Ok(None) };
        let list =
            items(&decoded(value)).with_context(|| format!("its {name:?} is not a JSON list"))?;
        Ok(Some(list).filter(|list| !list.is_empty()))
    }
}

/// Whether the fields are one of the other layouts that pandas gives a table in JSON, or a list of
/// texts for each column.
fn is_table(fields: &[(String, Value)]) -> bool {
    let has_rows = |(name, value): &(String, Value)| match value.kind() {
        ValueKind::Map => name == "0" || !field(value, "0").is_undefined(),
        kind => name == "data" && kind == ValueKind::Seq,
    };
    let is_column = |(name, value): &(String, Value)| {
        let first = items(value).and_then(|items| items.into_iter().next());
        !MESSAGES.contains(&name.as_str()) && first.is_some_and(|it| it.as_str().is_some())
    };
    fields.iter().any(has_rows) || !fields.is_empty() && fields.iter().all(is_column)
}

/// The messages of a prompt or completion, unless it is text.
fn as_messages(value: &Value) -> Option<Vec<Value>> {
    items(value).or_else(|| has_role(value).then(|| vec![value.clone()]))
}

/// The messages in a value, which may be JSON in a string. The first must have a role.
pub(super) fn written_messages(value: &Value) -> Option<Vec<Value>> {
    as_messages(&decoded(value.clone())).filter(|messages| messages.first().is_some_and(has_role))
}

/// Whether this is a string with a JSON list of messages.
fn is_json_messages(value: &Value) -> bool {
    let list = value.as_str().and_then(|_| items(&decoded(value.clone())));
    list.is_some_and(|list| list.first().is_some_and(has_role))
}

/// Whether a text resembles messages, as do the Python literals that pandas writes into CSV files.
fn looks_like_messages(value: &Value) -> bool {
    let text = value.as_str().unwrap_or_default().trim_start();
    let has_key =
        |key| text.contains(&format!("\"{key}\":")) || text.contains(&format!("'{key}':"));
    text.starts_with(['[', '{'])
        && (has_key("role") && has_key("content") || has_key("from") && has_key("value"))
}

fn has_role(value: &Value) -> bool {
    ["role", "from"].iter().any(|key| !field(value, key).is_undefined())
}

fn text(field: Option<(String, Value)>) -> Result<String> {
    let Some((name, value)) = field else { return Ok(String::new()) };
    match value.kind() {
        ValueKind::String => Ok(value.to_string()),
        ValueKind::Bool | ValueKind::Number => Ok(serde_json::json!(value).to_string()),
        _ => bail!("its {name:?} is not text"),
    }
}

/// Null, or empty. Tables have these where JSON leaves a field out.
pub(super) fn is_blank(value: &Value) -> bool {
    match value.as_str() {
        Some(text) => text.is_empty(),
        None => value.is_none() || value.len() == Some(0),
    }
}
