//! `metrics.enable_wandb`: Weights & Biases through its Python client, in a child process.
//!
//! The child outlives a killed agent just long enough to send what it has.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, bail};
use serde_json::{Value, json};

use super::{
    log_to,
    outbox::{Failure, Sink, Status},
    shown::{Mark, Shown},
    tracker::{Entry, Point, Run, number},
};

const CLIENT: &str = include_str!("wandb_client.py");
const MAX_ANSWER: u64 = 64 << 10;

/// Fails if the client lacks its package or a key.
pub(super) fn check() -> anyhow::Result<()> {
    let python = startup::python();
    let output = Command::new(&python).args(["-c", CLIENT, "check"]).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot start {}", python.display()))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        bail!("{}", said.lines().next_back().unwrap_or("its client has failed"));
    }
    Ok(())
}

pub(super) struct Wandb {
    /// The client keeps its files in `wandb` there.
    dump_folder: PathBuf,
    log: PathBuf,
    child: Option<Child>,
    /// Filters out the steps that are redone after a rollback.
    shown: Shown,
}

impl Wandb {
    pub(super) fn new(dump_folder: PathBuf, log: PathBuf) -> Self {
        Self { shown: Shown::new(dump_folder.join(".wandb-step")), dump_folder, log, child: None }
    }

    /// Starts the client, and waits for its answer: the run's latest `step`, or an `error`.
    fn open(&mut self, run: &Run) -> Result<(), Failure> {
        let python = startup::python();
        let unavailable = |why: &str| {
            Failure::Unavailable(format!(
                "metrics.enable_wandb has no effect: {}: {why}. Install wandb for that Python, or \
                 name another in ELASTIC_PYTHON; training continues",
                python.display()
            ))
        };
        let mut command = Command::new(&python);
        log_to(command.args(["-c", CLIENT]), &self.log);
        // Its own process group keeps Ctrl-C for the agent.
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn();
        let mut child = child.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => unavailable(&error.to_string()),
            _ => Failure::Transient(format!("cannot start {}: {error}", python.display())),
        })?;
        let output = child.stdout.take();
        self.child = Some(child);
        let Run { id, name, settings, .. } = run;
        let folder = self.dump_folder.to_string_lossy();
        self.write(&json!({"id": id, "name": name, "settings": settings, "folder": folder}))?;
        let mut line = String::new();
        let _ = output.map(|it| BufReader::new(it.take(MAX_ANSWER)).read_line(&mut line));
        let mut answer: Value = serde_json::from_str(&line).unwrap_or_default();
        report::redact(&mut answer);
        if let Some(step) = answer.get("step") {
            let latest = step.as_u64().map(|step| Mark { step, is_validation: false, at_ms: 0 });
            self.shown.open(id, latest);
            return Ok(());
        }
        let ended = self.kill();
        Err(match answer["error"].as_str() {
            Some(why) if answer["final"] == true => unavailable(why),
            Some(why) => Failure::Transient(why.to_owned()),
            None => ended,
        })
    }

    fn write(&mut self, line: &Value) -> Result<(), Failure> {
        let Some(input) = self.child.as_mut().and_then(|child| child.stdin.as_mut()) else {
            return Ok(());
        };
        input.write_all(format!("{line}\n").as_bytes()).map_err(|_| self.kill())
    }

    fn kill(&mut self) -> Failure {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        self.ended()
    }

    fn ended(&self) -> Failure {
        Failure::Transient(format!("its client has failed: see {}", self.log.display()))
    }
}

impl Sink for Wandb {
    type Item = Entry;
    const NAMES: (&'static str, &'static str) = ("Weights & Biases", "points");
    const CAPACITY: usize = 4096;
    /// About an hour.
    const ATTEMPTS: u32 = 20;

    fn deliver(&mut self, entries: &[Entry], _: &Status) -> Result<(), Failure> {
        for entry in entries {
            match entry {
                Entry::Point(run, point @ Point { step, values, .. }) => {
                    if self.child.is_none() {
                        self.open(run)?;
                    }
                    if !self.shown.insert(point) {
                        continue;
                    }
                    let values = Vec::from_iter(values.iter().map(|(tag, it)| (tag, number(*it))));
                    self.write(&json!({"step": step, "values": values}))?;
                    self.shown.store();
                }
                Entry::End(end) => {
                    self.write(&json!({"end": end}))?;
                    let status = self.child.take().map(|mut child| child.wait());
                    if status.is_some_and(|status| !status.is_ok_and(|it| it.success())) {
                        return Err(self.ended());
                    }
                }
            }
        }
        Ok(())
    }
}
