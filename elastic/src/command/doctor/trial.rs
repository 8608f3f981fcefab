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
    verdict::{failures, first_recovery, hopeless_wait, of_kind},
};
use crate::command::job::records;

/// The fault follows this step at the earliest. Steps up to it are warm-up, and are not timed.
const FAULT_STEP: u64 = 3;
/// Short, so that even the fastest job is still running when the fault arrives.
const POLL: Duration = Duration::from_millis(10);
const STOP_POLL: Duration = Duration::from_millis(500);
/// A job is stopped after this many unplanned failures.
const MAX_FAILURES: usize = 2;
/// The failures that one freeze may cause: its workers may be noticed one by one.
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
    let last_log_line = || {
        let mut lines = [&console, &errors].into_iter().flat_map(|log| tail(log));
        lines.rfind(|line| !line.starts_with("elastic: note:")).unwrap_or_default()
    };
    let mut frozen = None;
    outcome.error = loop {
        let status = child.try_wait()?;
        if let Some(step) = outcome.read_steps(dump, &mut metrics)
            && let Some(fault) = fault
            && outcome.killed.is_none()
            && outcome.frozen.is_none()
            && is_due(fault, &step, &events(dump))
        {
            match fault {
                Fault::Kill => outcome.killed = kill_rank_0(&step.node),
                Fault::Freeze => {
                    frozen = Frozen::new(&step.node, step.time);
                    outcome.frozen = frozen.as_ref().map(|frozen| frozen.node.clone());
                }
            }
        }
        if let Some(status) = status {
            break (!status.success()).then(|| format!("{} ({status})", last_log_line().trim()));
        }
        if Instant::now() > deadline {
            let (step, last) = (outcome.step, last_log_line());
            break Some(format!(
                "only reached step {step} in {limit:?} (--timeout), after: {last}"
            ));
        }
        if Instant::now() > next_check {
            let events = events(dump);
            let is_evicted = of_kind(&events, "node_evicted").next().is_some();
            if first_recovery(&events).is_some() {
                frozen = None; // Dropping it lets the stopped workers continue.
            }
            let injected = match fault {
                None => 0,
                Some(Fault::Kill) => 1,
                Some(Fault::Freeze) => MAX_FREEZE_PLANS,
            };
            // Check this first, because nodes that have stopped look like failures.
            if is_stopped() {
                break None;
            } else if let Some(warning) = hopeless_wait(&events) {
                break Some(warning.into());
            } else if is_evicted || failures(&events).len() >= MAX_FAILURES + injected {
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

/// A step that rank 0 has completed.
struct Step {
    /// The folder of rank 0's node.
    node: PathBuf,
    generation: Value,
    time: Duration,
}

/// Whether the fault should follow this step.
fn is_due(fault: Fault, step: &Step, events: &[Value]) -> bool {
    // A job of two nodes may start on one. Freezing that node would lose the state.
    let has_other_node = of_kind(events, "planned")
        .filter(|plan| plan["generation"] == step.generation)
        .filter_map(|plan| plan["mesh"].as_array())
        .any(|nodes| nodes.iter().any(|node| *node != nodes[0]));
    // Inject only once: after the fault, another node's worker becomes rank 0.
    failures(events).is_empty() && (fault == Fault::Kill || has_other_node)
}

impl Outcome {
    /// Returns the step that rank 0 has just completed on this machine, from [`FAULT_STEP`] on.
    fn read_steps(&mut self, dump: &Path, logs: &mut BTreeMap<PathBuf, LogReader>) -> Option<Step> {
        let mut latest = None;
        for node in node_folders(dump) {
            let open = || LogReader::new(node.join("metrics.jsonl"));
            let _ = logs.entry(node.clone()).or_insert_with(open).read(|line| {
                let line: Value = serde_json::from_str(line).unwrap_or_default();
                let step = line["step"].as_u64().unwrap_or_default();
                self.step = self.step.max(step);
                if line["rank"] == 0 && step >= FAULT_STEP {
                    let generation = line["generation"].clone();
                    let time = Duration::from_micros(line["micros"].as_u64().unwrap_or_default());
                    latest = Some(Step { node: node.clone(), generation, time });
                }
                if line["rank"] == 0 && step > FAULT_STEP {
                    self.step_micros.extend(line["micros"].as_u64());
                }
            });
        }
        latest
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_only_node_of_a_mesh_is_not_frozen() {
        let events = [
            json!({ "kind": "planned", "generation": 1, "mesh": ["n1", "n1"] }),
            json!({ "kind": "planned", "generation": 2, "mesh": ["n1", "n1", "n2", "n2"] }),
        ];
        let step = |generation: u64| Step {
            node: PathBuf::new(),
            generation: generation.into(),
            time: Duration::ZERO,
        };
        assert!(is_due(Fault::Kill, &step(1), &events));
        assert!(!is_due(Fault::Freeze, &step(1), &events));
        assert!(is_due(Fault::Freeze, &step(2), &events));
    }
}
