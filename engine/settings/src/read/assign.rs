//! From assignments to a configuration: the command line wins over the file,
//! the file over the defaults. Every problem is reported, not only the first.

use std::collections::BTreeMap;

use super::{
    error::{ConfigError, Origin, Problem},
    source::{Assignment, SWITCHES, nearest},
    torchtitan::{self, Verdict},
};
use crate::{
    Config, Key,
    schema::{KEYS, SECTIONS},
    stored,
    value::{Allowed, Kind, Value},
};

/// Other names of keys.
const ALIASES: &[(&str, &str)] = &[("debug.seed", "training.seed")];

/// A configuration, and how the assignments made it.
#[derive(Debug, Default)]
pub struct Assigned {
    /// The configuration.
    pub config: Config,
    /// Where each key that is not a default was set.
    pub origins: BTreeMap<String, Origin>,
    /// Those of `[lora]` and `[sft]` that the file has without a key.
    pub empty_sections: Vec<String>,
    /// The keys that have no effect.
    pub notes: Vec<String>,
}

/// The name in the schema of a key that may be written differently.
pub fn canonical(key: &str) -> &str {
    ALIASES.iter().find(|(alias, _)| *alias == key).map_or(key, |(_, key)| key)
}

/// Applies layers of assignments, weakest first, then checks the whole.
pub fn resolve(layers: &[Vec<Assignment>]) -> Result<Assigned, ConfigError> {
    let assigned = assign_all(layers)?;
    ConfigError::of_conflicts(assigned.config.conflicts())?;
    Ok(assigned)
}

/// Applies layers of assignments, weakest first. An overridden value is not checked.
pub fn assign_all(layers: &[Vec<Assignment>]) -> Result<Assigned, ConfigError> {
    let mut assigned = Assigned::default();
    let mut problems = Vec::new();
    for (index, layer) in layers.iter().enumerate() {
        let is_final = |key: &str| {
            layers[index + 1..].iter().flatten().all(|later| canonical(&later.key) != key)
        };
        let mut seen = BTreeMap::new();
        for assignment in layer {
            let key = canonical(&assignment.key);
            if let Some(before) = seen.insert(key.to_owned(), assignment.origin.clone()) {
                problems.push(Problem::Twice {
                    origin: assignment.origin.clone(),
                    key: assignment.key.clone(),
                    before,
                });
            } else if is_final(key)
                && let Err(error) = assign(&mut assigned, key, assignment)
            {
                problems.extend(error.0);
            }
        }
    }

    note_idle_exports(&mut assigned);
    if !assigned.notes.is_empty() {
        assigned.notes =
            vec![format!("these settings have no effect:\n  {}", assigned.notes.join("\n  "))];
    }
    if !problems.is_empty()
        && assigned.config.is_foreign()
        && assigned.config.elastic.worker_bin.is_none()
    {
        // An unsupported model is the only error: fixing its other keys would not help.
        problems = Vec::from_iter(
            assigned.config.shape().err().map(|why| Problem::Conflict(format!("{why:#}"))),
        );
    }
    if problems.is_empty() { Ok(assigned) } else { Err(ConfigError(problems)) }
}

/// Notes the settings of an export that will not be written.
fn note_idle_exports(assigned: &mut Assigned) {
    let checkpoint = &mut assigned.config.checkpoint;
    if !checkpoint.enable && std::mem::take(&mut checkpoint.last_save_model_only) {
        assigned.notes.push("checkpoint.last_save_model_only (checkpoints are off)".into());
    }
    if !(checkpoint.last_save_model_only
        || checkpoint.last_save_in_hf
        || checkpoint.last_save_in_litgpt)
    {
        let casts = checkpoint.export_dtype != Config::default().checkpoint.export_dtype;
        let keys = [("checkpoint.export_dtype", casts), ("lora.merge", assigned.config.lora.merge)];
        for (key, _) in keys.into_iter().filter(|(_, is_set)| *is_set) {
            assigned.notes.push(format!("{key} (it needs one of checkpoint.last_save_*)"));
        }
    }
}

fn assign(assigned: &mut Assigned, name: &str, given: &Assignment) -> Result<(), ConfigError> {
    if given.value == Value::Unset && SWITCHES.iter().any(|(section, _)| *section == name) {
        assigned.empty_sections.push(name.to_owned());
        return Ok(());
    }
    if name == stored::REVISION {
        assigned.notes.push(format!("{name} (all jobs have the same arithmetic)"));
        return Ok(());
    }
    let Some(key) = Key::find(name) else { return elsewhere(assigned, given) };
    if let Err(error) = assigned.config.set(key, &given.value, &given.origin) {
        if name != stored::UNCHECKED {
            return Err(error);
        }
        assigned.notes.push(format!("{name} ({error})"));
        return Ok(());
    }
    assigned.origins.insert(name.to_owned(), given.origin.clone());
    Ok(())
}

impl Config {
    /// Sets one key, checked for type and range.
    pub fn set(&mut self, key: &Key, value: &Value, origin: &Origin) -> Result<(), ConfigError> {
        let refuse = || Problem::Value {
            origin: origin.clone(),
            key: key.full_name(),
            value: value.clone(),
            expected: expected(key),
        };
        let before = (key.get)(self);
        if !(key.set)(self, value) {
            return Err(refuse().into());
        }
        // The range is that of the typed value: `lr = 1` is the real 1.0.
        if !key.allowed.permits(&(key.get)(self)) {
            (key.set)(self, &before);
            return Err(refuse().into());
        }
        Ok(())
    }
}

/// The values that `key` takes, for an error.
pub fn expected(key: &Key) -> String {
    let unset = if key.optional { ", or unset" } else { "" };
    if key.full_name() == "training.dtype" {
        return "float32. To compute in 16 bits, set training.mixed_precision_param instead".into();
    }
    if !key.choices.is_empty() {
        return format!("{}{unset}", key.choices.join(" or "));
    }
    match (key.kind, key.allowed) {
        _ if key.name == "skip_batches" => "STEP:COUNT pairs, such as \"500:20,900:5\"".into(),
        _ if key.name == "batch_size_schedule" => {
            "STEP:SIZE pairs, such as \"0:256,1000:512\"".into()
        }
        (Kind::Bool, _) | (_, Allowed::Anything) => format!("{}{unset}", key.kind),
        (Kind::Text, _) => format!("text that is not empty{unset}"),
        (kind, allowed) => format!("{kind}, {allowed}{unset}"),
    }
}

/// A key outside the schema: torchtitan's, or nobody's.
fn elsewhere(assigned: &mut Assigned, given: &Assignment) -> Result<(), ConfigError> {
    let Assignment { key, value, origin } = given.clone();
    let problem = match torchtitan::judge(&key, &value) {
        Some(Verdict::Neutral) => return Ok(()),
        Some(Verdict::NoEffect(why)) => {
            assigned.notes.push(format!("{key} ({why})"));
            return Ok(());
        }
        Some(Verdict::Unsupported { only, hint }) => {
            let hint = if hint.is_empty() { String::new() } else { format!(" ({hint})") };
            Problem::Unsupported { origin, key, value, only, hint }
        }
        None => {
            let mut hint = hint(&key);
            if matches!(origin, Origin::CommandLine(_)) && assigned.config.is_script() {
                hint += "\nIf the script takes it, move it and its value to the end, after `--`";
            }
            Problem::Unknown { origin, hint, key }
        }
    };
    Err(problem.into())
}

fn hint(key: &str) -> String {
    if key.ends_with(".max_tokens") || key.ends_with(".tokens") {
        return ": set training.steps to the tokens ÷ (training.global_batch_size × \
                training.seq_len)"
            .into();
    }
    if let Some(nearest) = nearest(key) {
        return format!(": did you mean {nearest}?");
    }
    let section = key.split('.').next().unwrap_or_default();
    let names: Vec<_> =
        KEYS.iter().filter(|key| key.section == section).map(|key| key.name).collect();
    if names.is_empty() {
        let sections: Vec<_> = SECTIONS.iter().map(|(name, _)| *name).collect();
        format!(": the sections are {}", sections.join(", "))
    } else {
        format!(": {section} has {}", names.join(", "))
    }
}
