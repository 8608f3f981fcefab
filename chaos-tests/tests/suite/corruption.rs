//! SDC-1: a node that computes wrong bits is found, and leaves no trace in the result.

use std::{fs, os::unix::fs::PermissionsExt};

use chaos_tests::harness::{Run, program};

use crate::{
    LIMIT,
    open_ended::{ask, finish_like_a_quiet_run, setup, trains},
};

/// Four nodes train, and then the worker of n2 starts to flip bits.
fn corrupted(arguments: &[&str]) -> (Run, u64) {
    let mut run = Run::prepare(setup("corruption", 4, arguments));
    let (wrapper, folder) = (run.folder().join("worker"), run.folder().to_owned());
    let script = format!(
        "#!/bin/sh\nELASTIC_FAULT_FLIP_GRADIENT=\"$0.$$\" exec '{}' \"$@\"\n",
        program("elastic-worker").display()
    );
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    run.setup.arguments.push(format!("--elastic.worker_bin={}", wrapper.display()));
    run.setup.arguments.push("--checkpoint.enable_first_step_checkpoint=true".into());
    run.setup.checkpoint_interval = 1_000_000;
    run.launch_paced();
    let (generation, _) = trains(&mut run, 0, 4);
    run.wait("checkpoint", LIMIT, |run| run.history().checkpoints().pop());
    let switch = folder.join(format!("worker.{}", run.worker("n2").unwrap().pid));
    fs::write(&switch, "").unwrap();
    run.wait("flipped bit", LIMIT, |_| fs::read(&switch).unwrap().pop());
    (run, generation)
}

#[track_caller]
fn check_quarantine(run: Run) {
    let history = run.history();
    let refused: Vec<_> = history.of("node_refused").collect();
    assert!(matches!(refused[..], [one] if one["node"] == "n2"), "{}", run.report());
    assert!(ask(&run, &["events"]).contains("silent data corruption"));
    let rollback = history.of("sealed").last().unwrap();
    assert_eq!((&rollback["tier"], &rollback["restore"]), (&"checkpoint".into(), &1.into()));
    finish_like_a_quiet_run(run, 1);
}

#[test]
fn sdc_1_a_node_that_flips_a_bit_is_removed_in_the_engine() {
    let (mut run, generation) = corrupted(&["--elastic.sdc_check_interval=10"]);
    assert_eq!(trains(&mut run, generation, 3).1, ["n1", "n3", "n4"]);
    check_quarantine(run);
}

#[test]
#[ignore = "campaign: the planner tests unchecked checkpoints"]
fn campaign_sdc_1_an_unchecked_checkpoint_is_quarantined_in_the_engine() {
    let (mut run, generation) = corrupted(&[
        "--elastic.sdc_check_interval=1000000",
        "--elastic.peer_copies=off",
        "--parallelism.sharding=FULL_SHARD",
    ]);
    let corrupt = run.step() + 2;
    run.wait_step(corrupt, LIMIT);
    // Without copies, a departure saves the corrupt state.
    ask(&run, &["drain", "n4"]);
    assert_eq!(trains(&mut run, generation, 2).1, ["n1", "n3"]);
    assert_eq!(run.history().of("checkpoint_distrusted").count(), 1, "{}", run.report());
    check_quarantine(run);
}
