use job_types::{Era, NodeId, WorkerId};

use super::*;
use crate::{plan::Timestamp, spec::JobSpec, state::CheckpointRecord, vocabulary::Command};

/// A job at `step`, whose last seal has one rank, on `node`. A seal is an era, a generation and
/// the step that it restored.
fn job(era: u32, seals: &[(u32, u64, u64)], node: &str, step: u64) -> JobState {
    let mut job = JobState::found(JobSpec::plain(), Era(era), Timestamp(0));
    for &(era, generation, restore) in seals {
        let generation = Generation(generation);
        job.chain.push(ChainLink { era: Era(era), generation, restore: Step(restore) });
    }
    let node = NodeId::new(node).unwrap();
    job.sealed_members = vec![WorkerRef { node, incarnation: Incarnation(0), worker: WorkerId(1) }];
    job.committed = Step(step);
    job
}

fn offer(seals: &[(u32, u64, u64)], node: &str, step: u64) -> Inheritance {
    Inheritance::of(&job(0, seals, node, 0), Some(Step(step)), Duration::from_secs(step))
}

fn with_checkpoint(mut job: JobState, era: u32, generation: u64, step: u64) -> JobState {
    let record = CheckpointRecord {
        era: Era(era),
        generation: Generation(generation),
        stage: String::new(),
        files: Default::default(),
        micro_batches: None,
    };
    job.checkpoints.insert(Step(step), record);
    job
}

/// It left node `c` out at step 57, and has trained on.
fn majority() -> Inheritance {
    offer(&[(0, 1, 0), (0, 2, 57)], "a", 568)
}

#[test]
fn store_5_an_era_that_has_only_saved_adopts_newer_state_once() {
    let mut idle = with_checkpoint(job(1, &[(0, 1, 0), (1, 1, 57)], "c", 57), 1, 1, 57);
    assert!(!idle.is_official(Era(0), Generation(2), Step(568)));
    assert!(idle.execute(Command::Adopt(majority())).is_some());
    assert!(idle.is_official(Era(0), Generation(2), Step(568)));
    assert!(!idle.is_official(Era(1), Generation(1), Step(58)), "its own ranks commit nothing");
    assert!(idle.is_official(Era(1), Generation(1), Step(57)), "their state is the second choice");
    assert_eq!(Vec::from_iter(idle.holders().map(|worker| worker.node.as_str())), ["a"]);
    let wait = idle.origin.as_ref().map(|origin| origin.unsaved.as_secs());
    assert_eq!(wait, Some(568), "the other holders get the time of the unsaved steps");
    assert!(idle.execute(Command::Adopt(majority())).is_none());
}

#[test]
fn store_5_a_restart_gives_way_until_its_first_step() {
    let restart = |seals, step| with_checkpoint(job(1, seals, "new", step), 0, 1, 50);
    assert!(restart(&[], 0).gives_way_to(&majority()));
    assert!(restart(&[(1, 1, 50)], 50).gives_way_to(&majority()));
    assert!(!restart(&[(1, 1, 50)], 51).gives_way_to(&majority()));
    assert!(!restart(&[], 0).gives_way_to(&offer(&[(0, 1, 0)], "a", 50)), "that step is saved");
}

#[test]
fn store_5_an_era_keeps_the_steps_that_it_has_inherited() {
    let unsealed = |seals, step| {
        let origin = Some(Origin { step: Some(Step(step)), ..Origin::default() });
        JobState { origin, ..job(2, seals, "b", 0) }
    };
    let idle_minority = offer(&[(0, 1, 0), (1, 1, 57)], "c", 57);
    assert!(!unsealed(&[(0, 1, 0), (0, 2, 57)], 568).gives_way_to(&idle_minority));
    assert!(!unsealed(&[(0, 1, 0), (1, 1, 57)], 200).gives_way_to(&majority()));
    assert!(unsealed(&[(0, 1, 0), (1, 1, 57)], 57).gives_way_to(&majority()));
}

#[test]
fn store_5_a_late_rank_that_is_one_step_ahead_changes_nothing() {
    let mut ahead = offer(&[(0, 1, 0)], "a", 58);
    let era = job(1, &[(0, 1, 0), (1, 1, 57)], "c", 57);
    assert!(era.gives_way_to(&ahead));
    ahead.sealed_members.extend(era.sealed_members.clone());
    assert!(!era.gives_way_to(&ahead));
}

#[test]
fn store_5_a_step_that_only_a_log_remembers_displaces_nothing() {
    let restart = with_checkpoint(job(1, &[], "rebooted", 568), 0, 1, 50);
    assert!(restart.gives_way_to(&majority()));
}

#[test]
fn store_5_an_era_without_a_seal_takes_the_seals_that_it_has_missed() {
    let unsealed = job(1, &[(0, 1, 0)], "a", 57);
    for step in [57, 58] {
        assert!(unsealed.gives_way_to(&offer(&[(0, 1, 0), (0, 2, 57)], "a", step)), "{step}");
    }
    assert!(!unsealed.gives_way_to(&offer(&[(0, 1, 0), (0, 2, 10)], "a", 12)), "a rollback");
}

#[test]
fn sdc_1_state_that_a_rollback_has_discarded_is_not_adopted() {
    let discarded = offer(&[(0, 1, 0)], "a", 100);
    assert!(!job(1, &[(0, 1, 0), (0, 2, 50)], "b", 50).gives_way_to(&discarded));
    assert!(!with_checkpoint(job(1, &[], "b", 0), 0, 2, 60).gives_way_to(&discarded));
}
