//! Worlds in which any share of a fleet gets a preemption notice, shorter or longer than a save,
//! while some nodes' storage refuses, hangs or is slow. A second wave may follow.

use job::{
    overview::{Condition, Overview},
    vocabulary::Event,
};
use layouts::Sharding;
use world::{Access, Inheritance, Micros, Random, Settings, Volume};

use crate::{
    Scenario, check,
    invariants::Limits,
    scripted::{SECOND, Script, endless},
    seeds,
    sized_fleet::{Action, Setup, StorageFault, one_of},
};

fn scenario(seed: u64) -> Scenario {
    let mut random = Random::new(seed ^ 0x407_1ce5);
    let nodes = one_of(&mut random, &[2, 3, 4, 4, 4, 4, 4, 5, 5, 5, 6, 8]);
    let mut setup = Setup::new(nodes, &mut random);
    let settings = &mut setup.settings;
    // Replicas survive almost any wave, so most of these jobs are sharded.
    if settings.sharding == Sharding::Replicated && random.percent(75) {
        settings.sharding = Sharding::Zero3;
    }
    settings.min_nodes = if random.percent(15) { 1 } else { random.range(1, nodes as u64) as u32 };
    let step = one_of(&mut random, &[1, 1, 1, 5, 5, 5, 20, 60]) * SECOND;
    settings.step_micros = step;
    setup.first_step = if step > 5 * SECOND { 1 } else { 2 };
    let mut at = random.range(0, step);
    if random.percent(30) {
        settings.save_every = (20 * SECOND / step).max(2);
        setup.first_step = settings.save_every;
        at += random.range(0, 30 * SECOND);
    }
    let ranks = nodes as u64 * u64::from(settings.parallel.tensor);
    let first = wave(nodes, &mut random);
    // If no node stays, a save that outlasts the notice leaves nothing to judge.
    let seconds: &[u64] = match first {
        Action::Wave { count, .. } if count == nodes => &[1, 1, 3, 3, 8, 8, 15, 45],
        _ => &[1, 8, 15, 45, 45, 90, 200, 200],
    };
    let save = one_of(&mut random, seconds) * SECOND * ranks;
    // A save uses the link too, so the link is never the slower one.
    let transfer = (one_of(&mut random, &[1, 1, 4, 4, 15, 40]) * SECOND).min(save);
    let room = one_of(&mut random, &[200, 200, 100, 100, 100, 100, 75, 50, 30, 0]);
    setup.limits.volume = Volume { transfer, save, room };
    setup.limits.connect = one_of(&mut random, &[0, 0, 3 * SECOND]);

    let lead = one_of(&mut random, &[0, 0, 3 * SECOND, 20 * SECOND]);
    if let Action::Wave { notice, absence, .. } = first
        && random.percent(40)
    {
        // The faults outlast the notice, and some also the wait for replacements.
        let repair = if random.percent(75) { absence / 2 } else { absence * 2 };
        let length = lead + notice + 2 * SECOND + repair;
        let fault = storage_fault(&mut random);
        let count = if random.percent(60) { 1 } else { random.range(1, nodes as u64) as usize };
        let offset = random.range(0, nodes as u64 - 1) as usize;
        let faults = (0..count).map(|node| Action::Break((node + offset) % nodes, fault, length));
        setup.agenda.extend(faults.map(|fault| (at, fault)));
        at += lead;
    }
    setup.agenda.push((at, first));
    if random.percent(25) {
        let later = one_of(&mut random, &[10, 40, 150]) * SECOND;
        setup.agenda.push((at + random.range(SECOND, later), wave(nodes, &mut random)));
    }
    // The wait for silent nodes and replacements takes most of a world's time.
    setup.ends_early = random.percent(75);
    setup.scenario(seed, "STOP-3")
}

fn wave(nodes: usize, random: &mut Random) -> Action {
    let count = match random.range(0, 4) {
        0 => nodes,
        1 | 2 => nodes - 1,
        _ => random.range(1, nodes as u64) as usize,
    };
    let seconds = match random.range(0, 19) {
        0 => 0,
        1 | 2 => 15,
        3..=7 => 120,
        _ => 30,
    };
    Action::Wave {
        count,
        notice: seconds * SECOND,
        spread: one_of(random, &[0, SECOND]),
        signals: random.percent(30),
        absence: one_of(random, &[6, 20, 40]) * SECOND,
    }
}

fn storage_fault(random: &mut Random) -> StorageFault {
    use StorageFault::*;
    let slow = Slow(random.range(3 * SECOND, 15 * SECOND));
    one_of(random, &[Refuses(Access::Failing), Refuses(Access::ReadOnly), Hangs, slow])
}

#[test]
fn stop_3_a_notice_loses_no_step_that_could_be_kept() {
    check(scenario, seeds(0..8));
}

/// 44: the layout has no place for the only node that stays. 65: that node cannot write.
#[test]
fn stop_3_pinned() {
    check(scenario, [44, 65]);
    // During the stop, a new leader has not yet heard the only node that holds the state.
    check(scenario, [790]);
    // Ordinary copies fill the memory of the nodes that stay.
    check(scenario, [412, 567]);
    // The notices come a second apart.
    check(scenario, [700_075]);
    // The node that stays is a standby with a part of the state.
    check(scenario, [700_678]);
    // A save that cannot complete holds up the next one.
    check(scenario, [700_655, 710_099]);
    // The nodes that stay already hold every shard.
    check(scenario, [710_743]);
    // Only a save that includes joiners ends in time.
    check(scenario, [710_251, 710_955, 733_130]);
    // Slow or hung storage is found within seconds, and on all nodes together.
    check(scenario, [730_225, 731_299, 731_414, 732_741]);
    // The ranks of a save vanish, and standbys hold its state.
    check(scenario, [730_281, 732_761]);
    // The notice comes during a resharding.
    check(scenario, [730_935]);
    // The same, and the nodes that stay hold every old shard only with their standbys.
    check(scenario, [751_220]);
    // Replacements take the job for dead, because its storage is slow or fails.
    check(scenario, [731_179, 732_560, 734_942]);
    // The node that stays has handed its own shards to the only writer.
    check(scenario, [732_791]);
    // No rank can write, and the layout has no place for the standby that can.
    check(scenario, [921_605]);
    // A lone survivor is still uploading when the next wave comes.
    check(scenario, [930_037]);
    // The writers already hold the shard of a node whose storage hangs.
    check(scenario, [962_202]);
    // After the running step, there would be no time to hand over from slow writers and to save.
    check(scenario, [5_121]);
    // A joiner gets a notice before its shard, and then the only holder does.
    check(scenario, [750_171]);
    // OBS-3: two rollbacks in one incident, an era without a log, and two loads without a failure.
    check(scenario, [700_227, 842, 710_340]);
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_stop_3_more_notices() {
    check(scenario, 8..1_000);
}

/// Four FSDP nodes with ample memory, of which the job needs two. A save takes 60 s on its bucket.
pub(crate) fn four_nodes(count: usize, notice: Micros) -> Setup {
    let volume = Volume { transfer: 4 * SECOND, save: 240 * SECOND, room: 100 };
    let settings = Settings { min_nodes: 2, step_micros: SECOND, ..endless(4, Sharding::Zero3) };
    let wave = Action::Wave { count, notice, spread: 0, signals: false, absence: 10 * SECOND };
    Setup {
        settings,
        limits: Limits { volume, connect: 0, latency: 100_000 },
        is_bucket: true,
        reports_model: false,
        first_step: 6,
        ends_early: false,
        agenda: vec![(SECOND / 2, wave)],
    }
}

#[test]
fn stop_3_three_of_four_nodes_hand_over_to_one_that_cannot_train_alone() {
    check(|seed| four_nodes(3, 15 * SECOND).scenario(seed, "STOP-3"), 0..3);
}

#[test]
fn stop_3_the_storage_of_one_node_does_not_hold_up_the_save_of_all() {
    let scenario = |seed: u64| {
        use StorageFault::*;
        let fault = [Refuses(Access::Failing), Hangs, Slow(14 * SECOND)][seed as usize % 3];
        let mut setup = four_nodes(4, 30 * SECOND);
        setup.limits.volume.save = 8 * SECOND;
        setup.ends_early = true;
        setup.agenda.push((0, Action::Break(seed as usize / 3, fault, 60 * SECOND)));
        setup.scenario(seed, "STOP-3")
    };
    // The first node leads.
    check(scenario, 0..6);
}

/// The notice comes during a periodic upload of 50 s. A handover would take longer than the notice.
#[test]
fn stop_3_a_handover_does_not_displace_a_save_that_waits_for_an_upload() {
    let scenario = |seed: u64| {
        let mut setup = four_nodes(3, 120 * SECOND);
        setup.settings.step_micros = 30 * SECOND;
        setup.settings.save_every = 3;
        setup.first_step = 6;
        setup.limits.volume = Volume { transfer: 200 * SECOND, save: 200 * SECOND, room: 100 };
        setup.limits.connect = 100 * SECOND;
        setup.ends_early = true;
        setup.agenda[0].0 = (32 + 3 * seed) * SECOND;
        setup.scenario(seed, "STOP-3")
    };
    check(scenario, 0..4);
}

#[test]
fn stop_3_state_that_was_handed_over_is_not_resharded_onto_too_few_gpus() {
    let mut setup = four_nodes(3, 0);
    setup.settings.min_nodes = 4;
    setup.limits.volume.save = 800 * SECOND;
    let mut job = Script::new(0, setup.settings.clone());
    job.world = setup.world(0);
    job.world.set_hardware(setup.hardware(0.6));
    job.train(3);
    job.wait(10 * SECOND);
    job.events.clear();
    (1..4).for_each(|node| job.world.preempt(node, (15 + 15 * node as u64) * SECOND));
    job.wait(15 * SECOND);
    for node in 1..4 {
        job.wait(15 * SECOND);
        job.world.vanish(node);
    }
    let step = job.applied;
    for event in &job.events {
        if let Event::Planned { mesh, .. } = event {
            assert!([0, 4].contains(&mesh.len()), "{event:?}");
        }
    }
    (1..4).for_each(|node| job.world.replace(node, Inheritance::default()));
    assert_eq!(job.seal(), step);
}

#[test]
fn obs_3_the_steps_that_vanish_with_all_nodes_are_reported() {
    check(|seed| four_nodes(4, 0).scenario(seed, "STOP-3"), 0..2);
}

#[test]
fn stop_4_a_signal_to_a_waiting_replacement_stops_no_job() {
    for seed in seeds(0..4).take(200) {
        let mut random = Random::new(seed);
        let nodes = random.range(2, 4) as usize;
        let mut setup = Setup::new(nodes, &mut random);
        setup.settings.min_nodes = nodes as u32;
        let mut job = Script::new(seed, setup.settings.clone());
        job.world = setup.world(seed);
        job.train(3);
        let end = |job: &mut Script, nodes: std::ops::Range<usize>| {
            let mut running = Vec::from_iter(nodes);
            job.until(|job| {
                if let Some(at) = running.iter().position(|node| job.world.agent(*node).is_none()) {
                    job.world.vanish(running.remove(at));
                }
                running.is_empty()
            });
            let overview = Overview::of(job.world.state().expect("a job"));
            (overview.condition, overview.capacity.wanted as usize)
        };
        (0..nodes).for_each(|node| job.world.preempt(node, 30 * SECOND));
        assert_eq!(end(&mut job, 0..nodes), (Condition::Preempted, nodes), "seed={seed}");

        let replacements = nodes..nodes + random.range(1, nodes as u64 - 1) as usize;
        (0..replacements.len()).for_each(|node| job.world.replace(node, Inheritance::default()));
        job.until(|job| replacements.clone().all(|node| job.world.is_member(node)));
        job.wait(random.range(0, 15 * SECOND));
        replacements.clone().for_each(|node| job.world.drain(node));
        let (condition, wanted) = end(&mut job, replacements);
        assert_eq!(wanted, nodes, "seed={seed}: the job is {condition:?}");
    }
}
