//! `checkpoint.command`: the user's program, for one checkpoint after the other.

use std::{
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use config::Config;
use dcp::{Dir, Folder, folder::Commit};
use job::{
    Step,
    state::JobState,
    unstable::{Event, backoff},
};
use rustix::process::{Pid, Signal, kill_process_group};

use super::{
    log_to,
    outbox::{Failure, Sink, Status, warn},
};
use crate::launch::die_with_launcher;

const POLL: Duration = Duration::from_millis(50);
/// The longest pause between two looks at the ledger.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// A checkpoint that the job has committed. The ledger records it a little later.
pub(super) struct Saved {
    job: String,
    step: u64,
    stage: String,
}

/// Selects the checkpoints that the command runs for: each regular one, once.
#[derive(Default)]
pub(super) struct Trigger {
    /// The newest recovery checkpoint. It becomes a regular one if the job ends with it.
    skipped: Option<(Step, String)>,
}

impl Trigger {
    /// `state` may already include later events.
    pub(super) fn on_event(&mut self, event: &Event, state: &JobState) -> Option<Saved> {
        let newest = state.checkpoints.last_key_value();
        let newest = newest.map(|(step, record)| (*step, record.stage.clone()));
        let is_recovery = |(step, _): &(Step, String)| state.is_recovery_checkpoint(*step);
        let due = match event {
            Event::CheckpointCommitted { step, stage, .. } => {
                self.skipped = None;
                Some((*step, stage.clone()))
            }
            Event::JobFinished { .. } | Event::JobStopped { .. } => {
                self.skipped.take().filter(|skipped| newest.as_ref() == Some(skipped))
            }
            _ => None,
        };
        self.skipped = newest.filter(is_recovery).or(self.skipped.take());
        let (step, stage) = due.filter(|due| !is_recovery(due))?;
        Some(Saved { job: state.spec.job.to_string(), step: step.0, stage })
    }
}

pub(super) struct AfterCheckpoint {
    pub(super) config: Config,
    /// The checkpoint folder: an absolute path, or a URL.
    pub(super) folder: PathBuf,
    pub(super) log: PathBuf,
}

impl Sink for AfterCheckpoint {
    type Item = Saved;
    const NAMES: (&'static str, &'static str) = ("checkpoint.command", "checkpoints");
    const CAPACITY: usize = 16;
    const ATTEMPTS: u32 = 1;

    fn deliver(&mut self, checkpoints: &[Saved], status: &Status) -> Result<(), Failure> {
        checkpoints.iter().try_for_each(|saved| {
            let failed = |why| Failure::Rejected(format!("step {}: {why}", saved.step));
            self.run(saved, status).map_err(failed)
        })
    }
}

impl AfterCheckpoint {
    fn run(&self, saved: &Saved, status: &Status) -> Result<(), String> {
        let folder = Folder::look(Dir::at(&self.folder).map_err(|error| error.to_string())?);
        let commit = self.published(&folder, saved, status)?;
        let path = folder.dir_of(&commit).path();
        let words = self.config.checkpoint_command(&path.to_string_lossy(), saved.step)?;
        let Some((program, arguments)) = words.split_first() else { return Ok(()) };
        let mut command = Command::new(program);
        log_to(command.args(arguments).stdin(Stdio::null()), &self.log)
            .env("ELASTIC_CHECKPOINT", &path)
            .env("ELASTIC_CHECKPOINT_STEP", saved.step.to_string())
            .env("ELASTIC_JOB_ID", &saved.job);
        die_with_launcher(&mut command);
        let mut child =
            command.spawn().map_err(|error| format!("cannot start {program}: {error}"))?;
        let ended = self.wait(&mut child, status);
        if folder.holds(&commit).is_ok_and(|is_there| !is_there) {
            let step = saved.step;
            warn(&format!("checkpoint.command: step {step} was deleted while it ran: {KEEP_MORE}"));
        }
        match ended? {
            ended if ended.success() => Ok(()),
            ended => Err(format!("{program} ended with {ended}: see {}", self.log.display())),
        }
    }

    /// Waits until the checkpoint can be read under its final name.
    fn published(&self, folder: &Folder, saved: &Saved, status: &Status) -> Result<Commit, String> {
        let began = Instant::now();
        let limit = self.config.elastic.storage_timeout_s.max(MAX_PAUSE.as_secs_f64());
        for pause in (0..).map(|retry| backoff(POLL, MAX_PAUSE, retry)) {
            let mut commits = folder.commits().unwrap_or_default();
            // Checkpoints are recorded in order.
            let has_newer = commits.keys().any(|step| *step > saved.step);
            match commits.remove(&saved.step).filter(|commit| commit.stage == saved.stage) {
                Some(commit) if folder.holds(&commit).unwrap_or(false) => return Ok(commit),
                None if has_newer => {
                    return Err(format!("it was deleted before its turn: {KEEP_MORE}"));
                }
                _ if began.elapsed().as_secs_f64() < limit && status.sleep(pause) => {}
                _ => break,
            }
        }
        Err("it did not appear in the checkpoint folder".into())
    }

    fn wait(&self, child: &mut Child, status: &Status) -> Result<ExitStatus, String> {
        let (began, limit) = (Instant::now(), self.config.checkpoint.command_timeout_s);
        let why = loop {
            match child.try_wait().map_err(|error| error.to_string())? {
                Some(ended) => return Ok(ended),
                None if began.elapsed().as_secs_f64() > limit => {
                    break format!("killed after {limit} s (checkpoint.command_timeout_s)");
                }
                None if status.sleep(POLL) => {}
                None => break "killed, because this node exits".into(),
            }
        };
        let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
        let _ = child.wait();
        Err(why)
    }
}

const KEEP_MORE: &str = "raise checkpoint.keep_latest_k or checkpoint.interval";

#[cfg(test)]
mod tests {
    use job::{
        Era, Generation, plan::Timestamp, state::CheckpointRecord, unstable::recovery::set_marks,
    };

    use super::*;

    #[test]
    fn the_last_checkpoint_triggers_the_command_once() {
        let (at, stage) = (Timestamp(0), "0-1-5".to_owned());
        let mut regular = JobState::found(crate::command::run::tests::spec(), Era(0), at);
        let record = CheckpointRecord {
            era: Era(0),
            generation: Generation(1),
            stage: stage.clone(),
            files: Vec::new(),
            micro_batches: None,
        };
        regular.checkpoints.insert(Step(5), record);
        let mut marked = regular.clone();
        set_marks(&mut marked, vec![stage.clone()]);
        let commit = Event::CheckpointCommitted { step: Step(5), stage, at };
        let (start, stop) = (Event::JobStarted { at }, Event::JobStopped { at });
        for (notices, expected) in [
            (vec![(&commit, &regular), (&stop, &regular)], vec![0]),
            (vec![(&commit, &marked), (&stop, &regular), (&stop, &regular)], vec![1]),
            // This node came after the commit.
            (vec![(&start, &marked), (&stop, &regular)], vec![1]),
            (vec![(&start, &regular), (&stop, &regular)], vec![]),
            // The state is ahead of the events.
            (vec![(&start, &marked), (&commit, &regular), (&stop, &regular)], vec![1]),
        ] {
            let mut trigger = Trigger::default();
            let triggers = |index: &usize| {
                let (event, state) = notices[*index];
                trigger.on_event(event, state).is_some()
            };
            assert_eq!(Vec::from_iter((0..notices.len()).filter(triggers)), expected);
        }
    }
}
