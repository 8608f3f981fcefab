//! GN-6: communicators for an announced change are created while the old mesh trains.

use job::{activity::Phase, vocabulary::Event};
use job_types::Generation;
use layouts::Sharding;
use world::{Micros, Random, Settings};

use crate::scripted::{SECOND, Script, endless};

/// Three nodes with room for a fourth. From now on, new communicators take 3 to 24 s.
fn training(seed: u64, in_background: bool, step_micros: Micros) -> Script {
    let sharding = [Sharding::Zero3, Sharding::Replicated][seed as usize % 2];
    let mut job = Script::new(seed, Settings { max_nodes: 4, step_micros, ..endless(3, sharding) });
    (job.world.connects_in_background, job.world.background_failures) = (in_background, 0);
    job.world.peer_copies = true;
    job.until(|job| job.mesh().len() == 3);
    job.train(3);
    job.world.set_phase_length(Phase::Connecting, 24 * SECOND);
    job
}

fn planned(job: &mut Script) -> Generation {
    job.event(|event| match event {
        Event::Planned { generation, .. } => Some(generation),
        _ => None,
    })
}

/// Trains in `generation`, and returns whether it took communicators from the background.
#[track_caller]
fn resumes(job: &mut Script, generation: Generation) -> bool {
    job.train(2);
    let state = job.world.state().expect("a job");
    assert_eq!(state.generation(), generation, "{:?}", job.events);
    job.world.connected_in_background(state.era, generation).expect("a backend")
}

#[test]
fn gn_6_the_old_mesh_trains_until_a_join_is_connected() {
    for (seed, in_background) in (0..4).flat_map(|seed| [(seed, true), (seed, false)]) {
        let mut job = training(seed, in_background, SECOND / 5);
        job.world.add_node();
        let (generation, before) = (planned(&mut job), job.applied);
        let steps = job.seal() - before;
        assert!(if in_background { steps >= 8 } else { steps <= 2 }, "seed={seed}: {steps}");
        assert_eq!(resumes(&mut job, generation), in_background, "seed={seed}");
    }
}

#[test]
fn gn_6_an_attempt_that_fails_on_some_ranks_costs_no_generation() {
    let outcomes = (0..12).map(|seed| {
        let mut job = training(seed, true, SECOND / 5);
        job.world.background_failures = 25;
        job.world.add_node();
        let generation = planned(&mut job);
        job.seal();
        resumes(&mut job, generation)
    });
    assert!(outcomes.filter(|in_background| !in_background).count() >= 4);
}

#[test]
fn gn_6_a_departure_connects_during_its_last_step_and_takes_no_further_one() {
    for seed in 0..4 {
        let mut job = training(seed, true, 2 * SECOND);
        job.world.drain(job.mesh()[1]);
        let (generation, before) = (planned(&mut job), job.applied);
        assert!(job.seal() <= before + 1, "seed={seed}");
        assert!(resumes(&mut job, generation), "seed={seed}");
    }
}

/// One node hears of a join late, so its rank begins a step that the others have stopped before.
#[test]
fn gn_6_a_rank_aborts_a_step_that_its_peers_have_stopped_before() {
    for seed in 0..4 {
        let mut job = training(seed, false, SECOND / 10);
        job.world.add_node();
        let generation = planned(&mut job);
        let began = job.world.now();
        let follower = (0..3).find(|node| !job.world.leaders().contains(node)).expect("a follower");
        job.world.stop_agent(follower, began + SECOND / 3);
        job.seal();
        // Otherwise the rank is blocked until the step timeout.
        assert!(job.world.now() < began + 2 * SECOND, "seed={seed}");
        resumes(&mut job, generation);
    }
}

#[test]
fn gn_6_neither_a_loss_nor_a_signal_waits_for_an_attempt() {
    for seed in 0..16 {
        let mut job = training(seed, true, SECOND / 5);
        job.world.set_phase_length(Phase::Connecting, 160 * SECOND);
        job.world.add_node();
        planned(&mut job);
        job.wait(Random::new(seed).range(0, 2 * SECOND));
        let (victim, began, applied) = (seed as usize / 2 % 4, job.world.now(), job.applied);
        if seed < 8 {
            job.world.destroy(victim)
        } else {
            job.world.drain(victim)
        }
        job.world.set_phase_length(Phase::Connecting, SECOND);
        assert!(job.seal() >= applied, "seed={seed}");
        // The attempt would take at least 14 s.
        assert!(job.world.now() < began + 8 * SECOND, "seed={seed}");
        job.until(|job| !job.world.runs(victim));
        job.train(2);
    }
}
