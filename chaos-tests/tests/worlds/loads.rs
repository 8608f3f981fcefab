//! Resuming from a checkpoint, and ending with one, when files are damaged or reads hang.

use job::{activity::Phase, vocabulary::Event};
use job_types::Step;
use layouts::Sharding;
use world::{Micros, Settings, World};

use crate::{
    scripted::{SECOND, Script, endless},
    spot::default_timeouts,
};

/// Three new machines, of which the job needs two, are about to resume from the third checkpoint.
/// Retention has not yet verified it.
fn requeued(seed: u64, prepare: fn(&mut World)) -> Script {
    let settings = Settings { min_nodes: 2, save_every: 10, ..endless(3, Sharding::Zero3) };
    let mut job = Script::new(seed, settings.clone());
    job.world = World::new(seed, settings.clone(), default_timeouts());
    prepare(&mut job.world);
    job.world.set_exact_length(Phase::Loading, 3 * SECOND);
    job.until(|job| job.world.ledger().is_ok_and(|it| dcp::folder::live(&it).contains_key(&30)));
    job.wait(SECOND / 2);
    job.world.requeue(Settings { save_every: 1_000, ..settings });
    job
}

/// Runs until the first step, and returns the step that it went on from.
fn resume(job: &mut Script) -> u64 {
    job.event(|event| matches!(event, Event::Resumed { .. }).then_some(()));
    job.world.state().and_then(|state| state.chain.last()).map_or(0, |seal| seal.restore.0)
}

#[test]
fn load_1_only_the_ranks_read_the_shards_of_a_resume() {
    for seed in 0..3 {
        let mut job = requeued(seed, |_| ());
        assert_eq!(resume(&mut job), 30, "seed={seed}");
        job.wait(10 * SECOND);
        let reads = Vec::from_iter((3..6).map(|node| job.world.costs(node).shards_read));
        assert_eq!(reads, [0; 3], "seed={seed}");
        let kept = dcp::folder::live(&job.world.ledger().unwrap()).into_keys().collect::<Vec<_>>();
        assert_eq!(kept, [20, 30], "seed={seed}");
    }
}

#[test]
fn load_1_damage_that_a_load_finds_leads_to_an_older_checkpoint_and_is_no_failure() {
    for seed in 0..3 {
        let mut job = requeued(seed, |world| world.set_max_failures(0));
        assert!(job.world.damage_checkpoint(30));
        assert_eq!(resume(&mut job), 20, "seed={seed}");
        assert!(job.warnings.iter().any(|line| line.contains("step 30 is damaged")), "seed={seed}");
    }
}

#[test]
fn load_2_a_node_whose_reads_hang_holds_up_the_others_for_less_than_a_minute() {
    for seed in 0..3 {
        let mut job = requeued(seed, |_| ());
        job.world.hang_reads(3 + seed as usize % 3, Micros::MAX / 2);
        job.seal();
        let sealed = job.world.now();
        assert_eq!(resume(&mut job), 30, "seed={seed}");
        assert!(job.world.now() < sealed + 60 * SECOND, "seed={seed}");
    }
}

#[test]
fn load_2_a_leader_whose_reads_of_a_bucket_hang_holds_up_the_others_for_less_than_a_minute() {
    for seed in 0..3 {
        let mut job = requeued(seed, World::use_bucket);
        job.event(|event| matches!(event, Event::Planned { .. }).then_some(()));
        job.world.hang_reads(job.world.leaders()[0], Micros::MAX / 2);
        let planned = job.world.now();
        assert_eq!(resume(&mut job), 30, "seed={seed}");
        assert!(job.world.now() < planned + 60 * SECOND, "seed={seed}");
    }
}

/// The verification takes as long as a load, and the job does not wait for it.
#[test]
fn load_1_a_checkpoint_that_failed_to_load_is_not_loaded_again_after_a_departure() {
    for seed in 0..3 {
        let mut job = requeued(seed, |world| world.set_max_failures(0));
        job.world.set_exact_length(Phase::Loading, 20 * SECOND);
        assert!(job.world.damage_checkpoint(30));
        assert_eq!(job.seal(), 30, "seed={seed}");
        job.wait(22 * SECOND);
        job.world.drain((3..6).find(|node| !job.world.leaders().contains(node)).unwrap());
        let drained = job.world.now();
        job.event(|event| matches!(event, Event::Planned { .. }).then_some(()));
        assert!(job.world.now() < drained + 5 * SECOND, "seed={seed}");
        assert_eq!(job.seal(), 20, "seed={seed}");
    }
}

#[test]
fn load_1_a_stop_during_the_verification_of_a_failed_load_keeps_the_older_checkpoint() {
    for seed in 0..3 {
        let mut job = requeued(seed, |_| ());
        job.world.set_exact_length(Phase::Loading, 20 * SECOND);
        assert!(job.world.damage_checkpoint(30));
        job.seal();
        job.wait(22 * SECOND);
        job.world.stop_job(3);
        job.event(|event| matches!(event, Event::JobStopped { .. }).then_some(()));
        let newest = job.world.state().unwrap().checkpoints.keys().next_back();
        assert_eq!(newest, Some(&Step(20)), "seed={seed}");
    }
}

/// The others find damage, and so the job also waits for a verification and for a second load.
#[test]
fn load_2_a_verification_does_not_wait_for_a_node_whose_reads_hang() {
    for seed in 0..6 {
        let mut job = requeued(seed, |_| ());
        assert!(job.world.damage_checkpoint(30));
        job.world.hang_reads(3 + seed as usize % 3, Micros::MAX / 2);
        job.seal();
        let sealed = job.world.now();
        assert_eq!(resume(&mut job), 20, "seed={seed}");
        assert!(job.world.now() < sealed + 70 * SECOND, "seed={seed}");
    }
}

/// The final digests take longer than retention needs to find the damage.
#[test]
fn ckpt_4_a_damaged_last_checkpoint_is_saved_again_whoever_leads() {
    for seed in 0..4 {
        let (pauses_leader, stops_early) = (seed % 2 == 1, seed % 4 >= 2);
        let steps = if stops_early { 100 } else { 20 };
        let settings = Settings {
            steps,
            save_every: 10,
            keep_latest_k: 1,
            ..endless(4, Sharding::Replicated)
        };
        let mut job = Script::new(seed, Settings { max_nodes: 2, ..settings });
        job.world.stop_early_at(Step(20));
        job.world.set_exact_length(Phase::Finishing, 5 * SECOND);
        job.world.set_exact_length(Phase::Loading, SECOND);
        job.until(|job| job.world.damage_checkpoint(20));
        job.event(|event| matches!(event, Event::CheckpointDistrusted { .. }).then_some(()));
        if pauses_leader {
            let leader = job.world.leaders()[0];
            job.world.stop_agent(leader, job.world.now() + 3 * SECOND);
        }
        job.until(|job| job.world.is_finished());
        let saved = job.world.load_checkpoint(job.world.state().unwrap(), Step(20));
        assert_eq!(saved.map(|history| history.steps()), Ok(20), "seed={seed}");
    }
}
