//! Which checkpoints a job starts from, saves and keeps, and the command after each.

use anyhow::{Result, bail, ensure};

use crate::Config;

impl Config {
    /// The program and arguments of `checkpoint.command` for a checkpoint; none if it is unset.
    /// Only whole arguments are replaced, so that a path never ends up in a shell's script.
    pub fn checkpoint_command(&self, path: &str, step: u64) -> Result<Vec<String>> {
        let Some(text) = &self.checkpoint.command else { return Ok(Vec::new()) };
        let Some(mut words) = shlex::split(text).filter(|words| !words.is_empty()) else {
            bail!("checkpoint.command = {text:?}: must be a command with balanced quotes");
        };
        let values = [("{checkpoint}", path.to_owned()), ("{step}", step.to_string())];
        for word in &mut words {
            if let Some((placeholder, value)) = values.iter().find(|(name, _)| word.contains(name))
            {
                ensure!(
                    word == placeholder,
                    "checkpoint.command = {text:?}: {placeholder} must be an argument of its own; \
                     in a script, use $ELASTIC_CHECKPOINT and $ELASTIC_CHECKPOINT_STEP"
                );
                word.clone_from(value);
            }
        }
        Ok(words)
    }

    /// The most regular checkpoints that exist at once, in a job that has `saves` of them in all.
    /// Retention deletes an old one only after the next is complete.
    #[must_use]
    pub fn kept_checkpoints(&self, saves: u64) -> u64 {
        let keys = &self.checkpoint;
        let permanent = keys.permanent_interval.map_or(0, |steps| self.training.steps / steps);
        match u64::from(keys.keep_latest_k) {
            0 => saves,
            latest => saves.min(latest + 1 + permanent + u64::from(keys.keep_best)),
        }
    }

    /// The regular saves after step `from`, by `checkpoint.interval`. The last step has one.
    #[must_use]
    pub fn saves_after(&self, from: u64) -> u64 {
        let (keys, last) = (&self.checkpoint, self.training.steps);
        if !keys.enable || from >= last {
            return 0;
        }
        let first = keys.enable_first_step_checkpoint && from == 0 && keys.interval.min(last) > 1;
        (last - 1) / keys.interval - from / keys.interval + 1 + u64::from(first)
    }

    /// Checks the permanent interval, the choice of exports and the syntax of the command.
    pub(crate) fn check_checkpoint_keys(&self) -> Result<()> {
        let keys = &self.checkpoint;
        if let Some(steps) = keys.permanent_interval.filter(|it| !it.is_multiple_of(keys.interval))
        {
            bail!(
                "checkpoint.permanent_interval = {steps} must be a multiple of \
                 checkpoint.interval = {}",
                keys.interval
            );
        }
        if keys.last_save_in_litgpt && keys.last_save_in_hf {
            bail!(
                "checkpoint.last_save_in_litgpt and last_save_in_hf both write export-N: choose \
                 one, and convert with `elastic ckpt`"
            );
        }
        self.checkpoint_command("", 0).map(drop)
    }

    /// Refuses a restart whose interval would let retention delete permanent checkpoints of `job`.
    pub(crate) fn check_stays_permanent(&self, job: &Self) -> Result<()> {
        let Some(old) = job.checkpoint.permanent_interval else { return Ok(()) };
        ensure!(
            self.checkpoint.permanent_interval.is_some_and(|new| old.is_multiple_of(new)),
            "checkpoint.permanent_interval is {old} in the job, and this change would let \
             retention delete permanent checkpoints: keep it, or add --job.reconfigure"
        );
        Ok(())
    }

    /// Whether a new job takes its weights from a checkpoint or a pretrained model.
    #[must_use]
    pub fn loads_weights(&self) -> bool {
        self.names_checkpoint() || self.checkpoint.initial_load_in_hf
    }

    /// Whether the keys name a path or a step to start from.
    pub fn names_checkpoint(&self) -> bool {
        self.checkpoint.initial_load_path.is_some() || self.checkpoint.load_step >= 0
    }

    /// Whether a new job loads `part`, such as `train_state`, from its initial checkpoint.
    #[must_use]
    pub fn loads_part(&self, part: &str) -> bool {
        let keys = &self.checkpoint;
        // The job's own state is taken whole.
        let is_external = keys.initial_load_path.is_some() || keys.initial_load_in_hf;
        let is_excluded = keys.exclude_from_loading.0.iter().any(|excluded| excluded == part);
        !(is_excluded || is_external && keys.initial_load_model_only)
    }

    /// The configuration under which a rollback loads the job's own state: the keys for its first
    /// start do not apply.
    #[must_use]
    pub fn for_own_state(&self) -> Self {
        let mut config = self.clone();
        let keys = &mut config.checkpoint;
        if keys.initial_load_path.is_some() || keys.initial_load_in_hf {
            keys.initial_load_path = None;
            keys.initial_load_in_hf = false;
            keys.exclude_from_loading.0.clear();
        }
        config
    }
}
