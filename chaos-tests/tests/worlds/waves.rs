//! Worlds in which notices come in waves, and each node's transfers share its link. A wave may come
//! during an upload, or just after a silent loss. A save takes a tenth of a notice to three notices.

use layouts::Sharding;
use world::{Micros, Random, Volume};

use crate::{
    Scenario, check, check_without_excuses,
    notices::four_nodes,
    scripted::{SECOND, Script},
    seeds,
    sized_fleet::{Action, Setup, one_of},
};

fn scenario(seed: u64) -> Scenario {
    let mut random = Random::new(seed ^ 0x3a7e5);
    let nodes = one_of(&mut random, &[2, 3, 3, 4, 4, 4, 5]);
    let mut setup = Setup::new(nodes, &mut random);
    let settings = &mut setup.settings;
    if settings.sharding == Sharding::Replicated && random.percent(75) {
        settings.sharding = Sharding::Zero3;
    }
    settings.min_nodes = if random.percent(60) { 1 } else { random.range(1, nodes as u64) as u32 };
    let step = one_of(&mut random, &[1, 1, 1, 5, 5, 5, 5, 20, 60]) * SECOND;
    settings.step_micros = step;
    setup.first_step = if step > 5 * SECOND { 1 } else { 2 };

    let notice = one_of(&mut random, &[20, 30, 30, 30, 30, 30, 30, 120]) * SECOND;
    let save_time = notice * one_of(&mut random, &[1, 1, 2, 2, 3, 3, 4, 5, 5, 8, 15, 30]) / 10;
    let save = save_time * nodes as u64 * u64::from(settings.parallel.tensor);
    // The link is as slow as the storage, or much faster.
    let transfer = save / one_of(&mut random, &[1, 2, 4, 10, 10, 40]);
    let room = one_of(&mut random, &[200, 100, 100, 100, 50, 0]);
    setup.limits.volume = Volume { transfer, save, room };
    setup.limits.connect = one_of(&mut random, &[0, 0, 3 * SECOND]);

    let mut at = random.range(0, step);
    if random.percent(35) {
        settings.save_every = (2 * save_time / step).max(2);
        setup.first_step = settings.save_every;
        at = random.range(0, save_time);
    }
    let mut left = nodes;
    if nodes > 2 && random.percent(20) {
        setup.agenda.push((at, wave(1, 0)));
        at += random.range(0, 5 * SECOND);
        left -= 1;
    }
    for number in 0..3 {
        // Often, a wave spares one node, and the next wave takes it.
        let usual = if number == 0 { (left - 1).max(1) } else { left };
        let count = if random.percent(35) { usual } else { random.range(1, left as u64) as usize };
        setup.agenda.push((at, wave(count, notice)));
        at += random.range(SECOND, notice / 2);
        left -= count;
        if left == 0 || random.percent(35) {
            break;
        }
    }
    setup.ends_early = random.percent(90);
    setup.scenario(seed, "STOP-3")
}

fn wave(count: usize, notice: Micros) -> Action {
    Action::Wave { count, notice, spread: SECOND, signals: false, absence: 20 * SECOND }
}

#[test]
fn stop_5_waves_of_notices_lose_no_step_that_the_links_could_keep() {
    check(scenario, seeds(0..8));
}

/// All nodes are warned while the mesh shrinks after a silent loss and a first notice.
#[test]
fn stop_3_a_node_that_was_just_dropped_takes_part_in_the_last_save() {
    check(scenario, [114]);
    check_without_excuses(scenario, 21_164);
}

/// A wave aborts the resharding that follows a silent loss, and there is no time for two transfers.
#[test]
fn stop_3_a_save_that_must_reshard_hands_over_in_the_same_transfer() {
    check(scenario, [51_034, 51_267]);
}

/// Two replicas of two shards have no memory for copies. One node stays, and a second one arrives.
#[test]
fn stop_3_a_newcomer_takes_the_shard_that_the_staying_nodes_lack() {
    check(scenario, [346]);
}

/// The same with two replicas of two pipeline stages.
#[test]
fn stop_3_a_newcomer_takes_the_stage_that_the_staying_nodes_lack() {
    let scenario = |seed| {
        let mut setup = four_nodes(3, 30 * SECOND);
        setup.settings.sharding = Sharding::Replicated;
        (setup.settings.parallel.stages, setup.settings.parallel.layers) = (2, 32);
        setup.limits.volume.room = 0;
        setup.agenda.push((5 * SECOND, Action::Join));
        setup.scenario(seed, "STOP-3")
    };
    check(scenario, 0..6);
}

/// All nodes of a pipeline are warned, and replacements of another size arrive at once.
#[test]
fn stop_3_replacements_of_another_size_get_all_stages() {
    let scenario = |seed| {
        // The stages, the warned nodes, and the workers on each replacement.
        let (stages, nodes, slots) = [(2, 2, 2), (4, 4, 4), (2, 4, 2)][seed as usize % 3];
        let mut setup = four_nodes(nodes, 30 * SECOND);
        (setup.settings.nodes, setup.settings.max_nodes, setup.settings.min_nodes) = (nodes, 8, 1);
        setup.settings.sharding = Sharding::Replicated;
        (setup.settings.parallel.stages, setup.settings.parallel.layers) = (stages, 32);
        setup.limits.volume.room = 0;
        setup.agenda.extend([(4 * SECOND, Action::Resize(slots)), (5 * SECOND, Action::Join)]);
        setup.scenario(seed, "STOP-3")
    };
    check(scenario, 0..6);
}

/// All nodes get 120 s, and a save takes 72 s. An older upload has most of that time ahead of it.
#[test]
fn stop_3_the_last_save_replaces_an_upload_that_would_make_it_late() {
    check(scenario, [188]);
    // Here a handover would slow the last save down, so the older upload must go on.
    check_without_excuses(scenario, 730_210);
}

/// Drains the node `seed` 10 s into the upload of step 10, which takes a minute.
fn drain_during_upload(seed: u64) -> Script {
    let mut setup = four_nodes(0, 0);
    setup.settings.save_every = 10;
    let mut job = Script::new(seed, setup.settings.clone());
    job.world = setup.world(seed);
    job.train(10);
    job.wait(10 * SECOND);
    job.world.drain(seed as usize);
    job
}

#[test]
fn stop_5_a_drained_node_does_not_wait_for_an_upload_that_stands_still() {
    for seed in 0..4 {
        let mut job = drain_during_upload(seed);
        job.wait(20 * SECOND);
        assert_eq!(job.exits, [], "seed={seed}");
        let until = job.world.now() + 600 * SECOND;
        (0..4).for_each(|node| job.world.hang_folder(node, until));
        job.wait(30 * SECOND);
        assert_eq!(job.exits, [(seed as usize, "Left".into())]);
    }
}

#[test]
fn stop_5_a_drained_node_hands_over_and_then_finishes_its_upload() {
    for seed in 0..4 {
        let mut job = drain_during_upload(seed);
        job.until(|job| !job.exits.is_empty());
        assert_eq!(job.exits, [(seed as usize, "Left".into())]);
        let state = job.world.state().expect("a job");
        assert!(state.checkpoints.contains_key(&job_types::Step(10)), "seed={seed}");
        assert!(job.mesh().len() == 3 && job.applied > 30, "seed={seed}: step {}", job.applied);
    }
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_stop_5_more_waves() {
    check(scenario, 8..1_000);
}

/// A save takes 11 s on four nodes, and 44 s on the one that is warned last and trains on alone.
#[test]
fn stop_5_nodes_that_have_handed_over_finish_their_upload() {
    let scenario = |seed| {
        let mut setup = four_nodes(3, 30 * SECOND);
        setup.settings.min_nodes = 1;
        setup.limits.volume = Volume { transfer: SECOND, save: 44 * SECOND, room: 100 };
        setup.agenda.push((7 * SECOND, wave(1, 30 * SECOND)));
        setup.ends_early = true;
        setup.scenario(seed, "STOP-3")
    };
    check(scenario, 0..3);
}

/// A periodic upload of a minute loses one of its nodes.
#[test]
fn save_1_the_other_nodes_stop_an_upload_that_has_lost_a_writer() {
    let scenario = |seed| {
        let mut setup = four_nodes(1, 0);
        (setup.settings.save_every, setup.first_step) = (10, 12);
        setup.agenda = vec![(0, wave(1, 0))];
        setup.scenario(seed, "STOP-3")
    };
    // These seeds save in the background.
    check(scenario, 1..3);
}

/// After a loss, the mesh has no place for one of three holders. The one that stays must get it.
#[test]
fn stop_3_the_holder_that_stays_takes_part_in_the_save() {
    check(scenario, [740_350, 742_704]);
}

/// A save must reshard. While its plan waits for a transfer, the only node that stays is warned too.
#[test]
fn stop_3_a_save_hands_nothing_over_to_a_node_that_was_warned_meanwhile() {
    check(scenario, [752_329, 760_482]);
}

/// The job waits a minute for the only copy of a shard, whose node has vanished during an upload.
#[test]
fn save_1_an_upload_ends_while_the_job_waits_for_a_silent_holder() {
    check(scenario, [70_586, 760_153]);
}
