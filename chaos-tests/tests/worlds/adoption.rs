//! STORE-5: ways in which an era without a step meets nodes that have trained on.

use job::vocabulary::Event;
use layouts::Sharding;
use world::{Access, Inheritance, Micros, Settings, Volume};

use crate::scripted::{SECOND, Script, endless};

const MAJORITY: [usize; 2] = [0, 1];

/// Three nodes train. The majority then loses its storage, and is cut off from nodes 2 and 3.
fn partitioned(seed: u64, settings: Settings, length: Micros) -> Script {
    let mut job = Script::new(seed, settings);
    job.world.peer_copies = true;
    job.world.set_volume(Volume { transfer: SECOND / 10, save: SECOND, room: 100 });
    job.until(|job| {
        let knows = |node| job.world.agent(node).is_some_and(|of| of.job().reforming.automatic);
        job.applied >= 3 && (0..3).all(knows) && job.mesh().len() == 3
    });
    job.wait(5 * SECOND);
    job.world.split(world::nodes([2, 3]), job.world.now() + length);
    MAJORITY.iter().for_each(|node| job.world.set_access(*node, Access::Failing));
    job
}

/// Gives the majority its storage back, and checks that the job goes on from the newest step.
#[track_caller]
fn check_no_step_is_lost(mut job: Script, old_step: u64) {
    let newest = job.applied;
    assert!(newest > old_step + 1, "the majority has trained from {old_step} to {newest}");
    MAJORITY.iter().for_each(|node| job.world.set_access(*node, Access::Works));
    let resumed = job.event(|event| match event {
        Event::Resumed { era, step, .. } if era.0 > 0 => Some(step.0),
        _ => None,
    });
    assert!(resumed >= newest, "the job has gone from step {newest} to {resumed}");
    job.train(3);
    assert!(!job.alerts.iter().any(|alert| alert.contains("rolled back")), "{:?}", job.alerts);
}

fn too_few_alone(sharding: Sharding) -> Settings {
    Settings { min_nodes: 2, ..endless(3, sharding) }
}

#[test]
fn store_5_the_checkpoint_of_a_minority_that_has_gone_displaces_nothing() {
    for (seed, sharding) in [(1, Sharding::Replicated), (2, Sharding::Zero3)] {
        let mut job = partitioned(seed, too_few_alone(sharding), 60 * SECOND);
        if sharding == Sharding::Zero3 {
            job.wait(3 * SECOND);
            job.world.preempt(2, 30 * SECOND);
        }
        let saved = job.checkpoint();
        job.wait(2 * SECOND);
        job.world.vanish(2);
        check_no_step_is_lost(job, saved);
    }
}

#[test]
fn store_5_a_new_node_that_restarts_a_silent_job_displaces_nothing() {
    for (seed, sharding) in [(3, Sharding::Replicated), (4, Sharding::Zero3)] {
        let mut job = partitioned(seed, too_few_alone(sharding), 30 * SECOND);
        let step = job.applied;
        job.world.vanish(2);
        job.world.replace(2, Inheritance::default());
        job.wait(30 * SECOND);
        assert_eq!(job.world.agent(3).map(|agent| agent.job().era.0), Some(1));
        check_no_step_is_lost(job, step);
    }
}

#[test]
fn store_5_a_partition_that_heals_as_a_new_group_forms_loses_nothing() {
    // The group forms after about 26 s, and is in its first step 2 s later.
    for (seed, sharding, seconds) in [(5, Sharding::Replicated, 26), (6, Sharding::Zero3, 28)] {
        let settings = Settings { step_micros: 3 * SECOND, ..endless(3, sharding) };
        let mut job = partitioned(seed, settings, seconds * SECOND);
        let step = job.applied;
        job.world.set_access(2, Access::Failing);
        job.wait(20 * SECOND);
        job.world.set_access(2, Access::Works);
        job.event(|event| matches!(event, Event::Sealed { era, .. } if era.0 == 1).then_some(()));
        check_no_step_is_lost(job, step);
    }
}

#[test]
fn store_5_a_stop_on_the_minority_saves_the_steps_of_the_majority() {
    for (seed, sharding) in [(7, Sharding::Replicated), (8, Sharding::Zero3)] {
        let mut job = partitioned(seed, too_few_alone(sharding), 40 * SECOND);
        job.world.stop_job(2);
        job.until(|job| job.world.agent(2).is_none());
        job.world.vanish(2);
        job.wait(5 * SECOND);
        job.events.clear();
        MAJORITY.iter().for_each(|node| job.world.set_access(*node, Access::Works));
        job.until(|job| MAJORITY.iter().all(|node| job.exits.iter().any(|(of, _)| of == node)));
        let is_newest = |event: &Event| matches!(event, Event::CheckpointCommitted { step, .. } if step.0 == job.applied);
        assert!(job.events.iter().any(is_newest), "step {}: {:?}", job.applied, job.events);
        assert!(job.exits.iter().all(|(_, how)| how.contains("Stopped")), "{:?}", job.exits);
    }
}
