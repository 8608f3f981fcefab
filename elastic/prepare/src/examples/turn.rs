//! Parses one chat message of a dataset (a turn), in OpenAI's, ShareGPT's or a similar format, into
//! the form that transformers passes to a chat template.

use std::io;

use anyhow::{Context, Result, bail, ensure};
use minijinja::{Value, value::ValueKind};
use serde::Serialize;

use super::record::Forms;
use crate::{Reader, records::parse_value};

/// Each role, and its other names.
const ROLES: [(&str, &[&str]); 7] = [
    ("system", &[]),
    ("developer", &[]),
    ("user", &["human"]),
    ("assistant", &["gpt", "chatgpt", "bing", "bard", "model", "chatbot"]),
    ("tool", &["observation", "function", "function_response"]),
    ("ipython", &[]),
    ("function_call", &[]),
];

/// The names of a message's reasoning, in transformers' order of precedence.
const REASONING: [&str; 3] = ["reasoning_content", "thinking", "reasoning"];

/// OLMo 3's key for tool calls that are text already.
const WRITTEN_CALLS: &str = "function_calls";

/// The keys by which Axolotl, ms-swift, XTuner and torchtune mark a message, and the value that keeps
/// it out of the loss.
const MARKS: [(&str, bool); 6] = [
    ("train", false),
    ("training", false),
    ("trainable", false),
    ("loss", false),
    ("loss_mask", false),
    ("masked", true),
];

#[derive(Default)]
pub(super) struct Turn {
    /// In the record's order, without nulls. The content is text, and arguments are objects.
    fields: Vec<(String, Value)>,
    /// The content, if the record has it as a list of text parts.
    parts: Option<Value>,
    /// The tool calls, with their arguments as JSON in a string.
    quoted_calls: Option<Value>,
    pub(super) is_trained: bool,
    /// Whether this is a response that `weight: 0` or one of the [`MARKS`] keeps out of the loss.
    pub(super) is_excluded: bool,
    pub(super) is_sharegpt: bool,
}

/// How a message is represented for the chat template. Templates expect different forms.
#[derive(Clone, Copy, Default)]
pub(super) struct Spelling {
    /// Content stays a list of parts.
    pub(super) parts: bool,
    /// Arguments are JSON in a string.
    pub(super) quoted_arguments: bool,
    /// A message without content gets an empty one.
    pub(super) empty_content: bool,
}

impl Turn {
    pub(super) fn new(role: &str, content: &str) -> Self {
        let fields = vec![("role".into(), role.into()), ("content".into(), content.into())];
        Self { fields, is_trained: role == "assistant", ..Self::default() }
    }

    /// Templates would print or drop a malformed message without an error, so it is refused here.
    pub(super) fn parse(message: Value, forms: &Forms) -> Result<Self> {
        let Forms { columns, prompter, reader, .. } = forms;
        let fields = entries(&decoded(message)).context("is not an object")?;
        let mut turn = Self { fields, ..Self::default() };
        for (key, sharegpt) in [("role", "from"), ("content", "value")] {
            let other = columns.mapped(key).or(turn.get(key).is_none().then_some(sharegpt));
            if let Some(other) = other.filter(|other| *other != key && turn.get(other).is_some()) {
                turn.remove(key);
                turn.fields.iter_mut().filter(|it| it.0 == other).for_each(|it| it.0 = key.into());
                turn.is_sharegpt = true;
            }
        }
        let given = turn.get("role").context("has no \"role\" or \"from\"")?.to_string();
        let mapped = ROLES.iter().find(|(role, _)| columns.mapped(role) == Some(&given));
        let name = given.trim().to_lowercase();
        let known =
            || ROLES.iter().find(|(role, others)| name == *role || others.contains(&&*name));
        let role = match mapped.or_else(known).map(|(role, _)| *role) {
            // GLM-4's template has only `observation`.
            Some("tool")
                if given != "tool"
                    && *reader > Reader::Third
                    && prompter.has_role(&given)
                    && !prompter.has_role("tool") =>
            {
                Some(given.as_str())
            }
            None if prompter.has_role(&given) => Some(given.as_str()),
            role => role,
        };
        let Some(role) = role else {
            bail!(
                "has the role {:?}, which is none of {}, nor one that the chat template names: name it \
                 with sft.columns, such as \"assistant=NAME\"",
                format!("{given:.40}"),
                ROLES.map(|(role, _)| role).join(", ")
            );
        };
        turn.set("role", role.into());
        turn.read_content()?;
        if role == "function_call" {
            turn.read_sharegpt_calls()?;
        }
        turn.read_calls()?;
        let has = |key: &&str| turn.get(key).is_some();
        let has_text = ["content", "tool_calls"].iter().chain(&REASONING).any(has)
            || has(&WRITTEN_CALLS) && prompter.mentions(WRITTEN_CALLS);
        ensure!(has_text, "has no text under \"content\" or \"value\"");
        turn.read_weight()?;
        Ok(turn)
    }

    pub(super) fn role(&self) -> &str {
        self.text("role")
    }

    /// Whether the role is a custom one of the chat template, and not among [`ROLES`].
    pub(super) fn has_other_role(&self) -> bool {
        ROLES.iter().all(|(role, _)| *role != self.role())
    }

    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        self.fields.iter().find(|(name, _)| name == key).map(|(_, value)| value)
    }

    pub(super) fn text(&self, key: &str) -> &str {
        self.get(key).and_then(Value::as_str).unwrap_or_default()
    }

    pub(super) fn reasoning(&self) -> &str {
        REASONING.iter().find_map(|key| self.get(key)?.as_str()).unwrap_or_default()
    }

    pub(super) fn has_parts(&self) -> bool {
        self.parts.is_some()
    }

    /// The fields whose meaning only a template can know.
    pub(super) fn other_keys(&self) -> impl Iterator<Item = &str> {
        let is_other = |key: &&str| {
            !["role", "content", "tool_calls"].contains(key) && !REASONING.contains(key)
        };
        self.fields.iter().map(|(key, _)| key.as_str()).filter(is_other)
    }

    /// The name and arguments of each tool call.
    pub(super) fn functions(&self) -> Vec<Value> {
        let function =
            |call: Value| Some(field(&call, "function")).filter(Value::is_true).unwrap_or(call);
        self.get("tool_calls").and_then(items).into_iter().flatten().map(function).collect()
    }

    /// The message for a template, `without` some fields.
    pub(super) fn message(&self, spelling: Spelling, without: &[&str]) -> Value {
        let kept = self.fields.iter().filter(|(key, _)| !without.contains(&key.as_str()));
        let spelled = kept.map(|(key, value)| {
            let other = match key.as_str() {
                "content" if spelling.parts => self.parts.as_ref(),
                "tool_calls" if spelling.quoted_arguments => self.quoted_calls.as_ref(),
                _ => None,
            };
            (key.as_str(), other.unwrap_or(value).clone())
        });
        let lacks_content = spelling.empty_content && self.get("content").is_none();
        Value::from_pairs(spelled.chain(lacks_content.then(|| ("content", "".into()))))
    }

    fn set(&mut self, key: &str, value: Value) {
        match self.fields.iter_mut().find(|(name, _)| name == key) {
            Some((_, old)) => *old = value,
            None => self.fields.push((key.into(), value)),
        }
    }

    fn remove(&mut self, key: &str) -> Option<Value> {
        Some(self.fields.remove(self.fields.iter().position(|(name, _)| name == key)?).1)
    }

    fn read_content(&mut self) -> Result<()> {
        if self.get("content").is_none()
            && let Some(refusal) = self.remove("refusal")
        {
            self.set("content", refusal);
        }
        let Some(content) = self.get("content").filter(|it| it.as_str().is_none()) else {
            return Ok(());
        };
        let parts = items(content).map(|parts| Vec::from_iter(parts.into_iter().map(decoded)));
        let is_text = |part: &Value| field(part, "type").as_str() == Some("text");
        let is_image = |part: &Value| field(part, "type").to_string().contains("image");
        // A tool may return any value.
        let is_tool = ["tool", "ipython"].contains(&self.role());
        if is_tool && !parts.iter().flatten().any(|part| is_text(part) || is_image(part)) {
            return Ok(());
        }
        let parts = parts.context("has neither text nor a list of parts under \"content\"")?;
        let (mut text, mut reasoning) = (String::new(), String::new());
        for part in &parts {
            let kind = field(part, "type").to_string();
            let into = match kind.as_str() {
                "" | "text" | "input_text" | "output_text" | "refusal" => &mut text,
                "thinking" | "reasoning" => &mut reasoning,
                _ => {
                    bail!("has a part of type {:?}: only text is supported", format!("{kind:.40}"))
                }
            };
            let values = [part.clone(), field(part, "text"), field(part, &kind)];
            *into +=
                values.iter().find_map(Value::as_str).context("has a part without \"text\"")?;
        }
        if parts.iter().all(is_text) {
            let part = |part| Value::from_pairs(entries(part).unwrap_or_default());
            self.parts = Some(parts.iter().map(part).collect());
        }
        if !reasoning.is_empty() {
            self.set("reasoning_content", [self.reasoning(), &reasoning].concat().into());
        }
        self.set("content", text.into());
        Ok(())
    }

    /// LLaMA-Factory's `function_call` turn: one call or a list in JSON, perhaps beside a thought.
    fn read_sharegpt_calls(&mut self) -> Result<()> {
        let mut rest = self.text("content");
        let mut thought = String::new();
        let mut calls = Vec::new();
        while let Some((before, after)) = rest.split_once("<tool_call>")
            && let Some((call, after)) = after.split_once("</tool_call>")
        {
            thought += before;
            calls.push(call);
            rest = after;
        }
        if calls.is_empty() {
            let end = rest.find("</think>").filter(|_| rest.trim_start().starts_with("<think>"));
            let (before, call) = rest.split_at(end.map_or(0, |at| at + "</think>".len()));
            calls.push(call);
            rest = before;
        }
        thought += rest;
        let mut functions = Vec::new();
        for call in calls {
            let call = parse_value(call).unwrap_or_default();
            functions.extend(items(&call).unwrap_or_else(|| vec![call]));
        }
        if functions.iter().any(|function| field(function, "name").as_str().is_none()) {
            bail!("is a function call, but not JSON with \"name\" and \"arguments\"");
        }
        self.set("role", "assistant".into());
        self.set("content", thought.trim().into());
        self.set("tool_calls", functions.into_iter().map(wrapped).collect());
        (self.parts, self.is_sharegpt) = (None, true);
        Ok(())
    }

    fn read_calls(&mut self) -> Result<()> {
        // OpenAI's earlier form.
        if self.get("tool_calls").is_none_or(|calls| !calls.is_true())
            && let Some(function) = self.remove("function_call").filter(Value::is_true)
        {
            self.set("tool_calls", Value::from(vec![wrapped(decoded(function))]));
        }
        let Some(calls) = self.get("tool_calls").cloned().map(decoded) else { return Ok(()) };
        if !calls.is_true() {
            self.remove("tool_calls");
            return Ok(());
        }
        let spelled = |arguments: fn(Value) -> Value| {
            let calls = items(&calls).into_iter().flatten().map(|it| call(it, arguments, true));
            let calls = calls.collect::<Option<Value>>().filter(Value::is_true);
            calls.context("has \"tool_calls\" that are not a list of objects")
        };
        let (calls, quoted_calls) = (spelled(decoded)?, spelled(quoted)?);
        self.set("tool_calls", calls);
        self.quoted_calls = Some(quoted_calls);
        Ok(())
    }

    /// Applies the [`MARKS`]. A mark that asks to train on a prompt is kept, to be reported later.
    pub(super) fn read_marks(&mut self) -> Result<()> {
        let parts = self.parts.as_ref().and_then(items).filter(|_| self.role() == "assistant");
        for (key, excluding_value) in MARKS.into_iter().chain([("weight", false)]) {
            let excludes = |mark: Value| {
                !mark.is_undefined() && flag(&mark).unwrap_or(mark.is_true()) == excluding_value
            };
            if parts.iter().flatten().any(|part| excludes(field(part, key))) {
                bail!(
                    "has a part with {key:?}, but only a whole message can be left out of the loss"
                );
            }
        }
        for (key, excluding_value) in MARKS {
            let Some(mark) = self.get(key) else { continue };
            let Some(excludes) = flag(mark).map(|mark| mark == excluding_value) else {
                bail!("has the {key:?} {:.40}: it must be true or false", mark.to_string());
            };
            if self.role() == "assistant" && excludes {
                (self.is_trained, self.is_excluded) = (false, true);
            }
            if self.role() == "assistant" || excludes {
                self.remove(key);
            }
        }
        Ok(())
    }

    fn read_weight(&mut self) -> Result<()> {
        let is_response = self.role() == "assistant";
        let weight = self.get("weight").cloned().unwrap_or(true.into());
        match flag(&weight) {
            Some(false) => self.is_excluded = is_response,
            // The weight of a prompt stays, and is reported as ignored.
            _ if !is_response => return Ok(()),
            Some(true) => self.is_trained = true,
            None => bail!("has the \"weight\" {:.40}: it must be 0 or 1", weight.to_string()),
        }
        self.remove("weight");
        Ok(())
    }
}

/// Drops the null fields of a tool call, and converts its arguments with the given function.
/// `is_outer` is true for the call itself, and false for the `function` object inside it.
fn call(value: Value, arguments: fn(Value) -> Value, is_outer: bool) -> Option<Value> {
    let mut fields = entries(&decoded(value))?;
    for (key, value) in &mut fields {
        match key.as_str() {
            "function" if is_outer => *value = call(value.clone(), arguments, false)?,
            "arguments" => *value = arguments(value.clone()),
            _ => {}
        }
    }
    Some(Value::from_pairs(fields))
}

/// Wraps a function in OpenAI's `{"type": "function", "function": …}`.
pub(super) fn wrapped(function: Value) -> Value {
    Value::from_pairs([("type", Value::from("function")), ("function", function)])
}

/// The list or object that a string holds as JSON, or else the value itself.
pub(super) fn decoded(value: Value) -> Value {
    let json = value.as_str().filter(|text| text.trim_start().starts_with(['{', '[']));
    json.and_then(parse_value).unwrap_or(value)
}

/// A string as it is, and anything else as Python's `json.dumps` writes it.
fn quoted(value: Value) -> Value {
    struct PythonFormatter;
    impl serde_json::ser::Formatter for PythonFormatter {
        fn begin_array_value<W: ?Sized + io::Write>(
            &mut self,
            out: &mut W,
            first: bool,
        ) -> io::Result<()> {
            out.write_all(if first { b"" } else { b", " })
        }

        fn begin_object_key<W: ?Sized + io::Write>(
            &mut self,
            out: &mut W,
            first: bool,
        ) -> io::Result<()> {
            self.begin_array_value(out, first)
        }

        fn begin_object_value<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
            out.write_all(b": ")
        }

        fn write_f64<W: ?Sized + io::Write>(&mut self, out: &mut W, number: f64) -> io::Result<()> {
            let text = format!("{number:?}");
            match text.split_once('e').map(|(digits, power)| (digits, power.parse::<i32>())) {
                Some((digits, Ok(power))) => write!(out, "{digits}e{power:+03}"),
                _ => out.write_all(text.as_bytes()),
            }
        }
    }
    let mut json = Vec::new();
    let mut writer = serde_json::Serializer::with_formatter(&mut json, PythonFormatter);
    if value.as_str().is_some() || value.serialize(&mut writer).is_err() {
        return value;
    }
    String::from_utf8_lossy(&json).into()
}

/// The fields of an object that are not null.
pub(super) fn entries(object: &Value) -> Option<Vec<(String, Value)>> {
    let keys = object.try_iter().ok().filter(|_| object.kind() == ValueKind::Map)?;
    let pairs = keys.map(|key| (key.to_string(), object.get_item(&key).unwrap_or_default()));
    Some(pairs.filter(|(_, value)| !value.is_none()).collect())
}

pub(super) fn items(list: &Value) -> Option<Vec<Value>> {
    if list.kind() == ValueKind::Seq { Some(list.try_iter().ok()?.collect()) } else { None }
}

pub(super) fn field(object: &Value, name: &str) -> Value {
    object.get_attr(name).unwrap_or_default()
}

/// Reads a boolean that may also be written as a number or as text.
fn flag(value: &Value) -> Option<bool> {
    match value.to_string().to_lowercase().as_str() {
        "0" | "0.0" | "false" => Some(false),
        "1" | "1.0" | "true" => Some(true),
        _ => None,
    }
}
