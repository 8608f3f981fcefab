use serde_json::json;

use super::*;
use Verdict::{Fail, Pass, Skipped};

const SECOND: u64 = 1_000_000;

/// A job that starts in 1 s, and trains until a fault at 100 s. Times are in seconds.
#[derive(Clone, Copy)]
struct Case {
    fault: &'static str,
    fault_ends: u64,
    empty_plan: Option<u64>,
    arrival: Option<u64>,
    factors: &'static [(u64, u32)],
    startup: u64,
    era: u32,
    tier: &'static str,
    sealed: u64,
}

/// The survivors wait for a step timeout before they start an era.
const SLOW: Case = Case {
    fault: "remove-node",
    fault_ends: 100,
    empty_plan: None,
    arrival: None,
    factors: &[],
    startup: 1,
    era: 2,
    tier: "live",
    sealed: 166,
};

#[track_caller]
fn check(case: Case, expected: Verdict) {
    let planned = |at: u64, mesh: &[&str]| {
        json!({"kind": "planned", "era": case.era, "generation": 2, "mesh": mesh, "shares": [],
            "reason": "", "failure": true, "noticed": at * SECOND, "at": at * SECOND})
    };
    let sealed = |at: u64, era: u32, tier: &str| {
        json!({"kind": "sealed", "era": era, "generation": 2, "restore": 7, "tier": tier,
            "reason": "", "at": at * SECOND})
    };
    let mut lines = vec![sealed(1, 1, "initial")];
    lines.extend(case.empty_plan.map(|at| planned(at, &[])));
    lines.extend([planned(case.sealed, &["n1"]), sealed(case.sealed, case.era, case.tier)]);
    let events: Vec<Event> = serde_json::from_value(lines.into()).unwrap();
    let mut fault = Injected::new(&case.fault.parse().unwrap());
    (fault.timestamp, fault.ended) = (Some(100 * SECOND), case.fault_ends * SECOND);
    let run = Run {
        steps: &[Step { seen: 100 * SECOND, ..Step::default() }],
        faults: &[fault],
        conditions: &Conditions {
            startup: Duration::from_secs(case.startup),
            arrivals: Vec::from_iter(case.arrival.map(|at| at * SECOND)),
            timeout_factors: case.factors.iter().map(|(at, by)| (at * SECOND, *by)).collect(),
        },
        budget: Duration::from_millis(1200),
        has_bucket: false,
    };
    let (verdict, detail) = run.check(events.iter());
    assert_eq!(verdict, expected, "{detail}");
}

#[test]
fn live_4_a_needless_wait_fails_the_verdict() {
    check(SLOW, Fail);
    check(Case { sealed: 118, ..SLOW }, Pass);
    check(Case { sealed: 118, era: 1, ..SLOW }, Fail);
    check(Case { sealed: 106, era: 1, ..SLOW }, Pass);
    check(Case { fault: "kill-node", fault_ends: 300, ..SLOW }, Fail);
    check(Case { fault: "partition", fault_ends: 103, ..SLOW }, Fail);
    check(Case { empty_plan: Some(165), ..SLOW }, Fail);
}

#[test]
fn waits_for_state_nodes_and_the_end_of_a_fault_do_not_count() {
    check(Case { empty_plan: Some(104), era: 1, ..SLOW }, Pass);
    check(Case { arrival: Some(160), ..SLOW }, Pass);
    check(Case { fault: "kill-node", fault_ends: 160, ..SLOW }, Pass);
    check(Case { fault: "network-down", fault_ends: 150, era: 1, ..SLOW }, Pass);
    check(Case { fault: "starve", fault_ends: 0, ..SLOW }, Pass);
}

#[test]
fn a_run_without_a_measured_pause_does_not_pass() {
    check(Case { tier: "checkpoint", ..SLOW }, Skipped);
    check(Case { fault: "disk-full", fault_ends: 130, ..SLOW }, Skipped);
}

#[test]
fn the_limit_follows_the_load_of_the_machine() {
    check(Case { startup: 30, ..SLOW }, Pass);
    check(Case { startup: 5, factors: &[(90, 2)], ..SLOW }, Fail);
    check(Case { factors: &[(90, 4), (120, 2)], ..SLOW }, Pass);
    check(Case { factors: &[(10, 8), (99, 1), (200, 8)], ..SLOW }, Fail);
    let lines = ["INFO timeout_factor=4 suspect=3.2s", r#"{"timeout_factor":8}"#, "INFO step=2"];
    assert_eq!(lines.map(timeout_factor), [Some(4), Some(8), None]);
}
