//! The smallest scenarios that show faults which the campaign has found. They need no privileges.

use std::time::Duration;

use gpu_tests::real_nccl::SeenBy;

use super::{
    fleet::Network,
    scenario::{Fault, Job, Kind, LONG_STEP, MIN_NODES, Phase, SHORT_PAUSE, Scenario, Trainer},
    trial,
};

const JOB: Job = Job {
    trainer: Trainer::Engine,
    cloud: "aws",
    nodes: MIN_NODES,
    gpus_per_node: 1,
    step: Duration::from_millis(500),
};

#[track_caller]
fn check(job: Job, kind: Kind, phase: Phase, percent: u32) {
    let faults = vec![Fault { kind, phase, victim: 2, percent }];
    let happened = trial::run(&Scenario { job, faults }, Network::Loopback);
    assert_eq!(happened, 1, "the fault did not happen");
}

#[test]
fn a_node_that_vanishes_during_a_transfer_blocks_no_abort() {
    check(JOB, Kind::Freeze, Phase::Transfer, 0);
}

#[test]
#[ignore = "campaign: `make test` has a GPU error in the first step"]
fn campaign_a_worker_whose_query_finds_a_sticky_error_is_replaced() {
    check(JOB, Kind::GpuError(SeenBy::Query), Phase::Transfer, 0);
}

#[test]
fn a_gpu_error_in_the_first_step_does_not_end_the_job() {
    check(JOB, Kind::GpuError(SeenBy::Cublas), Phase::FirstStep, 0);
}

#[test]
#[ignore = "campaign: steps of 20 s"]
fn campaign_a_short_pause_in_a_long_step_changes_no_mesh() {
    let job = Job { gpus_per_node: 2, step: LONG_STEP, ..JOB };
    check(job, Kind::PauseWorker(SHORT_PAUSE), Phase::Compute, 70);
}

#[test]
#[ignore = "campaign: five machines start, and the worlds test mass notices"]
fn campaign_a_notice_to_two_of_three_nodes_loses_no_step() {
    check(JOB, Kind::MassNotice, Phase::Compute, 50);
}
