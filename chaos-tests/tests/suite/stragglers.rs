//! SLOW-1: a slow node is named and replaced, and no bit changes.

use std::{thread::sleep, time::Duration};

use actors::breakpoint;
use chaos_tests::harness::{Pacer, Run, Setup};
use job::activity::Phase;
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};

use crate::{
    LIMIT,
    open_ended::{finish_like_a_quiet_run, setup, trains},
};

#[test]
fn slow_1_a_slow_node_is_swapped_for_a_standby_in_the_engine() {
    let arguments = ["--parallelism.sharding=zero1", "--max-nodes=3", "--elastic.step_timeout_s=8"];
    let mut run =
        Run::prepare(Setup { min_nodes: 3, seq_len: 256, ..setup("straggler", 4, &arguments) });
    // Ranks wait before the update, so that their compute does not start just as a SIGSTOP ends.
    let applying = run.path(&breakpoint::name(Phase::Applying));
    let pacer = Pacer::start(applying, Duration::from_millis(250));
    let breakpoints = run.folder().display().to_string();
    run.setup.environment.push((breakpoint::VARIABLE, breakpoints));
    run.launch();
    let (generation, mesh) = trains(&mut run, 0, 3);
    let (slow, worker) = (&mesh[1], run.worker(&mesh[1]).unwrap());
    let swap = run.wait("swap", LIMIT, |run| {
        for _ in 0..40 {
            assert!(worker.signal(SIGSTOP));
            sleep(Duration::from_millis(20));
            assert!(worker.signal(SIGCONT));
            sleep(Duration::from_millis(2));
        }
        let named = format!("{slow} is slow");
        run.history().of("planned").find(|plan| plan.to_string().contains(&named)).cloned()
    });
    assert_eq!(swap["failure"], false);
    assert!(!trains(&mut run, generation, 3).1.contains(slow));
    assert_eq!(run.history().redone(), 0);
    drop(pacer);
    finish_like_a_quiet_run(run, 1);
}
