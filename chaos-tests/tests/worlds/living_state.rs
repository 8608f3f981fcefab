//! Worlds in which healthy nodes hold the newest state, or have room for it, but cannot write.

use layouts::Sharding;
use world::{Access, Random};

use crate::{
    Scenario, check,
    scripted::{SECOND, Script, endless},
    seeds,
    sized_fleet::{Action, Setup, StorageFault, one_of},
};

/// Half of the jobs have long steps, or a slow bucket.
fn draw_sizes(setup: &mut Setup, random: &mut Random) {
    setup.settings.step_micros = one_of(random, &[1, 1, 1, 1, 1, 5, 20, 60]) * SECOND;
    setup.limits.volume.save = one_of(random, &[4, 4, 4, 120]) * SECOND;
}

/// Only one node can write, which may be a new one. It then dies without a notice.
fn lone_writer(seed: u64) -> Scenario {
    let mut random = Random::new(seed ^ 0x104e);
    let nodes = random.range(2, 5) as usize;
    let mut setup = Setup::new(nodes, &mut random);
    setup.settings.min_nodes = random.range(1, nodes as u64) as u32;
    setup.settings.save_every = one_of(&mut random, &[25, 1_000_000]);
    let writer = random.range(0, nodes as u64) as usize;
    if writer == nodes {
        setup.settings.max_nodes += 1;
        setup.agenda.push((random.range(0, 10 * SECOND), Action::Join));
    }
    // On a bucket, a node tests its writes only once a minute.
    let longest = if setup.is_bucket { 90 * SECOND } else { 40 * SECOND };
    let death = random.range(longest / 3, longest);
    let repair = death + random.range(0, 20 * SECOND);
    let fault = StorageFault::Refuses(one_of(&mut random, &[Access::Failing, Access::ReadOnly]));
    let others = (0..nodes).filter(|node| *node != writer);
    setup.agenda.extend(others.map(|node| (0, Action::Break(node, fault, repair))));
    setup.agenda.push((death, Action::Vanish(writer)));
    setup.agenda.push((repair + random.range(0, 10 * SECOND), Action::Replace(writer)));
    draw_sizes(&mut setup, &mut random);
    setup.scenario(seed, "STORE-4")
}

/// A majority loses its uplink: it reaches neither the other nodes nor the storage, and trains on.
/// The minority is mostly too small to train.
fn idle_minority(seed: u64) -> Scenario {
    let mut random = Random::new(seed ^ 0x1d1e);
    let nodes = random.range(3, 6) as usize;
    let mut setup = Setup::new(nodes, &mut random);
    let minority = if nodes >= 5 { random.range(1, 2) } else { 1 };
    let fewest = if random.percent(80) { minority + 1 } else { 1 };
    setup.settings.min_nodes = random.range(fewest, nodes as u64 - minority) as u32;
    setup.settings.save_every = one_of(&mut random, &[15, 1_000_000]);
    let offset = random.range(0, nodes as u64 - 1) as usize;
    let order = Vec::from_iter((0..nodes).map(|node| (node + offset) % nodes));
    let (apart, majority) = order.split_at(minority as usize);
    // It ends before the job would give up the shards that only the minority holds (GRAY-1).
    let longest = one_of(&mut random, &[12, 25, 45]) * SECOND;
    let cut = random.range(4 * SECOND, longest);
    let outage = match random.range(0, 2) {
        0 => cut,
        1 => cut - random.range(0, 3 * SECOND),
        _ => cut + random.range(0, 10 * SECOND),
    };
    let at = random.range(0, 20 * SECOND);
    let fault = StorageFault::Refuses(Access::Failing);
    setup.agenda.push((at, Action::Partition(world::nodes(apart.iter().copied()), cut)));
    setup.agenda.extend(majority.iter().map(|node| (at, Action::Break(*node, fault, outage))));
    // The world goes on until both groups have had the time to meet.
    setup.agenda.push((at + cut.max(outage) + 15 * SECOND, Action::Repair(majority[0])));
    // OBS-3: the minority never learns how far a majority had come that dies meanwhile.
    if random.percent(15) {
        let death = at + random.range(2 * SECOND, cut);
        for &node in majority {
            setup.agenda.push((death, Action::Warn { node, notice: 0, signals: false }));
            setup.agenda.push((at + cut + SECOND, Action::Replace(node)));
        }
    }
    draw_sizes(&mut setup, &mut random);
    setup.scenario(seed, "STORE-5")
}

#[test]
fn store_4_healthy_nodes_keep_a_copy_of_a_lone_writer() {
    check(lone_writer, seeds(0..6));
}

#[test]
fn store_4_a_partner_that_can_write_again_takes_part_in_every_save() {
    let mut job = Script::new(0, endless(2, Sharding::Replicated));
    let has_leavers =
        |job: &mut Script| job.world.state().is_some_and(|of| !of.leavers().is_empty());
    job.train(20);
    job.world.set_access(1, Access::Failing);
    job.until(has_leavers);
    job.train(20);
    assert_eq!(job.mesh().len(), 2);
    job.world.set_access(1, Access::Works);
    job.wait(30 * SECOND);
    assert!(!has_leavers(&mut job), "its rank still skips a save while it writes another");
}

#[test]
fn store_5_an_idle_minority_displaces_no_newer_state() {
    check(idle_minority, seeds(0..8));
    // The network returns during the new group's first step, and the storage only after it.
    check(idle_minority, [900_447]);
    // Both groups have trained, and the old one still uploads when its storage returns.
    check(idle_minority, [230]);
    // OBS-3: a second node turns out not to write, while it sends the state to the only writer.
    check(idle_minority, [750_733]);
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_store_4_store_5_more_nodes_that_cannot_write() {
    check(lone_writer, 6..400);
    check(idle_minority, 8..800);
}
