//! From assignments to a configuration: the command line wins over the file,
//! the file over the defaults. Every problem is reported, not only the first.

use std::collections::BTreeMap;

use super::error::{ConfigError, Origin, Problem, conflict};
use super::extensions::SWITCHES;
use super::schema::{Config, Key, SECTIONS};
use super::source::{Assignment, nearest};
use super::torchtitan::{self, Verdict};
use super::value::{Allowed, Kind, Value};
use super::{check, schema, startup::Folders, stored, trainer_script::Fallback};

/// Other names of keys.
const ALIASES: &[(&str, &str)] = &[("debug.seed", "training.seed")];

/// A configuration and how it came about.
#[derive(Clone, Debug, Default)]
pub struct Resolved {
    /// The configuration.
    pub config: Config,
    /// Where each key that is not a default was set.
    pub origins: BTreeMap<String, Origin>,
    /// The keys of the file and the command line, before others were derived from them.
    pub given: BTreeMap<String, Value>,
    /// Those of `[lora]` and `[sft]` that the file has without a key.
    pub empty_sections: Vec<String>,
    /// What the user should know, such as the keys that have no effect.
    pub notes: Vec<String>,
    /// Why the checkpoint folder did not answer. The keys then have a new job's defaults, which
    /// would be wrong for a stored one.
    pub outage: Option<String>,
    /// `--fresh`. Use [`Self::start`] to find out what that means.
    pub is_fresh: bool,
    /// What [`Self::start`] has read.
    pub folders: Folders,
    /// Set if a script trains a fine-tune in place of the engine.
    pub fallback: Option<Fallback>,
}

/// As if it had come from other processes.
impl From<Config> for Resolved {
    fn from(config: Config) -> Self {
        Self { config, ..Self::default() }
    }
}

/// The name in the schema of a key that may be written differently.
pub(super) fn canonical(key: &str) -> &str {
    ALIASES.iter().find(|(alias, _)| *alias == key).map_or(key, |(_, key)| key)
}

/// Applies layers of assignments, weakest first, then checks the whole.
pub(super) fn resolve(layers: &[Vec<Assignment>]) -> Result<Resolved, ConfigError> {
    checked(assign_all(layers)?)
}

/// Checks the rules between keys.
pub(super) fn checked(resolved: Resolved) -> Result<Resolved, ConfigError> {
    let problems: Vec<_> =
        check::conflicts(&resolved.config).into_iter().map(Problem::Conflict).collect();
    if problems.is_empty() { Ok(resolved) } else { Err(ConfigError(problems)) }
}

/// Applies layers of assignments, weakest first. An overridden value is not checked.
pub(super) fn assign_all(layers: &[Vec<Assignment>]) -> Result<Resolved, ConfigError> {
    let mut resolved = Resolved::default();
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
                && let Err(error) = assign(&mut resolved, key, assignment)
            {
                problems.extend(error.0);
            }
        }
    }
    resolved.expand_home();
    let checkpoint = &mut resolved.config.checkpoint;
    if !checkpoint.enable && std::mem::take(&mut checkpoint.last_save_model_only) {
        resolved.notes.push("checkpoint.last_save_model_only (checkpoints are off)".into());
    }
    if !(checkpoint.last_save_model_only
        || checkpoint.last_save_in_hf
        || checkpoint.last_save_in_litgpt)
    {
        let casts = checkpoint.export_dtype != Config::default().checkpoint.export_dtype;
        let keys = [("checkpoint.export_dtype", casts), ("lora.merge", resolved.config.lora.merge)];
        for (key, _) in keys.into_iter().filter(|(_, is_set)| *is_set) {
            resolved.notes.push(format!("{key} (it needs one of checkpoint.last_save_*)"));
        }
    }
    if !resolved.notes.is_empty() {
        resolved.notes =
            vec![format!("these settings have no effect:\n  {}", resolved.notes.join("\n  "))];
    }
    if !problems.is_empty()
        && resolved.config.is_foreign()
        && resolved.config.elastic.worker_bin.is_none()
    {
        // An unsupported model is the only error: fixing its other keys would not help.
        problems = Vec::from_iter(resolved.config.shape().err().map(conflict));
    }
    if problems.is_empty() { Ok(resolved) } else { Err(ConfigError(problems)) }
}

fn assign(resolved: &mut Resolved, name: &str, given: &Assignment) -> Result<(), ConfigError> {
    if given.value == Value::Unset && SWITCHES.iter().any(|(section, _)| *section == name) {
        resolved.empty_sections.push(name.to_owned());
        return Ok(());
    }
    if name == stored::REVISION {
        resolved.notes.push(format!("{name} (all jobs have the same arithmetic)"));
        return Ok(());
    }
    let Some(key) = Key::find(name) else { return elsewhere(resolved, given) };
    if let Err(error) = set(&mut resolved.config, key, &given.value, &given.origin) {
        if name != stored::UNCHECKED {
            return Err(error);
        }
        resolved.notes.push(format!("{name} ({error})"));
        return Ok(());
    }
    resolved.origins.insert(name.to_owned(), given.origin.clone());
    Ok(())
}

/// Sets one key, checked for type and range.
pub(super) fn set(
    config: &mut Config,
    key: &Key,
    value: &Value,
    origin: &Origin,
) -> Result<(), ConfigError> {
    let refuse = || Problem::Value {
        origin: origin.clone(),
        key: key.full_name(),
        value: value.clone(),
        expected: expected(key),
    };
    let before = (key.get)(config);
    if !(key.set)(config, value) {
        return Err(refuse().into());
    }
    // The range is that of the typed value: `lr = 1` is the real 1.0.
    if !key.allowed.permits(&(key.get)(config)) {
        (key.set)(config, &before);
        return Err(refuse().into());
    }
    Ok(())
}

pub(super) fn expected(key: &Key) -> String {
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
fn elsewhere(resolved: &mut Resolved, given: &Assignment) -> Result<(), ConfigError> {
    let Assignment { key, value, origin } = given.clone();
    let problem = match torchtitan::judge(&key, &value) {
        Some(Verdict::Neutral) => return Ok(()),
        Some(Verdict::NoEffect(why)) => {
            resolved.notes.push(format!("{key} ({why})"));
            return Ok(());
        }
        Some(Verdict::Unsupported { only, hint }) => {
            let hint = if hint.is_empty() { String::new() } else { format!(" ({hint})") };
            Problem::Unsupported { origin, key, value, only, hint }
        }
        None => {
            let mut hint = hint(&key);
            if matches!(origin, Origin::CommandLine(_)) && resolved.config.is_script() {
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
        schema::KEYS.iter().filter(|key| key.section == section).map(|key| key.name).collect();
    if names.is_empty() {
        let sections: Vec<_> = SECTIONS.iter().map(|(name, _)| *name).collect();
        format!(": the sections are {}", sections.join(", "))
    } else {
        format!(": {section} has {}", names.join(", "))
    }
}
