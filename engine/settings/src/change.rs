//! Decides whether a restart may change a key (RES-2). `job` is always the stored configuration.

use anyhow::{Result, bail, ensure};

use crate::{Config, Difference, Key, Scope};

/// When a key of a job with checkpoints may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// On any restart.
    Free,
    /// With `job.reconfigure`, because it changes the results.
    Reconfigure,
    /// Never: the checkpoints or the order of the data depend on it.
    Fixed,
    /// Only a new job reads the key. A restart may leave it out.
    Initial,
}

impl Key {
    pub(crate) fn rule(&self) -> Rule {
        match (self.section, self.name) {
            ("checkpoint", "load_step" | "exclude_from_loading") | ("model", "revision") => {
                Rule::Initial
            }
            ("checkpoint", name) if name.starts_with("initial_load_") => Rule::Initial,
            _ if self.scope != Scope::Identity => Rule::Free,
            ("model", "converters") => Rule::Reconfigure,
            ("lora", "r" | "alpha" | "target_modules" | "trainable_token_indices") => Rule::Fixed,
            ("model", _) | ("optimizer", "name") | ("training", "seed" | "seq_len" | "dtype") => {
                Rule::Fixed
            }
            _ => Rule::Reconfigure,
        }
    }
}

impl Config {
    /// Overlays this configuration on that of an existing `job`. Job-scope keys for which `applies`
    /// is false keep the job's value.
    pub fn over(&self, job: &Self, applies: impl Fn(&Key) -> bool) -> Self {
        let (mut wanted, default) = (self.clone(), Self::default());
        for key in Key::all().filter(|key| key.scope == Scope::Job) {
            let left_out = key.rule() == Rule::Initial && (key.get)(self) == (key.get)(&default);
            if left_out || !applies(key) {
                (key.set)(&mut wanted, &(key.get)(job));
            }
        }
        if self.lr_scheduler.total_steps.is_none() {
            wanted.training.steps = self.training.steps;
        }
        // Rollbacks append to the job's list.
        if job.training.skip_batches.0.starts_with(&self.training.skip_batches.0) {
            wanted.training.skip_batches.clone_from(&job.training.skip_batches);
        }
        wanted
    }

    /// The job-wide keys that differ from those of `job`.
    pub fn changes(&self, job: &Self) -> Vec<Difference> {
        let mut changes = self.difference(job);
        changes.retain(|change| change.scope != Scope::Node);
        changes
    }

    /// States the last step for a message, with `training.epochs` if that is set.
    #[must_use]
    pub fn describe_end(&self) -> String {
        let steps = self.training.steps;
        match self.training.epochs {
            Some(epochs) => format!("training.steps is {steps} with training.epochs = {epochs}"),
            None => format!("training.steps is {steps}"),
        }
    }

    /// The advice for a command whose checkpoint folder holds a different job.
    #[must_use]
    pub fn start_another(&self) -> String {
        let key = match self.checkpoint_folder().starts_with(&self.job.dump_folder) {
            true => "job.dump_folder",
            false => "checkpoint.folder and job.dump_folder",
        };
        format!("choose another {key}, or add --fresh to move it aside")
    }

    /// Checks that `job` can continue with this configuration from the checkpoint of `step`.
    pub fn check_changes(&self, job: &Self, step: u64) -> Result<()> {
        // A schedule that ends with the last step may follow a change of `training.steps`.
        let moves_end = self.training.steps != job.training.steps
            && self.schedule_steps() == self.training.steps
            && job.schedule_steps() == job.training.steps;
        let mut changes = self.changes(job);
        changes.retain(|change| !(moves_end && change.key == "lr_scheduler.total_steps"));
        // A seed checkpoint holds the model and the optimizer, but has read no data.
        let is_seed = job.checkpoint.create_seed_checkpoint;
        changes.retain(|change| !(is_seed && change.key == "training.seq_len"));
        let refuse = |rule, remedy: &str| {
            let lines: Vec<String> = changes
                .iter()
                .filter(|change| Key::find(&change.key).is_some_and(|key| key.rule() == rule))
                .map(ToString::to_string)
                .collect();
            ensure!(lines.is_empty(), "{}: {remedy}", lines.join(", "));
            Ok(())
        };
        refuse(Rule::Fixed, &format!("this cannot change; {}", self.start_another()))?;
        refuse(Rule::Initial, "only a new job reads this; leave it out, or add --fresh")?;
        if !self.job.reconfigure && !is_seed {
            refuse(Rule::Reconfigure, RECONFIGURE)?;
            self.check_stays_permanent(job)?;
        }
        let (mine, theirs) = (&self.training, &job.training);
        let mut new_skips =
            mine.skip_batches.0.iter().filter(|skip| !theirs.skip_batches.0.contains(skip));
        let why = if self.checkpoint.create_seed_checkpoint && step > 0 {
            "checkpoint.create_seed_checkpoint saves step 0".into()
        } else if mine.steps < step {
            self.describe_end()
        } else if let Some((at, _)) = new_skips.find(|(at, _)| *at < step) {
            format!("training.skip_batches names step {at}")
        } else if mine.global_batch_size < 0 && theirs.global_batch_size > 0 && !is_seed {
            bail!(
                "training.global_batch_size = -1 is only for a new job: give the size, which has \
                 been {}",
                theirs.global_batch_size
            );
        } else {
            return Ok(());
        };
        bail!("{why}, but the job is at step {step}: roll back with --fresh --checkpoint.load_step")
    }
}

/// The advice for a change that affects the results.
pub const RECONFIGURE: &str = "add --job.reconfigure to continue from the latest \
                                      checkpoint with this change, or --fresh to start a new job";

#[cfg(test)]
mod tests {

    use super::{super::value::Value, *};

    /// The default configuration with another value for `key`, unless it has only one.
    fn changed(key: &Key) -> Option<Config> {
        let texts = key.choices.iter().chain(&["7:1", "optimizer", "op"]);
        let module = Value::List(vec![Value::List(vec![Value::Text("norm".into())])]);
        let others = [Value::Bool(true), Value::Bool(false), Value::Integer(7), module];
        texts.map(|text| Value::Text((*text).into())).chain(others).find_map(|value| {
            let mut config = Config::default();
            ((key.set)(&mut config, &value) && config != Config::default()).then_some(config)
        })
    }

    #[test]
    fn res_2_every_key_reaches_the_workers_or_is_refused_by_name() {
        let job = Config::default();
        for (key, reconfigure) in Key::all().flat_map(|key| [(key, false), (key, true)]) {
            let name = key.full_name();
            let Some(mut mine) = changed(key) else {
                assert_eq!(key.choices.len(), 1, "no other value for {name}");
                continue;
            };
            mine.job.reconfigure |= reconfigure;
            let wanted = mine.over(&job, |_| true);
            if let Err(why) = wanted.check_changes(&job, 5).map_err(|why| why.to_string()) {
                assert!(why.contains(&name), "{name}: {why}");
                assert!(!reconfigure || !why.contains("--job.reconfigure"), "{why}");
                continue;
            }
            // Without a change, the job keeps its stored configuration.
            let next = if wanted.changes(&job).is_empty() { &job } else { &wanted };
            assert_eq!((key.get)(&mine.adopt(next)), (key.get)(&mine), "{name} is ignored");
            assert!(reconfigure || key.scope != Scope::Identity, "{name} changes the results");
        }
    }
}
