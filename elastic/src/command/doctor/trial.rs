//! Runs one test job of `doctor --cluster` as a child `elastic run`, and collects what it logs.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use actors::observer::LogReader;
use common::process::die_with_launcher;
use report::node_folders;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    fault::{Fault, Frozen, kill_rank_0},
    verdict::{failures, first_recovery, of_kind},
};
use crate::command::job::records;

/// The fault follows this step. Steps up to it are warm-up, and are not timed.
const FAULT_STEP: u64 = 3;
/// Short, so that even the fastest job is still running when the fault arrives.
const POLL: Duration = Duration::from_millis(10);
const STOP_POLL: Duration = Duration::from_millis(500);
/// A job is stopped after this many unplanned failures.
const MAX_FAILURES: usize = 2;
/// The workers of a frozen node may be noticed one by one.
const MAX_FREEZE_PLANS: usize = 8;
const MAX_EVENTS: usize = 500;
const LOG_LINES: usize = 40;

/// What the nodes of one machine saw of a job.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Outcome {
    /// Why the job did not finish here, unless another node stopped it.
    pub(super) error: Option<String>,
    pub(super) joined: bool,
    /// The killed worker, as events name it.
    pub(super) killed: Option<String>,
    /// The node whose workers were frozen.
    #[serde(default)]
    pub(super) frozen: Option<String>,
    pub(super) step: u64,
    pub(super) step_micros: Vec<u64>,
    pub(super) events: Vec<Value>,
    /// The last lines of each log.
    logs: BTreeMap<String, Vec<String>>,
}

/// Runs `command`, whose dump folder is `dump`, until it ends, `is_stopped` or `limit` has passed.
pub(super) fn run(
    mut command: Command,
    dump: &Path,
    fault: Option<Fault>,
    limit: Duration,
    is_stopped: impl Fn() -> bool,
) -> io::Result<Outcome> {
    fs::create_dir_all(dump)?;
    let (console, errors) = (dump.join("stdout.log"), dump.join("stderr.log"));
    command.stdout(File::create(&console)?).stderr(File::create(&errors)?);
    die_with_launcher(&mut command);
    let mut child = command.spawn()?;
    let (mut outcome, mut metrics) = (Outcome::default(), BTreeMap::new());
    let (deadline, mut next_check) = (Instant::now() + limit, Instant::now());
    let last_words = || {
        let mut lines = [&console, &errors].into_iter().flat_map(|log| tail(log));
        lines.rfind(|line| !line.starts_with("elastic: note:")).unwrap_or_default()
    };
    let mut frozen = None;
    outcome.error = loop {
        let status = child.try_wait()?;
        if let Some((node, step_time)) = outcome.read_steps(dump, &mut metrics)
            && let Some(fault) = fault
            // After the fault, another node's worker becomes rank 0 and may repeat the step.
            && failures(&events(dump)).is_empty()
        {
            match fault {
                Fault::Kill => outcome.killed = kill_rank_0(&node),
                Fault::Freeze => {
                    frozen = Frozen::new(&node, step_time);
                    outcome.frozen = frozen.as_ref().map(|frozen| frozen.node.clone());
                }
            }
        }
        if let Some(status) = status {
            break (!status.success()).then(|| format!("{} ({status})", last_words().trim()));
        }
        if Instant::now() > deadline {
            let (step, last) = (outcome.step, last_words());
            break Some(format!(
                "only reached step {step} in {limit:?} (--timeout), after: {last}"
            ));
        }
        if Instant::now() > next_check {
            let events = events(dump);
            let is_evicted = of_kind(&events, "node_evicted").next().is_some();
            if first_recovery(&events).is_some() {
                frozen = None;
            }
            let planned = match fault {
                None => 0,
                Some(Fault::Kill) => 1,
                Some(Fault::Freeze) => MAX_FREEZE_PLANS,
            };
            // First, since the nodes that have stopped look like failures.
            if is_stopped() {
                break None;
            } else if is_evicted || failures(&events).len() >= MAX_FAILURES + planned {
                break Some(format!("stopped at step {} after failures", outcome.step));
            }
            next_check = Instant::now() + STOP_POLL;
        }
        sleep(POLL);
    };
    drop(frozen);
    // Agents and workers die with their parent.
    let _ = child.kill().and_then(|()| child.wait());
    outcome.events = events(dump);
    outcome.joined = !outcome.events.is_empty();
    outcome.events.retain(|event| event["kind"] != "node_admitted");
    outcome.events.truncate(MAX_EVENTS);
    // Logs are only needed if the job did not finish.
    let has_finished = of_kind(&outcome.events, "job_finished").next().is_some();
    let nodes = node_folders(dump).into_iter().filter(|_| !has_finished);
    let files = nodes.flat_map(fs::read_dir).flatten().flatten().map(|file| file.path());
    for log in files.chain([console, errors]).filter(|it| it.extension() == Some("log".as_ref())) {
        outcome.logs.insert(log.display().to_string(), tail(&log));
    }
    Ok(outcome)
}

impl Outcome {
    /// Returns the folder of the node whose rank 0 has just completed [`FAULT_STEP`], and the
    /// time that the step took.
    fn read_steps(
        &mut self,
        dump: &Path,
        logs: &mut BTreeMap<PathBuf, LogReader>,
    ) -> Option<(PathBuf, Duration)> {
        let mut victim = None;
        for node in node_folders(dump) {
            let open = || LogReader::new(node.join("metrics.jsonl"));
            let _ = logs.entry(node.clone()).or_insert_with(open).read(|line| {
                let line: Value = serde_json::from_str(line).unwrap_or_default();
                let step = line["step"].as_u64().unwrap_or_default();
                self.step = self.step.max(step);
                if line["rank"] == 0 && step == FAULT_STEP {
                    let micros = line["micros"].as_u64().unwrap_or_default();
                    victim = Some((node.clone(), Duration::from_micros(micros)));
                } else if line["rank"] == 0 && step > FAULT_STEP {
                    self.step_micros.extend(line["micros"].as_u64());
                }
            });
        }
        victim
    }
}

fn events(dump: &Path) -> Vec<Value> {
    records(dump).iter().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn tail(log: &Path) -> Vec<String> {
    let bytes = fs::read(log).unwrap_or_default();
    let mut lines: Vec<_> = String::from_utf8_lossy(&bytes).lines().map(String::from).collect();
    lines.split_off(lines.len().saturating_sub(LOG_LINES))
}
