//! The job of examples/pretrain-8b-spot.toml on the real NCCL, under the faults that a seed
//! draws. Each node has its own network namespace.
//!
//! `ELASTIC_SPOT_SEEDS=100..150` chooses the seeds. By default, there are six new ones.

use std::{env, ops::Range, process::Command, sync::Mutex, thread, time::Instant};

use chaos_tests::harness::SEED;

use super::{
    fleet::Network,
    invariants::timestamp,
    scenario::{Fault, Job, Kind, LONG_STEP, MIN_NODES, Phase, Scenario, Trainer},
    trial,
};

const SEEDS: &str = "ELASTIC_SPOT_SEEDS";
const DEFAULT_SEEDS: u64 = 6;

#[test]
#[ignore = "campaign: needs root and network namespaces"]
fn campaign_spot_job_keeps_its_invariants() {
    // A process has one set of namespaces, so each seed runs in a copy of this one.
    if let Ok(seed) = env::var(SEED) {
        eprintln!("seed={seed}");
        let scenario = Scenario::from_seed(seed.parse().expect("a seed is a number"));
        assert!(trial::run(&scenario, Network::Namespaces) > 0, "no fault happened");
        return;
    }
    let seeds = Mutex::new(seeds());
    let failed = Mutex::new(Vec::new());
    let next = || seeds.lock().expect("no panic").next();
    thread::scope(|scope| {
        // A script's workers keep the CPUs busy, so more seeds at once would starve each other.
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    if !passes(seed) {
                        failed.lock().expect("no panic").push(seed);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().expect("no panic");
    assert!(failed.is_empty(), "these seeds failed, and {SEED} repeats one: {failed:?}");
}

/// The figure of docs/reference/benchmarks.md. A node freezes in the middle of a transfer, and
/// three go on. It checks the invariants, but not the time.
#[test]
#[ignore = "campaign: needs root and network namespaces"]
fn campaign_spot_job_measures_a_silent_death() {
    for cloud in ["aws", "gcp"] {
        // The first node leads the job.
        for (victim, role) in [(0, "the leader"), (2, "a follower")] {
            let nodes = MIN_NODES + 1;
            let job =
                Job { trainer: Trainer::Engine, cloud, nodes, gpus_per_node: 2, step: LONG_STEP };
            let fault = Fault { kind: Kind::Freeze, phase: Phase::Transfer, victim, percent: 0 };
            let cost = trial::measure(job, fault);
            eprintln!(
                "{cloud}: the silent death of {role} costs {cost:.1?} and the step in progress"
            );
        }
    }
}

fn seeds() -> Range<u64> {
    let Ok(text) = env::var(SEEDS) else {
        let first = timestamp() / 1_000_000;
        return first..first + DEFAULT_SEEDS;
    };
    let parse = |(start, end): (&str, &str)| Some(start.parse().ok()?..end.parse().ok()?);
    let range = text.split_once("..").and_then(parse).filter(|range| !range.is_empty());
    range.unwrap_or_else(|| panic!("{SEEDS}={text} is not a range such as 100..150"))
}

fn passes(seed: u64) -> bool {
    const TEST: &str = "spot::campaign::campaign_spot_job_keeps_its_invariants";
    let began = Instant::now();
    let output = Command::new(env::current_exe().expect("the path of this test"))
        .args([TEST, "--exact", "--ignored", "--nocapture"])
        .env(SEED, seed.to_string())
        .output()
        .expect("the test starts");
    let log = String::from_utf8_lossy(&output.stderr);
    // A test that does not exist passes too.
    let has_passed = output.status.success() && log.contains("seed=");
    let verdict = if has_passed { "passed" } else { "FAILED" };
    eprintln!("{log}seed {seed} {verdict} after {:.0?}\n", began.elapsed());
    has_passed
}
