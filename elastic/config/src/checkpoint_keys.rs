//! Rules for permanent checkpoints, the command after a checkpoint, and the export for LitGPT.

use super::Config;

/// The arguments of `checkpoint.command` that are replaced.
const PLACEHOLDERS: [&str; 2] = ["{checkpoint}", "{step}"];

impl Config {
    /// The program and arguments of `checkpoint.command` for a checkpoint; none if it is unset.
    /// Only whole arguments are replaced, so that a path never ends up in a shell's script.
    pub fn checkpoint_command(&self, path: &str, step: u64) -> Result<Vec<String>, String> {
        let Some(text) = &self.checkpoint.command else { return Ok(Vec::new()) };
        let refuse = |why: &str| format!("checkpoint.command = {text:?}: {why}");
        let words = shlex::split(text).filter(|words| !words.is_empty());
        let words = words.ok_or_else(|| refuse("must be a command with balanced quotes"))?;
        let replace = |word: String| match PLACEHOLDERS.iter().position(|it| word.contains(it)) {
            None => Ok(word),
            Some(index) if word == PLACEHOLDERS[index] => {
                Ok(if index == 0 { path.to_owned() } else { step.to_string() })
            }
            Some(index) => Err(refuse(&format!(
                "{} must be an argument of its own; in a script, use $ELASTIC_CHECKPOINT and \
                 $ELASTIC_CHECKPOINT_STEP",
                PLACEHOLDERS[index]
            ))),
        };
        words.into_iter().map(replace).collect()
    }

    /// The first of these rules that is broken.
    pub(super) fn check_checkpoint_keys(&self) -> Result<(), String> {
        let keys = &self.checkpoint;
        if let Some(steps) = keys.permanent_interval.filter(|it| !it.is_multiple_of(keys.interval))
        {
            return Err(format!(
                "checkpoint.permanent_interval = {steps} must be a multiple of \
                 checkpoint.interval = {}",
                keys.interval
            ));
        }
        if keys.last_save_in_litgpt {
            if keys.last_save_in_hf {
                return Err("checkpoint.last_save_in_litgpt and last_save_in_hf both write \
                            export-N: choose one, and convert with `elastic ckpt`"
                    .into());
            }
            let context = self.training.seq_len as usize;
            self.description()
                .and_then(|model| crate::model_json::litgpt_config(&model, context))
                .map_err(|why| format!("checkpoint.last_save_in_litgpt: {why}"))?;
        }
        self.checkpoint_command("", 0).map(drop)
    }

    /// A restart that merely lacks the key must not give the permanent checkpoints to retention.
    pub(super) fn check_stays_permanent(&self, job: &Self) -> Result<(), String> {
        let Some(old) = job.checkpoint.permanent_interval else { return Ok(()) };
        if self.checkpoint.permanent_interval.is_some_and(|new| old.is_multiple_of(new)) {
            return Ok(());
        }
        Err(format!(
            "checkpoint.permanent_interval is {old} in the job, and this change would let \
             retention delete permanent checkpoints: keep it, or add --job.reconfigure"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(arguments: &[&str]) -> Result<Config, String> {
        let arguments: Vec<_> = arguments.iter().map(|it| format!("--checkpoint.{it}")).collect();
        Config::load(None, &arguments).map_err(|error| error.to_string())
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
            assert!(load(&[argument]).unwrap_err().contains(cause), "{argument}");
        }
    }

    #[test]
    fn agents_read_the_values_that_the_schema_has() {
        use std::time::Duration;

        use job::unstable::JobSettings;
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
            recovery: !config.checkpoint.recovery,
            background_connect: !config.elastic.background_connect,
            min_growth: 25,
            probe_links: job::unstable::links::Mode::Always,
            storage_timeout: Duration::from_secs(7),
            max_node_failures: 0,
            health_command: Some("true".into()),
            health_timeout: Duration::from_secs(9),
            uses_gpus: true,
            rotate_mib: Some(3),
            rollout_batches: 6,
            rollout_steps: 2,
        };
        config.job.script = Some("train.py".into());
        config.job.script_sizes = Some(r#"{"rollout_batches":6,"rollout_steps":2}"#.into());
        let Config { checkpoint, elastic, metrics, .. } = &mut config;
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
            assert_eq!(config.check_changes(&job, 5), Ok(()));
        }
    }
}
