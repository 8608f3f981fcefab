//! `checkpoint.command`: runs the user's program for one checkpoint.

use std::{
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use config::Config;
use job::JobId;
use rustix::process::{Pid, Signal, kill_process_group};

use super::{
    log_to,
    outbox::{Status, warn},
};
use crate::{command::run::progress::clock, console, launch::die_with_launcher};

const POLL: Duration = Duration::from_millis(50);
/// Between two lines about a command that a node's exit waits for.
const LINE_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct AfterCheckpoint {
    pub(super) config: Config,
    /// The checkpoint folder: an absolute path, or a URL.
    pub(super) folder: PathBuf,
    pub(super) log: PathBuf,
}

impl AfterCheckpoint {
    /// Returns `false` if this node's exit cut it short. A command that fails has run, and one
    /// that cannot start is an error.
    pub(super) fn run(
        &self,
        job: JobId,
        path: &Path,
        step: u64,
        status: &Status,
    ) -> Result<bool, String> {
        let attempt =
            || self.spawn(job, path, step).map(|mut child| self.wait(&mut child, step, status));
        let ended = match attempt()? {
            // A scheduler signals all processes of a node that it preempts.
            Ok(Some(ended)) if was_terminated(ended) => attempt()?,
            ended => ended,
        };
        let why = match &ended {
            Ok(Some(ended)) if ended.success() => return Ok(true),
            Ok(Some(ended)) => format!("it ended with {ended}: see {}", self.log.display()),
            Ok(None) => {
                "killed, because this node exits; the next leader or start runs it again".into()
            }
            Err(why) => why.clone(),
        };
        warn(&format!("checkpoint.command: step {step}: {why}"));
        Ok(ended != Ok(None))
    }

    fn spawn(&self, job: JobId, path: &Path, step: u64) -> Result<Child, String> {
        let words = self.config.checkpoint_command(&path.to_string_lossy(), step)?;
        let (program, arguments) = words.split_first().ok_or("it is empty")?;
        let mut command = Command::new(program);
        log_to(command.args(arguments).stdin(Stdio::null()), &self.log)
            .env("ELASTIC_CHECKPOINT", path)
            .env("ELASTIC_CHECKPOINT_STEP", step.to_string())
            .env("ELASTIC_JOB_ID", job.to_string());
        die_with_launcher(&mut command);
        command.spawn().map_err(|error| format!("cannot start {program}: {error}"))
    }

    /// `None` if this node exits first.
    fn wait(
        &self,
        child: &mut Child,
        step: u64,
        status: &Status,
    ) -> Result<Option<ExitStatus>, String> {
        let (began, limit) = (Instant::now(), self.config.checkpoint.command_timeout_s);
        let mut next_line = Duration::from_secs(1);
        let result = loop {
            let time = began.elapsed();
            if time >= next_line && !status.stays_open(Duration::ZERO) {
                next_line = time + LINE_INTERVAL;
                console::err(&format!(
                    "elastic: checkpoint.command has run for {} on step {step}",
                    clock(time)
                ));
            }
            match child.try_wait().map_err(|error| error.to_string())? {
                Some(ended) => return Ok(Some(ended)),
                None if time.as_secs_f64() > limit => {
                    break Err(format!("killed after {limit} s (checkpoint.command_timeout_s)"));
                }
                None if status.sleep(POLL) => {}
                None => break Ok(None),
            }
        };
        let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
        let _ = child.wait();
        result
    }
}

/// A shell reports its child's signal as 128 plus the number.
fn was_terminated(ended: ExitStatus) -> bool {
    let signal = ended.signal().or(ended.code().map(|code| code - 128));
    [Signal::TERM, Signal::KILL].iter().any(|known| Some(known.as_raw()) == signal)
}
