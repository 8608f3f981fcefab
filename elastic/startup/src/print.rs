//! The configuration for people: `--print-config`, which is itself a valid
//! file, and the reference of all keys.

use std::fmt::Write as _;

use settings::{
    Config, Key, Origin,
    schema::{KEYS, REPORTED, SECTIONS, one_line},
    timeouts::Rule,
    value::Value,
};

use crate::Resolved;

/// The keys that may follow from the data.
const FITTED: [&str; 6] = [
    "training.seq_len",
    "training.steps",
    "training.global_batch_size",
    "lr_scheduler.warmup_steps",
    "validation.freq",
    "validation.steps",
];

const HEADING: &str = "# The configuration of this run. It is itself a valid file.\n";

impl Resolved {
    /// A file with only the keys that are set.
    pub(crate) fn print_set_keys(&self) -> String {
        let keys = self.origins.keys().filter(|key| self.get(key) != Value::Unset);
        let lines = keys.map(|key| format!("{key} = {}\n", self.get(key)));
        format!("{HEADING}{}", String::from_iter(lines))
    }

    /// A file with only the keys that were given. One that has its default stays, because it keeps
    /// the model or the data from deciding its value.
    #[must_use]
    pub fn print_given(&self) -> String {
        let mut text = String::from("# A job file. Other settings have their defaults.\n");
        for (section, _) in SECTIONS {
            let line = |key: &Key| match self.given.get(&key.full_name())? {
                Value::Unset => None,
                value => Some(format!("{} = {value}\n", key.name)),
            };
            let keys = Key::all().filter(|key| key.section == *section);
            let lines = String::from_iter(keys.filter_map(line));
            if !lines.is_empty() {
                let _ = write!(text, "\n[{section}]\n{lines}");
            }
        }
        text
    }

    /// Whether a run derives the key, which it would not do if the printed file set it.
    fn follows_job(&self, key: &Key) -> bool {
        let config = &self.config;
        let is_unset = !self.origins.contains_key(&key.full_name());
        // A configuration that a program has built has no origins.
        let is_default = is_unset && (key.get)(config) == (key.get)(&Config::default());
        let follows_gpus = is_default || is_unset && config.elastic.use_all_gpus;
        let is_context = config.model.max_seq_len == Some(config.training.seq_len);
        let follows = match (key.section, key.name) {
            ("training", "seq_len") => config.sft.enable && (is_default || is_unset && is_context),
            ("lr_scheduler", "warmup_steps" | "start_step") => is_default,
            ("optimizer", "lr") => is_default && config.loads_weights(),
            ("validation", "freq" | "steps" | "on_start") => is_default && config.validation.enable,
            ("checkpoint", "keep_best") => {
                return is_default && (config.validation.enable || config.is_script());
            }
            ("training", "mixed_precision_param") => follows_gpus,
            ("elastic", "nproc_per_node" | "use_all_gpus") => return follows_gpus,
            ("lora", "alpha" | "merge") => {
                is_default && config.checkpoint.initial_load_path.is_some()
            }
            ("model", "enable_weight_tying") => {
                config.model.enable_weight_tying == Some(true)
                    && self.given.contains_key("model.pretrained")
                    && !self.given.contains_key(&key.full_name())
            }
            _ => false,
        };
        follows && !config.is_script()
    }

    /// Every key with value, range, default and where it was set; then the time
    /// limits that follow.
    #[must_use]
    pub fn print(&self) -> String {
        self.print_beside(None)
    }

    /// [`Self::print`], with the values that a run would take from the data, if they are `fitted`.
    #[must_use]
    pub fn print_beside(&self, fitted: Option<&Config>) -> String {
        if let Some(fallback) = &self.fallback {
            return fallback.file.clone();
        }
        let mut text = String::from(HEADING);
        for (section, about) in SECTIONS {
            let _ = write!(text, "\n# {}\n[{section}]\n", one_line(about));
            // With its script's report, the file says which weights and data the job has.
            for key in REPORTED.iter().filter(|key| key.section == *section) {
                let value = (key.get)(&self.config);
                if value != (key.get)(&Config::default()) {
                    let _ = writeln!(text, "{} = {value}  # reported by the script", key.name);
                }
            }
            for key in KEYS.iter().filter(|key| key.section == *section) {
                let name = key.full_name();
                let (own, found) = ((key.get)(&self.config), fitted.map(key.get));
                let mut origin = self.origins.get(&name).unwrap_or(&Origin::Default).to_string();
                let own = match &found {
                    Some(rate) if name == "optimizer.lr" && self.follows_job(key) => rate.clone(),
                    _ => own,
                };
                if let Some(found) = found.filter(|it| FITTED.contains(&&*name) && *it != own) {
                    origin += &format!("; the data makes it {found}");
                }
                let value = match own {
                    Value::Unset => format!("# {} is unset", key.name),
                    value if self.follows_job(key) => format!("# {} = {value}", key.name),
                    value => format!("{} = {value}", key.name),
                };
                let _ = writeln!(text, "{value:<34}  # {}; {origin}", facts(key));
            }
        }
        text.push_str(
            "\n# Timeouts derived from elastic.failure_budget_ms and elastic.step_timeout_s:\n",
        );
        match self.config.timeouts() {
            Ok(timeouts) => {
                timeouts.table().iter().for_each(|(name, limit, why)| {
                    let _ = writeln!(text, "# {name:<14} {:>8} ms  {why}", limit.as_millis());
                });
                text.push_str("# Constraints between them:\n");
                for Rule { rule, left, right, .. } in timeouts.rules() {
                    let (left, right) = (left.as_millis(), right.as_millis());
                    let _ = writeln!(text, "# {rule:<34}  {left} ≤ {right} ms");
                }
            }
            Err(inconsistent) => {
                let _ = writeln!(text, "# none: {inconsistent}");
            }
        }
        text
    }
}

/// The keys that users set, with their meaning, for `--help`.
#[must_use]
pub fn reference() -> String {
    let mut text = String::from("Settings (--section.key VALUE, or in the file):\n");
    for (section, about) in SECTIONS {
        let _ = writeln!(text, "\n[{section}]  {}", one_line(about));
        for key in KEYS.iter().filter(|key| key.section == *section && key.is_for_users()) {
            let _ = writeln!(text, "  --{}  ({})", key.full_name(), facts(key));
            let _ = writeln!(text, "      {}", key.help());
        }
    }
    text
}

fn facts(key: &Key) -> String {
    format!("{}; default {}", key.range(), (key.get)(&Config::default()))
}
