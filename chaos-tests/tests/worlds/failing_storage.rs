//! Worlds in which the checkpoint folder and the nodes' disks fill up, in any phase (STORE-1).

use job::{activity::Phase, state::JobState, vocabulary::Event};
use job_types::Step;
use layouts::Sharding;
use world::{Micros, Random, Settings, World};

use crate::{
    END, Scenario, invariants, layout,
    scripted::{SECOND, Script, endless},
    timeouts,
};

/// Outages follow each other until well after the last step, and nodes leave or stop meanwhile.
pub(crate) fn scenario(seed: u64) -> Scenario {
    let mut random = Random::new(seed ^ 0xd15c);
    let (sharding, parallel) = layout(&mut random);
    let nodes = random.range(u64::from(parallel.team()), 5) as usize;
    let settings = Settings {
        min_nodes: parallel.team(),
        parallel,
        steps: random.range(10, 40),
        save_every: random.range(3, 50),
        ..endless(nodes, sharding)
    };
    // Some trainers stop early, after a validation and on a step that they have just saved.
    let saves = settings.save_every / 8 + 1;
    let early_stop = (seed % 5 == 1).then_some(Step(saves * 2));
    let settings =
        Settings { save_every: early_stop.map_or(settings.save_every, |_| saves), ..settings };
    let mut world = World::new(seed, settings.clone(), timeouts());
    if let Some(step) = early_stop {
        world.stop_early_at(step);
        world.set_phase_length(Phase::Validating, SECOND);
    }
    let (about, mut next) =
        (format!("{settings:?}, early stop: {early_stop:?}"), random.range(0, 3 * SECOND));
    let faults = move |world: &mut World| {
        if world.now() < next {
            return None;
        }
        (0..nodes).for_each(|node| world.bring_back(node));
        let until = world.now() + random.range(SECOND / 10, 4 * SECOND);
        next = until + random.range(SECOND / 100, SECOND);
        if world.now() > 25 * SECOND {
            return None;
        }
        let (folder, disks) = (random.percent(70), random.pick(&[0, 0, 40, 100])?);
        let full: Vec<usize> = (0..nodes).filter(|_| random.percent(disks)).collect();
        full.iter().for_each(|node| world.fill_disk(*node, until));
        world.fill_folder(if folder { until } else { 0 });
        let (node, wish) = (random.range(0, nodes as u64 - 1) as usize, random.range(0, 9));
        match wish {
            0 => world.stop_job(node),
            1 | 2 => world.drain(node),
            _ => {}
        }
        Some(format!("full until {until}: folder {folder}, disks {full:?}; wish {wish} on {node}"))
    };
    Scenario {
        world,
        about,
        faults: Box::new(faults),
        invariants: invariants::of_failing_storage(),
        end: END,
    }
}

fn training(seed: u64, settings: Settings) -> Script {
    let nodes = settings.nodes;
    let mut job = Script::new(seed, settings);
    job.until(|job| job.mesh().len() == nodes);
    job.wait(2 * SECOND);
    job
}

#[test]
fn store_1_a_failed_save_is_shown_everywhere_and_repeated_before_the_next_is_due() {
    for seed in 0..3 {
        let mut job = training(seed, Settings { save_every: 100, ..endless(3, Sharding::Zero3) });
        job.world.fill_folder(Micros::MAX);
        job.until(|job| job.applied >= 120);
        for node in 0..3 {
            let error = job.world.storage_error(node).expect("an error");
            assert!(
                error.contains("was not saved") && error.contains("no storage space"),
                "{error}"
            );
        }
        job.world.heal();
        assert!((120..200).contains(&job.checkpoint()), "seed={seed}");
        job.until(|job| (0..3).all(|node| job.world.storage_error(node).is_none()));
    }
}

#[test]
fn store_1_a_node_without_a_disk_follows_new_plans_and_then_leaves_gracefully() {
    for full in 0..3 {
        let mut job = training(1, Settings { save_every: 10, ..endless(5, Sharding::Zero3) });
        job.world.fill_disk(full, Micros::MAX);
        job.world.kill_worker(4);
        let reached = job.applied;
        assert!(job.seal() >= reached);
        assert!(job.mesh().contains(&full));
        job.until(|job| job.world.storage_error(3).is_some());
        job.until(|job| !job.world.runs(full));
        let failure = |event: &Event| matches!(event, Event::Planned { failure: true, .. });
        assert!(!job.events.iter().any(failure), "{:?}", job.events);
    }
}

#[test]
fn store_1_a_node_without_a_disk_follows_a_new_leader() {
    for seed in 0..4 {
        let mut job = training(seed, endless(5, Sharding::Replicated));
        let leader = job.world.leaders()[0];
        let [full, other] = [1, 2].map(|offset| (leader + offset) % 5);
        job.world.fill_disk(full, Micros::MAX);
        job.world.kill_agent(leader, false);
        job.seal();
        job.world.kill_worker(other);
        job.seal();
        job.train(2);
        assert!(job.mesh().contains(&full), "seed={seed}");
    }
}

/// Whether the first node's worker has sent a final report.
fn has_finished(job: &Script) -> bool {
    job.world.soft_state(0).is_some_and(|state| state.contains("finished: Some"))
}

#[test]
fn store_1_a_save_that_fails_before_an_early_stop_is_repeated() {
    // Seed 0 saves synchronously, and seed 1 in the background.
    for seed in 0..2 {
        let mut job = Script::new(seed, Settings { save_every: 10, ..endless(3, Sharding::Zero3) });
        job.world.set_phase_length(Phase::Validating, 4 * SECOND);
        job.world.stop_early_at(Step(10));
        job.until(|job| job.applied == 9);
        let trained = job.world.state().map(JobState::generation);
        job.world.fill_folder(job.world.now() + 30 * SECOND);
        // Finishing may change the state, as the rest of a script does.
        job.wait(25 * SECOND);
        assert!(!has_finished(&job), "seed={seed}");
        let end = job.event(|event| match event {
            Event::JobFinished { report, .. } => Some(Ok(report.step)),
            Event::JobFailed { why, .. } => Some(Err(why)),
            _ => None,
        });
        assert_eq!(end, Ok(Step(10)), "seed={seed}");
        let state = job.world.state().expect("a job");
        assert_eq!(job.world.load_checkpoint(state, Step(10)).map(|saved| saved.steps()), Ok(10));
        // A callback may have changed the state, so no shard from before the stop is used.
        assert!(Some(state.checkpoints[&Step(10)].generation) > trained);
    }
}

#[test]
fn st_4_the_final_digests_wait_for_the_last_checkpoint() {
    let mut job = Script::new(1, Settings { steps: 3, ..endless(2, Sharding::Zero3) });
    job.until(|job| job.applied == 3);
    job.until(|job| (0..2).all(|node| job.world.costs(node).shards_written == 1));
    // The index cannot be written. A finish would take no time in this world.
    job.world.fill_folder(job.world.now() + SECOND / 2);
    job.wait(SECOND / 3);
    assert!(!has_finished(&job));
    assert_eq!(job.checkpoint(), 3);
    job.until(|job| job.world.is_finished());
}
