//! Reads and validates the `adapter_config.json` of a PEFT LoRA adapter.

use anyhow::{Context, Result, bail, ensure};
use fancy_regex::Regex;
use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};
use serde_json::Value;

use super::{
    CONFIG_FILE, USE_PEFT,
    keys::{self, is_selected},
};

const TARGETS: &str = "target_modules";
const TOKENS: &str = "trainable_token_indices";
/// Settings whose effect is not a change of the base model's weights, or is not implemented.
const UNSUPPORTED: [&str; 5] =
    ["alora_invocation_tokens", "arrow_config", "kasa_config", "layer_replication", "use_bdlora"];
/// Other initializations, such as PiSSA, change the base model.
const PLAIN_INITIALIZATIONS: [&str; 5] = ["gaussian", "eva", "orthogonal", "mica", "nora"];

pub(super) struct Settings {
    config: Value,
    alpha: f64,
    rank: f64,
    /// `alpha_pattern` and `rank_pattern`. The first pattern that matches a module counts.
    alphas: Vec<(Regex, f64)>,
    ranks: Vec<(Regex, f64)>,
    /// Trained token IDs by the suffix of a module's name. `None` stands for the embedding.
    tokens: Vec<(Option<String>, Vec<u32>)>,
}

impl Settings {
    pub(super) fn parse(file: &[u8]) -> Result<Self> {
        let config = crate::parse(file).context(CONFIG_FILE)?;
        let text = common::text::decode(file).unwrap_or_default();
        let unsupported = |key| refusal(&config, key, &format!("not supported: {USE_PEFT}"));
        ensure!(config["peft_type"] == "LORA", unsupported("peft_type"));
        if let Some(key) = UNSUPPORTED.into_iter().find(|key| is_true(&config[key])) {
            bail!(unsupported(key));
        }
        let initialization = config["init_lora_weights"].as_str().map(str::to_lowercase);
        if initialization.is_some_and(|name| !PLAIN_INITIALIZATIONS.contains(&name.as_str())) {
            bail!(unsupported("init_lora_weights"));
        }
        let number = |key| {
            positive(&config[key])
                .with_context(|| refusal(&config, key, "must be a positive number"))
        };
        let ordered: Patterns = serde_json::from_str(&text).with_context(|| {
            format!("{CONFIG_FILE}: alpha_pattern and rank_pattern must map patterns to numbers")
        })?;
        let patterns = |key, entries: Option<Entries>| {
            patterns(&entries.unwrap_or_default())
                .with_context(|| refusal(&config, key, "must map patterns to positive numbers"))
        };
        let tokens = tokens(&config[TOKENS]);
        Ok(Self {
            alpha: number("lora_alpha")?,
            rank: number("r")?,
            alphas: patterns("alpha_pattern", ordered.alpha_pattern)?,
            ranks: patterns("rank_pattern", ordered.rank_pattern)?,
            tokens: tokens.with_context(|| refusal(&config, TOKENS, "must list token ids"))?,
            config,
        })
    }

    pub(super) fn text(&self, key: &str) -> Option<&str> {
        self.config[key].as_str()
    }

    pub(super) fn is_on(&self, key: &str) -> bool {
        is_true(&self.config[key])
    }

    pub(super) fn refusal(&self, key: &str, reason: &str) -> String {
        refusal(&self.config, key, reason)
    }

    /// Whether the list under `key` has a module or parameter, by the end of its name.
    pub(super) fn lists(&self, key: &str, name: &str) -> bool {
        self.names(key).any(|suffix| is_selected(name, suffix))
    }

    /// Whether PEFT ties the head to the embedding because of the names under `key`.
    pub(super) fn ties(&self, key: &str) -> bool {
        self.is_on("ensure_weight_tying") && self.names(key).any(keys::is_tied_by_peft)
    }

    /// Whether PEFT has moved the head out of `target_modules`, and does not find it on loading.
    pub(super) fn loses_head(&self) -> bool {
        self.is_on("ensure_weight_tying")
            && self.names(TARGETS).any(keys::is_embedding)
            && !self.ties(TARGETS)
    }

    fn names(&self, key: &str) -> impl Iterator<Item = &str> {
        self.config[key].as_array().into_iter().flatten().filter_map(Value::as_str)
    }

    /// The multiplier of `B A` for a module or parameter. The actual `rank` is only checked.
    pub(super) fn scale(&self, name: &str, rank: u64) -> Result<f32> {
        let find = |patterns: &[(Regex, f64)]| {
            let matches = |pattern: &Regex| pattern.is_match(name).unwrap_or(false);
            patterns.iter().find(|(pattern, _)| matches(pattern)).map(|(_, value)| *value)
        };
        let expected = find(&self.ranks).unwrap_or(self.rank);
        // A tied head uses the embedding's factors, so its configured rank may differ.
        let is_shared = keys::is_head(name) && self.is_on("ensure_weight_tying");
        ensure!(
            rank as f64 == expected || is_shared,
            "has factors of rank {rank}, but {CONFIG_FILE} says {expected}, so its scale is \
             unknown: correct r or rank_pattern there"
        );
        let divisor = if self.is_on("use_rslora") { expected.sqrt() } else { expected };
        Ok((find(&self.alphas).unwrap_or(self.alpha) / divisor) as f32)
    }

    /// The IDs of the tokens whose rows in `module` are trained.
    pub(super) fn tokens(&self, module: &str) -> Option<&[u32]> {
        let is_own = |suffix: &Option<String>| {
            suffix.as_ref().map_or(keys::is_embedding(module), |suffix| is_selected(module, suffix))
        };
        self.tokens.iter().find(|(suffix, _)| is_own(suffix)).map(|(_, ids)| ids.as_slice())
    }

    /// Gives a module trained tokens that the file does not list for it.
    pub(super) fn add_tokens(&mut self, module: &str, ids: Vec<u32>) {
        self.tokens.push((Some(module.to_owned()), ids));
    }

    /// The smallest vocabulary size that includes all trained tokens.
    pub(super) fn least_vocabulary(&self) -> u64 {
        let ids = self.tokens.iter().flat_map(|(_, ids)| ids);
        ids.max().map_or(0, |id| u64::from(*id) + 1)
    }
}

fn refusal(config: &Value, key: &str, reason: &str) -> String {
    format!("{CONFIG_FILE}: {key} = {:.200}: {reason}", config[key].to_string())
}

/// Whether a setting is in use: its truth value in Python.
fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(is_on) => *is_on,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(entries) => !entries.is_empty(),
    }
}

fn positive(value: &Value) -> Option<f64> {
    value.as_f64().filter(|number| *number > 0.0)
}

/// The maps whose order matters. They are parsed separately, because [`Value`] sorts keys.
#[derive(Deserialize)]
struct Patterns {
    alpha_pattern: Option<Entries>,
    rank_pattern: Option<Entries>,
}

#[derive(Default)]
struct Entries(Vec<(String, Value)>);

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Entries {
    type Value = Self;

    fn expecting(&self, formatter: &mut std::fmt::Formatter) -> std::fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(entry) = map.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}

fn patterns(entries: &Entries) -> Option<Vec<(Regex, f64)>> {
    let entry = |(pattern, number): &(String, Value)| {
        Some((Regex::new(&format!(r"^(.*\.)?({pattern})$")).ok()?, positive(number)?))
    };
    entries.0.iter().map(entry).collect()
}

fn tokens(value: &Value) -> Option<Vec<(Option<String>, Vec<u32>)>> {
    let entry = |suffix: Option<&String>, ids: &Value| {
        Some((suffix.cloned(), serde_json::from_value(ids.clone()).ok()?))
    };
    match value {
        Value::Null => Some(Vec::new()),
        Value::Object(lists) => {
            lists.iter().map(|(suffix, ids)| entry(Some(suffix), ids)).collect()
        }
        ids => Some(vec![entry(None, ids)?]),
    }
}
