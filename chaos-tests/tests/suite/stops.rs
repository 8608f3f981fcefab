//! STOP-1: a graceful stop loses no step, and says so if it has to.

mod preemption;

use std::{fs, time::Duration};

use chaos_tests::{
    fake::SAVE_MICROS,
    harness::{Role, Run, Setup, send},
};
use nix::sys::signal::{
    Signal::{SIGHUP, SIGINT, SIGSTOP, SIGTERM},
    kill,
};

use crate::{LIMIT, commands::Job, fake, quiet, real, slow::failures};

/// No periodic checkpoint can hide a loss.
const NEVER: u64 = 1_000_000;

#[track_caller]
fn expect_saved(run: &mut Run) {
    assert_eq!(run.end(LIMIT).code(), Some(130), "{}", run.report());
    assert_eq!(run.history().checkpoints().last(), Some(&run.step()), "{}", run.report());
    assert!(run.folder().join(format!("checkpoint/step-{}", run.step())).is_dir());
}

#[test]
fn stop_1_each_signal_to_every_process_saves_the_last_step() {
    let environment = vec![(SAVE_MICROS, "500000".into())];
    let mut run = Run::start(Setup {
        checkpoint_interval: NEVER,
        min_nodes: 3,
        environment,
        ..fake("signals", 3, 20)
    });
    for signals in [&[SIGTERM, SIGTERM][..], &[SIGHUP, SIGTERM], &[SIGINT]] {
        run.wait_step(run.step() + 3, LIMIT);
        for signal in signals {
            for process in run.processes() {
                let _ = process.signal(*signal);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        expect_saved(&mut run);
        run.launch();
    }
    run.hurry();
    assert_eq!(&run.finish(LIMIT), quiet());
    assert_eq!(run.history().redone(), 0);
}

/// The stop is then in the Raft log, but perhaps not its commit index.
#[test]
fn res_1_the_first_restart_after_sigterm_and_sigkill_resumes() {
    let mut job = Job::fake();
    job.write("pace", "20000");
    job.start(&["a"], "a", "");
    for gap in [5, 20, 60] {
        job.trains(&["a"]);
        // The save of the stop must not complete.
        assert!(job.worker("a").unwrap().signal(SIGSTOP));
        job.terminate("a");
        std::thread::sleep(Duration::from_millis(gap));
        job.kill_and_wait("a");
        job.start(&["a"], "a", "");
    }
    job.write("pace", "0");
    job.exit(&["a"], 0);
    assert_eq!(job.digest("a"), quiet().state);
}

#[test]
fn stop_1_sighup_alone_saves() {
    let mut run = Run::start(Setup { checkpoint_interval: NEVER, ..fake("hangup", 1, 20) });
    run.wait_step(3, LIMIT);
    assert!(send(run.agent("n1"), SIGHUP));
    expect_saved(&mut run);
}

#[test]
fn stop_1_a_long_step_is_abandoned() {
    let mut run = Run::start(Setup {
        checkpoint_interval: NEVER,
        micro_batches: 512,
        min_nodes: 2,
        ..fake("abandon", 2, 1)
    });
    run.wait_step(2, LIMIT);
    // A step now takes longer than the test may.
    run.pace(Duration::from_secs(1));
    std::thread::sleep(Duration::from_secs(1));
    kill(run.launcher().unwrap(), SIGTERM).unwrap();
    expect_saved(&mut run);
}

#[test]
fn stop_1_the_last_line_counts_lost_steps() {
    let arguments = vec!["--checkpoint.enable=false".into()];
    let mut run = Run::start(Setup { arguments, ..fake("unsaved", 1, 20) });
    run.wait_step(3, LIMIT);
    assert!(send(run.agent("n1"), SIGTERM));
    run.end(LIMIT);
    let log = fs::read_to_string(run.folder().join("run.log")).unwrap();
    assert!(
        log.lines().last().unwrap().contains(&format!("{} steps are lost", run.step())),
        "{log}"
    );
}

#[test]
fn stop_1_fully_sharded_nodes_leave_one_by_one_and_together_in_the_engine() {
    let arguments = vec!["--parallelism.sharding=FULL_SHARD".into()];
    let mut run = Run::start_paced(Setup {
        arguments,
        steps: NEVER,
        checkpoint_interval: NEVER,
        min_nodes: 2,
        ..real("sharded-leave", 3)
    });
    run.settle_mesh(3);
    run.wait_step(run.step() + 3, LIMIT);
    assert!(send(run.agent("n1"), SIGTERM));
    run.wait("exit of n1", LIMIT, |run| run.agent("n1").is_none().then_some(()));
    run.wait_step(run.step() + 3, LIMIT);
    for process in run.processes() {
        if matches!(process.role, Role::Agent(_) | Role::Worker) {
            let _ = process.signal(SIGTERM);
        }
    }
    expect_saved(&mut run);
    assert_eq!((failures(&run), run.history().redone()), (vec![], 0));
}
