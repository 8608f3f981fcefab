//! `checkpoint.command`: runs the user's program when the agent asks for it.

use std::{
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use actors::agent::{
    core::{
        backlog::{Exit, Task, TaskResult},
        duration::format_duration as clock,
    },
    driver::command_queue::{Client, Executor, queue},
    folder::command_position::Checkpoint,
};
use anyhow::{Context, Result, anyhow};
use common::{console, error::describe, process::die_with_launcher};
use dcp::{Dir, Folder};
use job_types::JobId;
use rustix::process::{Pid, Signal, kill_process_group};
use settings::Config;

use super::{
    log_to,
    outbox::{Closer, Status, warn},
};
use crate::command::run::machine::signals::Received;

const POLL: Duration = Duration::from_millis(50);
/// Between two lines about a command that a node's exit waits for.
const LINE_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct AfterCheckpoint {
    pub(super) config: Config,
    /// The checkpoint folder: an absolute path, or a URL.
    pub(super) folder: PathBuf,
    pub(super) log: PathBuf,
}

/// Performs the agent's tasks on the command's thread.
struct Runner<'a> {
    command: AfterCheckpoint,
    folder: Option<Folder>,
    status: &'a Status,
    received: Received,
}

impl Executor for Runner<'_> {
    fn execute(&mut self, task: Task) -> Option<TaskResult> {
        match task {
            // `sleep` returns `false` if the process is about to exit.
            Task::Run(_) if !self.sleep(Duration::ZERO) => None,
            Task::Run(checkpoint) => self.command.run(&checkpoint, self.status),
            Task::Scan(scan) => Some(match &mut self.folder {
                Some(folder) => scan.run(folder),
                empty => match Dir::at(&self.command.folder) {
                    Ok(dir) => scan.run(empty.insert(Folder::look(dir))),
                    Err(error) => TaskResult::Error(error.to_string()),
                },
            }),
        }
    }

    fn sleep(&self, time: Duration) -> bool {
        self.status.sleep(time)
    }

    fn is_signalled(&self) -> bool {
        self.received.any()
    }

    fn warn(&self, line: &str) {
        warn(line);
    }
}

impl AfterCheckpoint {
    /// Starts the command's thread.
    pub(super) fn start(self, received: Received) -> Result<(Client, Closer)> {
        let (client, server) = queue();
        let closer = Closer::spawn(("checkpoint.command", "checkpoints"), move |status| {
            server.run(&mut Runner { command: self, folder: None, status, received })
        })?;
        Ok((client, closer))
    }

    /// Runs the command for `checkpoint`. `None` if this node's exit cut it short.
    fn run(&self, checkpoint: &Checkpoint, status: &Status) -> Option<TaskResult> {
        let step = checkpoint.position.step;
        let mut child = match self.spawn(checkpoint.job, &checkpoint.path, step) {
            Ok(child) => child,
            Err(error) => return Some(TaskResult::Error(describe(error))),
        };
        let (exit, why) = match self.wait(&mut child, step, status) {
            Ok(Some(ended)) if ended.success() => return Some(TaskResult::Exited(Exit::Succeeded)),
            Ok(Some(ended)) => (
                Some(if was_terminated(ended) { Exit::Terminated } else { Exit::Failed }),
                format!("it ended with {ended}: see {}", self.log.display()),
            ),
            Ok(None) => (
                None,
                "killed, because this node exits; the next leader or start runs it again".into(),
            ),
            Err(error) => (Some(Exit::Failed), describe(error)),
        };
        warn(&format!("checkpoint.command: step {step}: {why}"));
        exit.map(TaskResult::Exited)
    }

    fn spawn(&self, job: JobId, path: &Path, step: u64) -> Result<Child> {
        let words = self.config.checkpoint_command(&path.to_string_lossy(), step)?;
        let (program, arguments) = words.split_first().context("it is empty")?;
        let mut command = Command::new(program);
        log_to(command.args(arguments).stdin(Stdio::null()), &self.log)
            .env("ELASTIC_CHECKPOINT", path)
            .env("ELASTIC_CHECKPOINT_STEP", step.to_string())
            .env("ELASTIC_JOB_ID", job.to_string());
        die_with_launcher(&mut command);
        command.spawn().with_context(|| format!("cannot start {program}"))
    }

    /// Waits for the command, and kills it at its timeout. `None` if this node exits first.
    fn wait(&self, child: &mut Child, step: u64, status: &Status) -> Result<Option<ExitStatus>> {
        let (began, limit) = (Instant::now(), self.config.checkpoint.command_timeout_s);
        let mut next_line = Duration::from_secs(1);
        let result = loop {
            let time = began.elapsed();
            if time >= next_line && status.is_closed() {
                next_line = time + LINE_INTERVAL;
                console::err(&format!(
                    "elastic: checkpoint.command has run for {} on step {step}",
                    clock(time)
                ));
            }
            match child.try_wait()? {
                Some(ended) => return Ok(Some(ended)),
                None if time.as_secs_f64() > limit => {
                    break Err(anyhow!("killed after {limit} s (checkpoint.command_timeout_s)"));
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
