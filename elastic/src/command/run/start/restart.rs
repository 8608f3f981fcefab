//! The agent's `Policy` for a stored job (`Previous`): compares this node's configuration with the
//! job's, and accepts the changes as a `Revision` or refuses them (RES-2, DIV-1).

use std::path::Path;

use actors::agent::restart::{Policy, Previous, Revision};
use anyhow::{Result, bail};
use common::error::describe;
use job::{
    failure::FailureKind,
    state::{JobState, Phase},
};
use job_types::Step;
use settings::{Config, RECONFIGURE};
use startup::Resolved;

use super::{
    batch::{self, kept_micro_batches},
    dataset,
    options::proposal,
    schedule, validation,
};
use crate::{
    command::{counted, hold::Hold},
    launch::allocation::Size,
};

/// This key never counts as a change: a script recomputes it, and reports differences itself.
const FACTS: &str = "job.script_facts";
/// The start of the fact with the digests of a script's arguments.
const ARGUMENTS: &str = "arguments=";

#[derive(Clone)]
pub(crate) struct Restart {
    pub(crate) resolved: Resolved,
    /// `training.dataset_path` as it was given, before the data was prepared.
    pub(crate) data: String,
    /// The first node's configuration counts in full. The others may leave job-scope keys out.
    pub(crate) is_first: bool,
    pub(crate) reform: bool,
    /// The micro-batches that follow from the allocation, unless a checkpoint records others.
    pub(crate) batch: Option<(u32, Size)>,
    /// See [`super::relaunch`].
    pub(crate) may_resume: bool,
    pub(crate) hold: Hold,
}

impl Restart {
    /// Describes the scheduler's allocation, if the job's batch was sized for it.
    pub(crate) fn sized_for(&self, state: &JobState) -> Option<String> {
        let (_, size) = self.batch.as_ref().filter(|it| Some(it.0) == state.micro_batches)?;
        let nodes = counted(size.nodes.min(state.spec.max_nodes) as usize, "node");
        Some(format!("{nodes} ({})", size.source))
    }

    /// The configuration that this node asks for: its own keys, laid over the stored `job`'s.
    fn wanted(&self, job: &Config) -> Config {
        let Resolved { config, origins, .. } = &self.resolved;
        let counts_in_full = self.is_first || job.checkpoint.create_seed_checkpoint;
        config.over(job, |key| counts_in_full || origins.contains_key(&key.full_name()))
    }

    /// Warns of this node's keys that have no effect, because the job has other values.
    pub(crate) fn not_applied(&self, state: &JobState) -> Option<String> {
        // A restarted node enters with its snapshot, which may be from before the end.
        let has_last_checkpoint = || {
            let folder = super::fresh::folder(&self.resolved.config).ok();
            let commits = folder.and_then(|folder| folder.commits().ok());
            commits.is_some_and(|commits| commits.contains_key(&state.spec.total_steps.0))
        };
        let is_finished = || matches!(state.phase, Phase::Finished(_)) || has_last_checkpoint();
        self.not_applied_to(&state.spec.config, is_finished)
    }

    fn not_applied_to(&self, config: &str, is_finished: impl Fn() -> bool) -> Option<String> {
        let job = serde_json::from_str(config).ok()?;
        let changes = self.wanted(&job).changes(&job);
        // In a finished job, the loss limit only decides the local exit code and export (DIV-2).
        let is_local =
            |key: &str| is_export(key) || key == "training.max_high_loss_steps" && is_finished();
        let changes = changes.iter().filter(|change| !is_local(&change.key) && change.key != FACTS);
        let asks_for_loss = changes.clone().any(|change| change.key.starts_with("validation."));
        let lines: Vec<String> = changes.map(ToString::to_string).collect();
        (!lines.is_empty()).then(|| {
            let mine = &self.resolved.config;
            let can_validate = asks_for_loss && !mine.is_script() && is_finished();
            let advice = can_validate.then(|| {
                format!(". {}", validation::advice(&mine.checkpoint_folder().to_string_lossy()))
            });
            format!(
                "not applied: {}. A change takes effect when an unfinished job is stopped and all \
                 of its nodes are started with it{}",
                lines.join(", "),
                advice.unwrap_or_default()
            )
        })
    }

    fn dataset_change(&self, job: &Previous) -> Option<String> {
        let (old, new) = (job.dataset.as_ref()?, self.dataset(&job.config)?);
        let path = &self.data;
        (*old != new).then(|| {
            format!(
                "training.dataset_path = {path:?} holds other data, or is packed or prepared \
                 differently (hash {new:.12} instead of {old:.12}; each dataset that the job has \
                 read continues where it was, and any other starts at its first sample)"
            )
        })
    }

    /// Lists, in parentheses, the changed keys that affect how the same files are prepared.
    fn preparation_changes(&self, job: &Config) -> String {
        let Resolved { config, origins, .. } = &self.resolved;
        let matters = |key: &str| match key {
            "sft.examples_per_step" => true,
            "training.seq_len" => origins.contains_key(key) && !config.sft.fit_seq_len,
            key => key.starts_with("sft.") && origins.contains_key(key),
        };
        let changes = config.difference(job).into_iter().filter(|change| matters(&change.key));
        let lines: Vec<String> = changes.map(|change| change.to_string()).collect();
        if lines.is_empty() { String::new() } else { format!(" ({})", lines.join(", ")) }
    }

    pub(crate) fn revision(&self, previous: &Previous) -> Result<Revision> {
        let mine = &self.resolved.config;
        let job = match serde_json::from_str(&previous.config) {
            Ok(job) => job,
            Err(_) if previous.config_digest == hex::encode(mine.digest()) => mine.clone(),
            Err(error) => bail!("its configuration cannot be read: {error}"),
        };
        let mut wanted = self.wanted(&job);
        let data_change = self.dataset_change(previous);
        // Without a checkpoint there is nothing that a change could contradict.
        if let Some(step) = previous.checkpoint {
            let compared = match data_change {
                Some(_) => batch::with_derived_keys(&job, &self.resolved),
                None => job.clone(),
            };
            let checked = wanted.check_changes(&compared, step.0);
            let may_change = mine.job.reconfigure || job.checkpoint.create_seed_checkpoint;
            let advice = mine.start_another();
            // Other keys follow from the model and the data, so name these first.
            if let (Some(new), Some(old)) = (&mine.model.pretrained, &job.model.pretrained)
                && new != old
                && mine.model.revision != job.model.revision
                && checked.is_err()
            {
                bail!("it trains {old}, not {new}: {advice}");
            }
            if previous.finished.is_some() && data_change.is_some() && !may_change {
                let mut reconfigured = wanted.clone();
                reconfigured.job.reconfigure = true;
                let advice = match reconfigured.check_changes(&compared, step.0) {
                    Ok(()) if wanted.last_step() > step => {
                        format!(
                            "to train it further, add --job.reconfigure. For a new job, {advice}"
                        )
                    }
                    Ok(()) => format!(
                        "to train it further, raise training.steps and add --job.reconfigure. For a \
                         new job, {advice}"
                    ),
                    Err(_) => advice,
                };
                bail!(
                    "it finished at step {step}, and training.dataset_path = {:?} is other data or \
                     is prepared differently{}: {advice}",
                    self.data,
                    self.preparation_changes(&job)
                );
            }
            checked?;
            if let Some(change) = data_change.as_ref().filter(|_| !may_change) {
                bail!("{change}{}: {RECONFIGURE}", self.preparation_changes(&job));
            }
            if data_change.is_some() && previous.finished.is_some() {
                schedule::check_new_data(&wanted, &job, step.0)?;
            }
            if !may_change {
                schedule::check_jump(&wanted, &job, step.0)?;
            }
            if previous.finished.map(|step| planned_end(&job, step)) == Some(wanted.last_step())
                && !lifts_stop(&wanted, &job)
            {
                let has_steps = self.resolved.origins.contains_key("training.steps");
                let key =
                    if wanted.training.epochs.is_some() && !has_steps { "epochs" } else { "steps" };
                bail!("it finished at step {step}: raise training.{key} to train with the changes");
            }
        }
        self.check_same_job(previous, &job)?;
        if previous.checkpoint.is_some() {
            keep_facts(&mut wanted, &job);
        }
        if let Some(divergence) = previous.divergence.filter(|_| wanted.may_roll_back()) {
            // Skip the batches from the checkpoint up to the step at which the job diverged.
            let from = previous.checkpoint.unwrap_or_default().0;
            wanted.training.skip_batches.0.push((from, divergence.last.0.saturating_sub(from)));
        }
        let changes = wanted.changes(&job).into_iter().filter(|change| change.key != FACTS);
        let changes = changes.map(|change| {
            format!("{} changes from {} to {}", change.key, change.theirs, change.mine)
        });
        let mut proposal = proposal(&wanted)?;
        let allocated = self.batch.as_ref().map(|(count, _)| *count);
        proposal.micro_batches =
            proposal.micro_batches.or_else(|| kept_micro_batches(mine)).or(allocated);
        // Keys of this node and of the job may conflict.
        startup::check_rules(&serde_json::from_str::<Config>(&proposal.config)?)?;
        Ok(Revision { proposal, changes: changes.chain(data_change).collect() })
    }

    /// Two experiments may name one checkpoint folder by mistake.
    fn check_same_job(&self, previous: &Previous, job: &Config) -> Result<()> {
        let mine = &self.resolved.config;
        let dump = Path::new(&mine.job.dump_folder);
        let same =
            mine.checkpoint_folder().starts_with(dump) || dump == Path::new(&job.job.dump_folder);
        if same || previous.is_member || self.reform {
            return Ok(());
        }
        bail!(
            "it ran with job.dump_folder = {:?}: add --reform to resume it from here, join it with \
             --join and --token, or choose another checkpoint.folder",
            job.job.dump_folder
        )
    }
}

impl Policy for Restart {
    fn may_resume(&self) -> bool {
        self.may_resume
    }

    fn validation_work(&self, config: &str) -> f64 {
        let job = serde_json::from_str(config).ok();
        job.and_then(|job| validation::work(&self.resolved.config.adopt(&job))).unwrap_or(0.0)
    }

    fn check_entry(&self) -> Result<(), String> {
        dataset::other_commit(&self.resolved).map_or(Ok(()), Err)
    }

    fn dataset(&self, config: &str) -> Option<String> {
        dataset::digest(&self.resolved.config.adopt(&serde_json::from_str(config).ok()?))
    }

    fn differs(&self, previous: &Previous) -> bool {
        let Ok(job) = serde_json::from_str(&previous.config) else { return false };
        let mut wanted = self.wanted(&job);
        // A job of 0.6.0 has no such fact, and gets it with its next change.
        if let (Some(own), Some(old)) = (&mut wanted.report.facts, &job.report.facts)
            && !old.contains(ARGUMENTS)
        {
            *own =
                Vec::from_iter(own.split("; ").filter(|it| !it.starts_with(ARGUMENTS))).join("; ");
        }
        let differs = match previous.finished {
            // In a finished job, only these changes matter.
            Some(step) => {
                wanted.last_step() != planned_end(&job, step)
                    || lifts_stop(&wanted, &job)
                    || wanted.digest() != job.digest()
                    || wanted.check_changes(&job, step.0).is_err()
            }
            None => !wanted.changes(&job).is_empty(),
        };
        differs || self.dataset_change(previous).is_some()
    }

    fn revise(&self, previous: &Previous) -> Result<Revision, String> {
        // Check the hold again: this node may have waited for minutes since the last check.
        if self.hold.is_set_promptly() {
            return Err("it is on hold".into());
        }
        self.revision(previous).map_err(describe)
    }

    fn retries(&self, job: &job::state::JobState) -> bool {
        matches!(job.failure(), Some(FailureKind::Diverged(_)))
            && serde_json::from_str(&job.spec.config).is_ok_and(|job: Config| job.may_roll_back())
    }

    fn stopped_early(&self, previous: &Previous) -> bool {
        let job = serde_json::from_str(&previous.config).ok();
        job.zip(previous.finished).is_some_and(|(job, step)| step < planned_end(&job, step))
    }

    fn ignored(&self, job: &Previous) -> Option<String> {
        self.not_applied_to(&job.config, || job.finished.is_some())
    }
}

/// The last step that a job was configured with. A script may have `finished` before it.
fn planned_end(job: &Config, finished: Step) -> Step {
    if job.is_script() { job.last_step() } else { finished }
}

/// Keeps a job's seed, and its arguments unless they may change. This node's script may have run
/// without knowing the job: before that existed, or under a `--fresh` that has taken effect already.
fn keep_facts(wanted: &mut Config, job: &Config) {
    let (Some(own), Some(old)) = (&wanted.report.facts, &job.report.facts) else { return };
    let keeps_arguments = !wanted.job.reconfigure && old.contains(ARGUMENTS);
    let is_kept =
        |fact: &&str| fact.starts_with("seed=") || keeps_arguments && fact.starts_with(ARGUMENTS);
    let facts =
        own.split("; ").filter(|fact| !is_kept(fact)).chain(old.split("; ").filter(is_kept));
    wanted.report.facts = Some(Vec::from_iter(facts).join("; "));
}

/// Whether a script asks to continue after the early stop that finished its job.
fn lifts_stop(wanted: &Config, job: &Config) -> bool {
    wanted.report.resumed_at > job.report.resumed_at
}

/// The node that exports follows its own configuration, also after the job has finished.
fn is_export(key: &str) -> bool {
    key.starts_with("checkpoint.last_save_")
        || ["checkpoint.export_dtype", "lora.merge"].contains(&key)
}
