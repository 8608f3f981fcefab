//! Worlds whose job does not simply finish: it diverges (DIV-1), or is stopped (RES-1).

use dcp::folder::live;
use job::{failure::FailureKind, state::Phase, vocabulary::Event};
use job_types::{Step, divergence::Divergence};
use layouts::Sharding;
use world::{Random, Seen, Settings, World};

use crate::{
    END,
    scripted::{SECOND, Script, endless},
    settings, timeouts,
};

const SEEDS: u64 = 30;

fn world(seed: u64, random: &mut Random) -> World {
    let drawn = settings(random);
    let save_every = random.range(1, 4);
    let settings = Settings { nodes: 4, min_nodes: 4, max_nodes: 4, save_every, ..drawn };
    World::new(seed, settings, timeouts())
}

/// Runs until `done`. Nothing is wrong with any node, so none may be blamed.
fn run(world: &mut World, seed: u64, done: impl Fn(&Event) -> bool) {
    loop {
        world.step();
        assert!(world.now() < END, "seed={seed}\n{}", world.standing());
        for seen in world.observe() {
            let Seen::Fact { event, .. } = seen else { continue };
            let blames =
                matches!(event, Event::NodeEvicted { .. } | Event::Planned { failure: true, .. });
            assert!(!blames, "seed={seed}: {event:?}");
            if done(&event) {
                return;
            }
        }
    }
}

#[test]
fn div_1_a_diverged_job_fails_and_keeps_a_healthy_checkpoint() {
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let mut world = world(seed, &mut random);
        let first = random.range(12, 20);
        let divergence = Divergence { first: Step(first), last: Step(first + random.range(0, 19)) };
        world.diverge(divergence);
        run(&mut world, seed, |event| matches!(event, Event::JobFailed { .. }));
        let failed = Phase::Failed { why: divergence.to_string(), final_: true };
        assert_eq!(world.state().map(|job| &job.phase), Some(&failed), "seed={seed}");
        let kept: Vec<u64> = live(&world.ledger().expect("a ledger")).into_keys().collect();
        assert!(kept[0] + 1 < first, "seed={seed}: {kept:?} are kept, and {divergence}");
    }
}

/// The first eviction or job failure after all trainers have returned this error, and its kind.
fn outcome(kind: FailureKind, why: &str) -> (&'static str, Option<FailureKind>) {
    let mut world = world(0, &mut Random::new(0));
    world.fail_from(Step(9), kind, why);
    loop {
        world.step();
        assert!(world.now() < END, "{}", world.standing());
        for seen in world.observe() {
            let Seen::Fact { event, state, .. } = seen else { continue };
            let kind = event.failure_kind(&state);
            match event {
                Event::JobFailed { .. } => return ("the job fails", kind),
                Event::NodeEvicted { .. } => return ("a node is evicted", kind),
                _ => {}
            }
        }
    }
}

#[test]
fn div_1_the_kind_of_an_error_decides_and_its_text_does_not() {
    use FailureKind::{Diverged, Other, Script};
    let divergence = Divergence { first: Step(7), last: Step(9) };
    let text = divergence.to_string();
    for kind in [Diverged(divergence), Script] {
        assert_eq!(outcome(kind, "reworded"), ("the job fails", Some(kind)));
    }
    assert_eq!(outcome(Script, &text), ("the job fails", Some(Script)));
    for lookalike in [&text, "the script failed", "quarantined"] {
        assert_eq!(outcome(Other, lookalike), ("a node is evicted", Some(Other)));
    }
}

#[test]
fn res_1_a_stop_and_a_restart_blame_no_node() {
    check_stop_and_restart(0..8);
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_res_1_more_stops_and_restarts() {
    check_stop_and_restart(8..SEEDS);
}

fn check_stop_and_restart(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut random = Random::new(seed);
        let mut world = world(seed, &mut random);
        run(&mut world, seed, |event| matches!(event, Event::CheckpointCommitted { .. }));
        world.stop_job(random.range(0, 3) as usize);
        run(&mut world, seed, |event| matches!(event, Event::JobStopped { .. }));
        run(&mut world, seed, |event| matches!(event, Event::JobFinished { .. }));
    }
}

#[test]
fn val_1_a_validation_that_a_failure_interrupts_is_repeated() {
    let mut job = Script::new(1, Settings { min_nodes: 2, ..endless(3, Sharding::Replicated) });
    job.world.set_phase_length(job::activity::Phase::Validating, SECOND);
    job.until(|job| job.applied == 20);
    job.world.kill_worker(job.mesh()[0]);
    job.train(1);
    assert_eq!(Vec::from_iter(job.world.validated), Vec::from_iter((2..=20).step_by(2)));
}
