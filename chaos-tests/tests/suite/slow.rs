//! LIVE-3: slow is not dead, and a hang or a panic is named and recovered from.

use std::{fs, time::Duration};

use chaos_tests::{
    fake::{HANG, PANIC, Point, SAVE_MICROS, TRAPS},
    harness::{Run, Setup, send},
};
use nix::sys::signal::Signal::SIGKILL;

use crate::{LIMIT, fake, quiet};

const STEP_TIMEOUT: &str = "--elastic.step_timeout_s=3";

/// The reasons of the plans that followed a failure.
pub(crate) fn failures(run: &Run) -> Vec<String> {
    let history = run.history();
    let failed = history.of("planned").filter(|plan| plan["failure"] == true);
    failed.map(|plan| plan["reason"].to_string()).collect()
}

fn evictions(run: &Run) -> usize {
    run.history().of("node_evicted").count()
}

fn with_traps(name: &'static str) -> Run {
    let setup = Setup { min_nodes: 2, arguments: vec![STEP_TIMEOUT.into()], ..fake(name, 2, 20) };
    let mut run = Run::prepare(setup);
    run.setup.environment.push((TRAPS, run.folder().display().to_string()));
    run.launch();
    run.wait_step(3, LIMIT);
    run
}

fn set_trap(run: &Run, point: Point, kind: &str) {
    let draft = run.folder().join("trap");
    fs::write(&draft, kind).expect("a trap");
    fs::rename(draft, run.folder().join(point.name())).expect("a trap");
}

#[test]
fn live_3_a_step_may_outlast_the_step_timeout_while_it_makes_progress() {
    // Each rank has four micro-batches.
    let setup =
        Setup { min_nodes: 2, arguments: vec![STEP_TIMEOUT.into()], ..fake("long-step", 2, 1_500) };
    let mut run = Run::start(setup);
    run.wait_step(1, LIMIT);
    run.hurry();
    assert_eq!(&run.finish(LIMIT), quiet());
    assert_eq!((failures(&run), evictions(&run)), (vec![], 0));
}

#[test]
fn live_3_a_death_evicts_no_survivor_that_is_in_a_long_block() {
    let mut run = Run::start(fake("long-block", 3, 20));
    run.settle_mesh(3);
    run.pace(Duration::from_secs(7));
    std::thread::sleep(Duration::from_secs(1));
    assert!(send(run.worker("n3"), SIGKILL));
    run.hurry();
    assert_eq!(&run.finish(LIMIT), quiet());
    assert_eq!((failures(&run).len(), evictions(&run)), (1, 0), "{}", run.report());
}

#[test]
fn live_3_a_death_evicts_no_survivor_that_is_in_a_long_save() {
    let mut run = Run::start(Setup {
        environment: vec![(SAVE_MICROS, "20000000".into())],
        arguments: vec!["--checkpoint.async_mode=disabled".into()],
        min_nodes: 3,
        ..fake("long-save", 3, 5)
    });
    run.wait_step(20, LIMIT);
    assert!(send(run.worker("n3"), SIGKILL));
    run.wait_step(21, LIMIT);
    assert_eq!((failures(&run).len(), evictions(&run)), (1, 0), "{}", run.report());
    assert_eq!(run.history().tiers(), ["initial", "live"]);
}

#[test]
fn live_3_only_the_hung_rank_is_restarted_and_its_stage_is_named() {
    let mut run = with_traps("hang");
    set_trap(&run, Point::Open, HANG);
    run.hurry();
    assert_eq!(&run.finish(LIMIT), quiet());
    let failures = failures(&run);
    assert_eq!((failures.len(), evictions(&run)), (1, 0), "{failures:?}");
    for part in
        ["rank ", "computing step", "in stage 0, forward of micro-batch", "elastic.step_timeout_s"]
    {
        assert!(failures[0].contains(part), "{failures:?}");
    }
    assert_eq!(run.history().tiers(), ["initial", "live"], "the rank that waited keeps its state");
}

#[test]
fn live_3_a_hang_of_all_ranks_is_noticed() {
    let mut run = with_traps("all-hang");
    run.pace(Duration::from_secs(3_600));
    let reason = run.wait("failure", LIMIT, |run| failures(run).into_iter().next());
    assert!(reason.contains("has made no progress"), "{reason}");
    run.hurry();
    assert_eq!(&run.finish(LIMIT), quiet());
    assert_eq!(evictions(&run), 0);
}

#[test]
fn live_3_a_panic_reaches_the_supervisor_and_names_the_stage() {
    let mut run = with_traps("panic");
    for (point, expected) in
        [(Point::Open, "panic in stage 0, forward of"), (Point::Applying, "panic: injected")]
    {
        let before = failures(&run).len();
        set_trap(&run, point, PANIC);
        let reason = run.wait("failure", LIMIT, |run| failures(run).get(before).cloned());
        assert!(reason.contains(expected), "{reason}");
        run.wait_step(run.step() + 3, LIMIT);
    }
    run.hurry();
    assert_eq!(&run.finish(LIMIT), quiet());
}
