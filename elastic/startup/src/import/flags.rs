//! Reads the arguments of `elastic finetune` and `pretrain`, which mix LitGPT's flags and our keys.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result, bail};
use settings::{
    read::{self, Assignment, canonical},
    value::Value,
};

use super::{Import, plain};
use crate::stages::input::text;

/// Flags whose value is text, whatever it looks like.
const TEXT_FLAGS: &str = "checkpoint_dir initial_checkpoint_dir model_name out_dir tokenizer_dir";

/// Doubts about LitGPT's settings that begin like this are settled if the user gives our key.
const SETTLED: [(&str, &str); 3] = [
    ("optimizer", "optimizer.name"),
    ("train.epochs", "training.steps"),
    ("train.lr_warmup_steps", "lr_scheduler.warmup_steps"),
];

pub(super) struct Flags<'a> {
    /// LitGPT's flags, as names and values.
    theirs: &'a [(String, String)],
    /// Our keys, which take precedence.
    ours: Vec<Assignment>,
    arguments: &'a [String],
}

impl<'a> Flags<'a> {
    pub(super) fn new(theirs: &'a [(String, String)], arguments: &'a [String]) -> Result<Self> {
        Ok(Self { theirs, ours: read::arguments(arguments)?, arguments })
    }

    /// The value that the user has given for one of our keys.
    pub(super) fn given(&self, key: &str) -> Option<Value> {
        self.ours.iter().find(|it| canonical(&it.key) == key).map(|it| it.value.clone())
    }

    pub(super) fn config_files(&self) -> impl Iterator<Item = &String> {
        self.theirs.iter().filter(|(flag, _)| flag == "config").map(|(_, file)| file)
    }

    /// Reads the `--config` files and then the flags. `--data PATH` sets the flag `data_path`.
    /// In each pair of `overrides`, the user's value for our key replaces LitGPT's setting.
    pub(super) fn read(&self, data_path: &str, overrides: &[(&str, &str)]) -> Result<Import> {
        let mut import = Import::default();
        for file in self.config_files() {
            import.read(&text(Path::new(file))?).with_context(|| file.clone())?;
        }
        let mut seen = BTreeMap::new();
        for (flag, text) in self.theirs {
            let is_path = text.contains(['.', '/']) && !text.starts_with("litgpt.")
                || Path::new(text).exists();
            let is_text = flag == data_path || TEXT_FLAGS.split(' ').any(|name| name == flag);
            if flag == "data" && super::data_path(text) != *text {
                import.skipped.push(format!(
                    "--data {text} is no local path, so it names a dataset on the hub"
                ));
            }
            if flag == "data"
                && let Some(path) = hub::datasets::near_miss(text)
            {
                import.skipped.push(format!(
                    "--data {text} is no local path: for a dataset on the hub, write {path}"
                ));
            }
            let (key, value) = match flag.as_str() {
                "config" => continue,
                "data" if is_path => (yaml_key(data_path), Value::Text(super::data_path(text))),
                _ if is_text => (yaml_key(flag), Value::Text(text.clone())),
                _ if text == "null" => (yaml_key(flag), Value::Unset),
                _ => (yaml_key(flag), Value::guess(text.trim_matches(['[', ']']))),
            };
            if let Some((first, old)) = seen.insert(key.clone(), (flag, text))
                && old != text
            {
                import.skipped.push(format!("--{flag} {text} replaces --{first} {old}"));
            }
            match value {
                Value::Unset => {
                    import.theirs.remove(&key);
                    import.nulls.insert(key);
                }
                Value::List(items) if key.ends_with(".betas") => {
                    import.theirs.extend((0..).map(|n| format!("{key}.{n}")).zip(items))
                }
                value => drop(import.theirs.insert(key, value)),
            }
        }
        for (theirs, ours) in overrides {
            import.theirs.extend(self.given(ours).map(|value| (theirs.to_string(), value)));
        }
        self.resume(&mut import).map(|()| import)
    }

    /// For `--resume PATH`, sets `out_dir` to the job of PATH: `JOB[/checkpoint[/step-N]]`.
    fn resume(&self, import: &mut Import) -> Result<()> {
        // With a checkpoint folder of its own, a node may start without the job's dump folder.
        let own = self.given("checkpoint.folder").as_ref().map(plain);
        let is_path = |it: &String| !["auto", "true", "false"].contains(&&*it.to_lowercase());
        let path = import
            .peek("resume")
            .filter(|it| !own.iter().any(|own| Path::new(it).starts_with(own)));
        let Some(path) = path.filter(is_path) else { return Ok(()) };
        let given = self.given("job.dump_folder").as_ref().map(plain).or(import.peek("out_dir"));
        let as_job = |job: &Path| job.canonicalize().ok().filter(|it| it.join("nodes").is_dir());
        let mut jobs = Path::new(&path).ancestors().take(3).filter(|it| as_job(it).is_some());
        let Some(job) = jobs.find(|job| given.iter().all(|it| as_job(it.as_ref()) == as_job(job)))
        else {
            let place = given.map(|it| format!(" in {it}")).unwrap_or_default();
            bail!(
                "--resume {path} is not the folder or a checkpoint of an elastic job{place}: give \
                 that job's folder as --out_dir. Of a LitGPT run, only the weights can be loaded"
            );
        };
        import.theirs.entry("out_dir".into()).or_insert(Value::Text(job.display().to_string()));
        Ok(())
    }

    /// A flag that no conversion has taken.
    pub(super) fn unsupported(&self, import: &Import) -> Option<&String> {
        let mut flags = self.theirs.iter().map(|(flag, _)| flag);
        flags.find(|flag| import.theirs.contains_key(&yaml_key(flag)))
    }

    /// The arguments for the keys that the user has not given, and notes on what was left out.
    /// Only a job that exists already may do without a setting that affects the result.
    pub(super) fn finish(&self, mut import: Import) -> Result<(Vec<String>, Vec<String>)> {
        import.skip_rest();
        for (theirs, ours) in SETTLED {
            import.doubts.retain(|doubt| !doubt.starts_with(theirs) || self.given(ours).is_none());
        }
        let keys = import.ours.iter().filter(|(key, _)| self.given(key).is_none());
        let keys = Vec::from_iter(keys.map(argument));
        let is_stored = || {
            let job = super::finetune::of_start(&keys, self.arguments, /* is_fresh */ false);
            job.is_some_and(|job| job.start().own_job().is_some())
        };
        if !import.doubts.is_empty() && !is_stored() {
            bail!(
                "these settings cannot be carried over:\n  {}\nTo train without one, remove it",
                import.doubts.join("\n  ")
            );
        }
        Ok((keys, import.skipped))
    }
}

pub(super) fn argument((key, value): (&String, &Value)) -> String {
    format!("--{key}={}", plain(value))
}

/// The YAML key for a flag. On the command line, `init_args` is optional.
fn yaml_key(flag: &str) -> String {
    match flag.split_once('.') {
        Some((class @ ("data" | "optimizer"), name))
            if name != "class_path" && !name.contains('.') =>
        {
            format!("{class}.init_args.{name}")
        }
        _ if flag == "train.learning_rate" => "optimizer.init_args.lr".into(),
        _ => flag.into(),
    }
}
