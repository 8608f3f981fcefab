//! Preemption notices with a deadline (STOP-1), and checkpoints by time.

use job::{activity::Phase, vocabulary::Event};
use layouts::Sharding;
use world::Settings;

use crate::scripted::{SECOND, Script, endless};

/// Gives nodes their notices, in seconds, as a step of 20 to 40 s begins. Each node must exit
/// in time without losing a step. Returns how many more steps were completed.
fn steps_after(seed: u64, notices: &[u64]) -> u64 {
    let settings = Settings {
        min_nodes: 3,
        save_every: 4,
        step_micros: 40 * SECOND,
        ..endless(3, Sharding::Zero3)
    };
    let mut job = Script::new(seed, settings);
    job.world.set_phase_length(Phase::Saving, 5 * SECOND);
    job.checkpoint();
    job.train(1);
    job.wait(SECOND);
    let (step, start) = (job.applied, job.world.now());
    notices.iter().enumerate().for_each(|(node, notice)| job.world.preempt(node, notice * SECOND));
    assert_eq!(job.checkpoint(), job.applied, "seed={seed}");
    let mut leaving: Vec<_> = notices.iter().enumerate().collect();
    job.until(|job| {
        leaving.retain(|(node, _)| job.world.runs(*node));
        let in_time = leaving.iter().all(|(_, notice)| job.world.now() < start + *notice * SECOND);
        assert!(in_time, "seed={seed}: {leaving:?}");
        leaving.is_empty()
    });
    job.applied - step
}

#[test]
fn stop_1_a_step_is_finished_only_if_the_deadline_leaves_time_for_it() {
    for seed in 0..6 {
        assert_eq!(steps_after(seed, &[120]), 1, "seed={seed}");
        assert_eq!(steps_after(seed, &[120, 120, 120]), 1, "seed={seed}");
        assert_eq!(steps_after(seed, &[15]), 0, "seed={seed}");
        assert_eq!(steps_after(seed, &[15, 120]), 0, "seed={seed}");
    }
}

#[test]
fn stop_1_signals_that_come_a_moment_apart_are_followed_by_a_save_without_resharding() {
    for seed in 0..24 {
        let min_nodes = 1 + seed as u32 % 3;
        let settings =
            Settings { min_nodes, step_micros: 30 * SECOND, ..endless(4, Sharding::Zero3) };
        let mut job = Script::new(seed, settings);
        job.until(|job| job.mesh().len() == 4);
        job.train(2);
        job.wait(SECOND);
        let mesh = job.mesh();
        job.events.clear();
        // Either all nodes leave, or just too many.
        let leavers = if seed % 2 == 0 { 4 } else { 5 - min_nodes as usize };
        for node in 0..leavers {
            job.world.drain((node + seed as usize) % 4);
            job.wait(SECOND / 4);
        }
        let is_seal = |event: &Event| matches!(event, Event::Sealed { .. });
        assert!(!job.events.iter().any(is_seal), "seed={seed}: a step takes at least 15 s");
        assert_eq!(job.seal(), job.applied, "seed={seed}");
        let job_state = job.world.state().expect("a job");
        let savers: Vec<_> = job_state.sealed_members.iter().map(|worker| &worker.node).collect();
        let before: Vec<_> = mesh.iter().map(|node| job.world.name(*node)).collect();
        assert_eq!(savers, before, "seed={seed}");
        assert_eq!(job.checkpoint(), job.applied, "seed={seed}");
    }
}

#[test]
fn checkpoints_keep_their_interval_while_every_rank_is_replaced() {
    for seed in 0..6 {
        let mut job = Script::new(seed, endless(3, Sharding::Replicated));
        job.world.set_save_interval(30 * SECOND);
        job.train(1);
        for _ in 0..3 {
            let previous = job.world.now();
            for node in 0..3 {
                job.wait(6 * SECOND);
                job.world.kill_worker(node);
            }
            let step = job.checkpoint();
            let seconds = (job.world.now() - previous) / SECOND;
            assert!((28..33).contains(&seconds), "seed={seed}: step {step} after {seconds} s");
        }
    }
}
