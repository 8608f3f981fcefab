//! What must hold after each fault. The facts come from the event log, the steps of the ranks, the
//! exit codes and the log of the null runtime.

use std::{
    fs,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use chaos::{History, Process, wall_clock};
use gpu_tests::real_nccl::{Nccl, Record};
use serde_json::Value;

use super::{
    fleet::Fleet,
    scenario::{Fault, Kind, LONG_STEP, Phase, SHORT_PAUSES},
};

/// "Within seconds" on a busy machine. A blocked abort or a dead context lasts for minutes.
const PROMPTLY: Duration = Duration::from_secs(30);

/// A fault that has happened. Times are microseconds since the Unix epoch.
#[derive(Debug)]
pub(super) struct Strike {
    pub(super) fault: Fault,
    /// The workers of the other nodes that train.
    pub(super) bystanders: Vec<Process>,
    /// How many the runtime had logged.
    pub(super) earlier_faults: usize,
    /// How many the fleet had seen.
    pub(super) earlier_exits: usize,
    pub(super) at: u64,
    /// When the test had done its part.
    pub(super) over: u64,
}

impl Strike {
    /// The sticky errors since this fault was armed.
    pub(super) fn errors(&self, nccl: &Nccl) -> Vec<Record> {
        let faults = nccl.records().into_iter().filter(Record::is_fault).skip(self.earlier_faults);
        faults.filter(|record| record.text.starts_with("fault sticky")).collect()
    }

    fn is_shared(&self) -> bool {
        matches!(self.fault.kind, Kind::SharedGpuError(_))
    }

    fn later<'a>(&self, history: &'a History, kind: &'a str) -> Vec<&'a Value> {
        history.of(kind).filter(|event| seen(event) > self.at).collect()
    }
}

pub(super) fn timestamp() -> u64 {
    wall_clock().duration_since(UNIX_EPOCH).expect("a clock after 1970").as_micros() as u64
}

/// Whether the newest mesh has completed a step after `since`.
pub(super) fn has_trained_since(history: &History, since: u64) -> bool {
    let Some(plan) = history.of("planned").last() else { return false };
    let since = since.max(seen(plan));
    history.steps.iter().any(|line| plan["generation"] == line.generation && line.seen > since)
}

/// A worker that only a new process can cure exits.
pub(super) fn dead_contexts_are_replaced(fleet: &mut Fleet, strike: &Strike) {
    for error in strike.errors(&fleet.nccl) {
        let has_exited = |_: &Fleet| (!is_alive(error.pid)).then_some(());
        let exited = fleet.wait(PROMPTLY, has_exited);
        assert!(exited.is_some(), "a worker lives on with a dead context: {error:?}");
    }
}

/// Asserts that no running worker has been in NCCL's abort for long. Returns whether none is in it.
pub(super) fn aborts_return(fleet: &Fleet) -> bool {
    let mut aborts = fleet.nccl.open_aborts();
    aborts.retain(|abort| is_alive(abort.pid) && !is_stopped(abort.pid));
    for abort in &aborts {
        let age = Duration::from_micros(timestamp().saturating_sub(abort.at));
        assert!(age < PROMPTLY, "an abort has not returned after {age:.0?}: {abort:?}");
    }
    aborts.is_empty()
}

/// The invariants of a job that trains again, or has failed.
pub(super) fn check(fleet: &Fleet, strike: &Strike, history: &History) {
    if strike.is_shared() {
        no_node_is_blamed(fleet, strike, history);
    } else {
        no_state_is_lost(strike, history);
    }
    if strike.fault.kind == Kind::MassNotice {
        no_step_of_the_notice_is_lost(strike, history);
    }
    // An error that all nodes have before the first step may be the job's own.
    if !(strike.is_shared() && strike.fault.phase.is_early()) {
        the_job_goes_on(fleet, history);
    }
    if SHORT_PAUSES.contains(&strike.fault.kind) && fleet.job.step >= LONG_STEP {
        let plans = strike.later(history, "planned");
        assert!(plans.is_empty(), "a short pause in a long step changed the mesh: {plans:?}");
    }
}

fn no_state_is_lost(strike: &Strike, history: &History) {
    // A shared error may have rolled the job back earlier, so only the last step counts.
    let earlier = history.steps.iter().filter(|line| line.seen < strike.at);
    let Some(last) = earlier.max_by_key(|line| line.seen) else { return };
    // Before the first step, a sharded script restarts its workers to create the weights again.
    let lost = strike.bystanders.iter().find(|worker| !is_alive(worker.pid.as_raw()));
    assert!(lost.is_none(), "a worker of a healthy node has died: {lost:?}");
    // With a node that leaves, too few may remain. The job then saves, and goes on from there.
    let may_load = strike.fault.kind == Kind::MassNotice
        || matches!(strike.fault.phase, Phase::LaterInit | Phase::Reshard);
    for seal in strike.later(history, "sealed") {
        let is_from_memory = seal["tier"] != "checkpoint" && seal["tier"] != "initial";
        let keeps_steps = seal["restore"].as_u64() >= Some(last.step);
        assert!(keeps_steps && (is_from_memory || may_load), "step {} is lost: {seal}", last.step);
    }
}

/// Nodes train on during a notice, and those steps count too.
fn no_step_of_the_notice_is_lost(strike: &Strike, history: &History) {
    let seals = strike.later(history, "sealed");
    assert!(!seals.is_empty(), "the notices changed no mesh");
    for seal in seals {
        let period = strike.at..seal["at"].as_u64().expect("a time");
        let steps = history.steps.iter().filter(|line| period.contains(&line.seen));
        let reached = steps.map(|line| line.step).max();
        assert!(seal["restore"].as_u64() >= reached, "step {reached:?} is lost: {seal}");
    }
}

fn the_job_goes_on(fleet: &Fleet, history: &History) {
    assert_eq!(history.of("job_failed").next(), None, "the job has failed");
    let ended = fleet.exits.iter().find(|(_, code)| [0, 2, 3, 130].contains(code));
    assert_eq!(ended, None, "a node has exited for good");
}

fn no_node_is_blamed(fleet: &Fleet, strike: &Strike, history: &History) {
    const BLAMING: [&str; 4] = ["quarantined", "broken_links", "gpu_fault", "canary_mismatch"];
    let mut blames = strike.later(history, "node_evicted");
    blames.retain(|eviction| BLAMING.iter().any(|kind| eviction["failure_kind"] == *kind));
    blames.extend(strike.later(history, "node_excluded"));
    blames.extend(strike.later(history, "node_refused"));
    assert!(blames.is_empty(), "a node is blamed for an error of all: {blames:?}");
    let replaced = fleet.exits[strike.earlier_exits..].iter().find(|(_, code)| *code == 77);
    assert_eq!(replaced, None, "a machine is given up for an error of all");
}

fn seen(event: &Value) -> u64 {
    event["seen"].as_u64().expect("a time")
}

pub(super) fn is_stopped(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|text| text.contains("State:\tT"))
}

fn is_alive(pid: i32) -> bool {
    Path::new(&format!("/proc/{pid}/exe")).exists()
}
