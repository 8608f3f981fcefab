//! Worlds with a `checkpoint.command` (CMD-1).

use layouts::Sharding;
use world::{Random, Settings, World};

use crate::{
    END, Injector, Scenario, check,
    faults::Faults,
    invariants,
    scripted::{SECOND, endless},
    seeds, timeouts,
};

fn scenario(seed: u64, nodes: usize, mut faults: Injector) -> Scenario {
    let mut random = Random::new(seed);
    let settings = Settings {
        steps: 90,
        save_every: random.pick(&[2, 7, 15]).expect("a choice"),
        keep_latest_k: random.range(1, 3) as u32,
        ..endless(nodes, Sharding::Replicated)
    };
    let longest = random.pick(&[SECOND / 2, 2 * SECOND, 6 * SECOND]).expect("a choice");
    let about = format!("{settings:?}, commands of up to {longest} us");
    let mut world = World::new(seed, settings, timeouts());
    world.enable_commands(longest, 10);
    let mut invariants = invariants::safety();
    invariants.push(invariants::commands());
    let faults = move |world: &mut World| if world.is_finished() { None } else { faults(world) };
    Scenario { world, about, faults: Box::new(faults), invariants, end: 2 * END }
}

/// Kills, partitions, stops, new eras and failing storage.
fn storm(seed: u64) -> Scenario {
    let mut faults = Faults::new(seed, 18 * SECOND);
    scenario(seed, 3 + seed as usize % 2, Box::new(move |world| faults.turn(world)))
}

/// A scheduler signals the leader's command, and up to a second later its agent.
fn preemption(seed: u64) -> Scenario {
    let (mut random, mut signalled, mut next) = (Random::new(!seed), None, 3 * SECOND);
    let faults = move |world: &mut World| {
        (0..world.nodes()).for_each(|node| world.bring_back(node));
        if world.now() < next {
            return None;
        }
        if let Some(node) = signalled.take() {
            next = u64::MAX;
            world.drain(node);
            return Some(format!("{} gets SIGTERM", world.name(node)));
        }
        let leader = *world.leaders().first()?;
        world.terminate_command(leader, !seed.is_multiple_of(4)).then_some(())?;
        (signalled, next) = (Some(leader), world.now() + random.range(0, SECOND));
        Some(format!("the command of {} gets SIGTERM", world.name(leader)))
    };
    scenario(seed, 1 + seed as usize % 3, Box::new(faults))
}

#[test]
fn cmd_1_every_checkpoint_gets_its_command_despite_failures() {
    check(storm, seeds(0..40));
}

#[test]
fn cmd_1_a_command_that_is_preempted_with_its_node_stays_due() {
    check(preemption, seeds(0..12));
}
