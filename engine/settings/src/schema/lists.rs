//! The settings whose values are names or lists.

use layouts::model::{NAMES, flavors};

use crate::value::{Field, Kind, Value};

/// A list of names: a TOML array, or text with commas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NameList(pub Vec<String>);

impl Field for NameList {
    const KIND: Kind = Kind::Text;

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Text(text) => {
                let names =
                    text.split(',').map(|name| name.trim_matches([' ', '[', ']', '"', '\'']));
                let is_name = |name: &&str| !["", "none", "None", "unset"].contains(name);
                Some(Self(names.filter(is_name).map(Into::into).collect()))
            }
            Value::List(items) => {
                items.iter().map(String::from_value).collect::<Option<_>>().map(Self)
            }
            _ => None,
        }
    }

    fn to_value(&self) -> Value {
        Value::List(self.0.iter().map(Field::to_value).collect())
    }
}

/// Pairs of a step and a count: the global batches to skip after it, or their size from then on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Skips(pub Vec<(u64, u64)>);

impl Field for Skips {
    const KIND: Kind = Kind::Text;

    fn from_value(value: &Value) -> Option<Self> {
        let Value::Text(text) = value else { return None };
        let pair = |text: &str| {
            let (step, count) = text.trim().split_once(':')?;
            Some((step.parse().ok()?, count.parse::<u32>().ok()?.into()))
        };
        text.split_terminator(',').map(pair).collect::<Option<_>>().map(Self)
    }

    fn to_value(&self) -> Value {
        let pairs: Vec<_> = self.0.iter().map(|(step, count)| format!("{step}:{count}")).collect();
        Value::Text(pairs.join(","))
    }
}

/// The name of a model or flavor: one of ours in its own spelling, or anybody else's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name(pub String);

impl Field for Name {
    const KIND: Kind = Kind::Text;
    fn from_value(value: &Value) -> Option<Self> {
        let Value::Text(text) = value else { return None };
        let flavors = NAMES.iter().flat_map(|name| flavors(name));
        let known = NAMES.iter().chain(flavors).find(|known| known.eq_ignore_ascii_case(text));
        Some(Self(known.map_or_else(|| text.clone(), ToString::to_string)))
    }
    fn to_value(&self) -> Value {
        Value::Text(self.0.clone())
    }
}

/// Lists of modules by name, one for each part of the model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Modules(pub Vec<Vec<String>>);

impl Field for Modules {
    const KIND: Kind = Kind::Text;
    const CHOICES: &'static [&'static str] = &["a list of lists of modules"];
    fn from_value(value: &Value) -> Option<Self> {
        let part = |value: &Value| match value {
            Value::List(names) => names.iter().map(String::from_value).collect::<Option<Vec<_>>>(),
            _ => None,
        };
        match value {
            Value::Unset => Some(Self::default()),
            Value::List(parts) => parts.iter().map(part).collect::<Option<_>>().map(Self),
            // An argument is written as in a file.
            Value::Text(text) if text.is_empty() => Some(Self::default()),
            Value::Text(text) => serde_json::from_str(text).ok().map(Self),
            _ => None,
        }
    }
    fn to_value(&self) -> Value {
        let part =
            |names: &Vec<String>| Value::List(names.iter().cloned().map(Value::Text).collect());
        Value::List(self.0.iter().map(part).collect())
    }
}

/// Parts of a checkpoint, by the names that torchtitan has for them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts(pub Vec<String>);

impl Field for Parts {
    const KIND: Kind = Kind::Text;
    const CHOICES: &'static [&'static str] =
        &["optimizer", "train_state", "lr_scheduler", "dataloader"];
    fn from_value(value: &Value) -> Option<Self> {
        let names: Vec<&str> = match value {
            Value::Text(text) => text.split(',').map(str::trim).filter(|n| !n.is_empty()).collect(),
            Value::List(items) => items
                .iter()
                .map(|item| if let Value::Text(text) = item { Some(text.as_str()) } else { None })
                .collect::<Option<_>>()?,
            _ => return None,
        };
        // Its documentation writes one of them in two ways.
        let name = |name: &str| if name == "data_loader" { "dataloader" } else { name }.to_owned();
        let names: Vec<String> = names.into_iter().map(name).collect();
        names.iter().all(|name| Self::CHOICES.contains(&name.as_str())).then_some(Self(names))
    }
    fn to_value(&self) -> Value {
        Value::List(self.0.iter().cloned().map(Value::Text).collect())
    }
}
