//! Reads fine-tuning records for jobs that began with `training.dataset_reader = 1`. Do not change
//! it, not even where it is wrong, because those jobs must resume on the same tokens.

use anyhow::{Context, Result, anyhow, bail, ensure};
use chat::{Example, Instruction, message};
use common::error::describe;
use minijinja::value::{Serde, Value, ValueKind};
use serde_json::Value as Json;

use crate::input::Input;

pub(super) const FIELDS: [&str; 11] = [
    "instruction",
    "messages",
    "conversations",
    "prompt",
    "input",
    "context",
    "output",
    "response",
    "completion",
    "system",
    "tools",
];

const ROLES: [&str; 7] =
    ["system", "user", "assistant", "tool", "developer", "function", "ipython"];

pub(super) struct Record {
    /// One for each of [`FIELDS`].
    pub(super) values: Vec<Json>,
    /// The record's source if it is JSON, or empty. It preserves the order of the keys of tools.
    pub(super) json: Vec<u8>,
}

impl Record {
    pub(super) fn example(&self) -> Result<Example> {
        let system = self.text(&["system"])?.unwrap_or_default();
        if let Some(turns) =
            self.list(&["messages", "conversations"])?.filter(|turns| !turns.is_empty())
        {
            let check = |(number, turn)| {
                turn_of(turn).map_err(|error| anyhow!("message {number} {}", describe(error)))
            };
            let mut messages = (1..).zip(turns).map(check).collect::<Result<Vec<_>, _>>()?;
            if !system.is_empty() && field(&messages[0], "role").as_str() != Some("system") {
                messages.insert(0, message("system", &system));
            }
            let tools = self.list(&["tools"])?.filter(|tools| !tools.is_empty());
            return Ok(Example::Conversation { messages, tools: tools.map(Value::from) });
        }
        let instruction = self.text(&["instruction", "prompt"])?;
        let input = self.text(&["input", "context"])?.unwrap_or_default();
        let is_blank =
            |value: &Json| value.as_str().map_or(value.is_null(), |text| text.trim().is_empty());
        match instruction.zip(self.text(&["output", "response", "completion"])?) {
            Some((instruction, output)) => {
                Ok(Example::Instruction(Instruction { system, instruction, input, output }))
            }
            // An empty row of a table.
            None if self.json.is_empty() && self.values.iter().all(is_blank) => {
                Ok(Example::Instruction(Instruction::default()))
            }
            _ => bail!("it needs \"instruction\" and \"output\", or \"messages\""),
        }
    }

    /// The first of these fields that is not null.
    fn find(&self, names: &[&str]) -> Option<(&'static str, &Json)> {
        FIELDS
            .into_iter()
            .zip(&self.values)
            .find(|(name, value)| names.contains(name) && !value.is_null())
    }

    fn text(&self, names: &[&str]) -> Result<Option<String>> {
        match self.find(names) {
            Some((_, Json::String(text))) => Ok(Some(text.clone())),
            Some((name, Json::Array(_) | Json::Object(_))) => bail!("its {name:?} is not text"),
            other => Ok(other.map(|(_, value)| value.to_string())),
        }
    }

    /// A list, which may also be written as JSON in a string.
    fn list(&self, names: &[&str]) -> Result<Option<Vec<Value>>> {
        let Some((name, value)) = self.find(names).filter(|(_, value)| *value != "") else {
            return Ok(None);
        };
        let mut list: Value = match value {
            Json::String(text) => serde_json::from_str(text).unwrap_or_default(),
            _ => field(&serde_json::from_slice(&self.json).unwrap_or_default(), name),
        };
        if list.is_undefined() {
            list = Serde(value).into();
        }
        let items = list.try_iter().ok().filter(|_| list.kind() == ValueKind::Seq);
        Ok(Some(items.with_context(|| format!("its {name:?} is not a list"))?.collect()))
    }
}

/// Whether a file is named like `val.json` or `test-00000-of-00001.parquet`.
pub(super) fn is_held_out(input: &Input) -> bool {
    let name = input.path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    matches!(
        name.split(|c: char| !c.is_alphabetic()).next(),
        Some("val" | "valid" | "validation" | "test")
    )
}

/// A message as templates expect it. They would print or drop a malformed one without an error.
fn turn_of(mut turn: Value) -> Result<Value> {
    let (from, value) = (field(&turn, "from"), field(&turn, "value"));
    match from.as_str().zip(value.as_str()) {
        Some(("human", text)) => turn = message("user", text),
        Some(("gpt", text)) => turn = message("assistant", text),
        Some((role, text)) => turn = message(role, text),
        None => {}
    }
    let (role, content) = (field(&turn, "role"), field(&turn, "content"));
    let role = role.as_str().context("has no \"role\"")?;
    ensure!(ROLES.contains(&role), "has the role {role:?}, which is none of {}", ROLES.join(", "));
    if content.as_str().is_none() && !field(&turn, "tool_calls").is_true() {
        bail!("has no string under \"content\"");
    }
    Ok(turn)
}

fn field(object: &Value, name: &str) -> Value {
    object.get_attr(name).unwrap_or_default()
}
