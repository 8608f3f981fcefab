//! Rules for permanent checkpoints, the command after a checkpoint, and the export for LitGPT.

use anyhow::{Context, Result, bail, ensure};

use super::Config;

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

    /// Checks the permanent interval, the export for LitGPT and the syntax of the command.
    pub(super) fn check_checkpoint_keys(&self) -> Result<()> {
        let keys = &self.checkpoint;
        if let Some(steps) = keys.permanent_interval.filter(|it| !it.is_multiple_of(keys.interval))
        {
            bail!(
                "checkpoint.permanent_interval = {steps} must be a multiple of \
                 checkpoint.interval = {}",
                keys.interval
            );
        }
        if keys.last_save_in_litgpt {
            if keys.last_save_in_hf {
                bail!(
                    "checkpoint.last_save_in_litgpt and last_save_in_hf both write \
                     export-N: choose one, and convert with `elastic ckpt`"
                );
            }
            let context = self.training.seq_len as usize;
            self.description()
                .and_then(|model| crate::model_json::litgpt_config(&model, context))
                .context("checkpoint.last_save_in_litgpt")?;
        }
        self.checkpoint_command("", 0).map(drop)
    }

    /// Refuses a restart whose interval would let retention delete permanent checkpoints of `job`.
    pub(super) fn check_stays_permanent(&self, job: &Self) -> Result<()> {
        let Some(old) = job.checkpoint.permanent_interval else { return Ok(()) };
        ensure!(
            self.checkpoint.permanent_interval.is_some_and(|new| old.is_multiple_of(new)),
            "checkpoint.permanent_interval is {old} in the job, and this change would let \
             retention delete permanent checkpoints: keep it, or add --job.reconfigure"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(arguments: &[&str]) -> Result<Config, crate::ConfigError> {
        let arguments: Vec<_> = arguments.iter().map(|it| format!("--checkpoint.{it}")).collect();
        Config::load(None, &arguments)
    }

    #[test]
    fn a_path_stays_one_argument() {
        let config = load(&["command=eval 'a b' {checkpoint} {step}"]).unwrap();
        let command = config.checkpoint_command("/my runs/$x", 7).unwrap();
        assert_eq!(command, ["eval", "a b", "/my runs/$x", "7"]);
        for (argument, cause) in [
            ("command=sh -c 'eval {checkpoint}'", "an argument of its own"),
            ("command=eval 'a", "balanced quotes"),
            ("permanent_interval=750", "multiple of checkpoint.interval = 500"),
        ] {
            assert!(load(&[argument]).unwrap_err().to_string().contains(cause), "{argument}");
        }
    }

    #[test]
    fn agents_read_the_values_that_the_schema_has() {
        use std::time::Duration;

        use job::settings::JobSettings;
        let parse = |config: Config| JobSettings::parse(&serde_json::to_string(&config).unwrap());
        let mut config = Config::default();
        let checkpoint_folder = config.checkpoint.folder.clone();
        assert_eq!(
            parse(config.clone()),
            JobSettings { checkpoint_folder, ..JobSettings::DEFAULT }
        );
        let expected = JobSettings {
            is_script: true,
            checkpoint_folder: "s3://b/c".into(),
            save_interval: Some(Duration::from_secs(90)),
            permanent_interval: 1000,
            checkpoint_interval: 250,
            keep_best: true,
            validation_freq: 10,
            validation_scope: "4 × 8".into(),
            recovery: !config.checkpoint.recovery,
            background_connect: !config.elastic.background_connect,
            min_growth: 25,
            probe_links: job::probe::Mode::Always,
            storage_timeout: Duration::from_secs(7),
            max_node_failures: 0,
            health_command: Some("true".into()),
            health_timeout: Duration::from_secs(9),
            uses_gpus: true,
            auto_recompute: true,
            rotate_mib: Some(3),
            rollout_batches: 6,
            rollout_steps: 2,
        };
        config.job.script = Some("train.py".into());
        config.activation_checkpoint.mode = crate::schema::Recomputation::Auto;
        config.job.script_sizes = Some(r#"{"rollout_batches":6,"rollout_steps":2}"#.into());
        let Config { checkpoint, elastic, metrics, validation, .. } = &mut config;
        (checkpoint.interval, checkpoint.keep_best) = (250, true);
        (validation.enable, validation.steps) = (true, 4);
        (checkpoint.folder, checkpoint.interval_minutes) = ("s3://b/c".into(), Some(1.5));
        (checkpoint.permanent_interval, checkpoint.recovery) = (Some(1000), expected.recovery);
        (elastic.background_connect, elastic.storage_timeout_s) =
            (expected.background_connect, 7.0);
        elastic.min_growth = 25;
        (elastic.max_node_failures, elastic.device) = (0, crate::schema::Device::Cuda);
        (elastic.health_command, elastic.health_timeout_s) = (Some("true".into()), 9.0);
        (metrics.rotate_mib, elastic.probe_links) = (Some(3), crate::schema::ProbeLinks::Always);
        assert_eq!(parse(config), expected);
    }

    #[test]
    fn a_restart_keeps_permanent_checkpoints_unless_it_reconfigures() {
        let job = load(&["permanent_interval=1000"]).unwrap();
        for (interval, is_kept) in [("500", true), ("2000", false), ("unset", false)] {
            let mut config = load(&[&format!("permanent_interval={interval}")]).unwrap();
            assert_eq!(config.check_changes(&job, 5).is_ok(), is_kept, "{interval}");
            config.job.reconfigure = true;
            config.check_changes(&job, 5).unwrap();
        }
    }
}
