//! GRAY-3: worlds with default timeouts, steps of 20 to 100 s and slow mesh changes, in which
//! members pause, crash or vanish.

use std::{cell::Cell, rc::Rc};

use job::activity::Phase;
use layouts::Sharding;
use world::{Micros, Process, Random, Settings, World};

use crate::{
    Scenario, check,
    invariants::{self, Loss},
    scripted::{SECOND, endless},
    seeds,
    spot::default_timeouts,
};

const PAUSE: Micros = 2 * SECOND;
const STEPS: u64 = 3;

/// A job with room for one more node, and the length of its step.
fn slow_job(seed: u64, random: &mut Random, fewest_nodes: u64) -> (World, Micros) {
    let nodes = random.range(fewest_nodes, 6) as usize;
    let sharding = random.pick(&[Sharding::Replicated, Sharding::Zero3]).expect("a choice");
    let settings = Settings {
        min_nodes: random.range(1, nodes as u64 - 1) as u32,
        max_nodes: nodes as u32 + 1,
        steps: STEPS,
        ..endless(nodes, sharding)
    };
    let step = random.range(20, 100) * SECOND;
    let mut world = World::new(seed, settings, default_timeouts());
    world.peer_copies = true;
    world.set_slots(random.range(1, 2) as u32);
    world.enable_idle_timeouts();
    world.set_exact_length(Phase::Computing, step);
    world.set_exact_length(Phase::Starting, random.range(2, 5) * SECOND);
    world.set_exact_length(Phase::Connecting, random.range(6, 15) * SECOND);
    world.set_exact_length(Phase::Resharding, random.range(1, 5) * SECOND);
    (world, step)
}

fn has_applied(world: &World, step: u64) -> bool {
    world.workers().iter().any(|worker| worker.state.is_some() && worker.step().0 >= step)
}

/// Pauses a worker, an agent, a node or the leader's node.
fn pause(world: &mut World, random: &mut Random) -> Option<String> {
    let node = match random.percent(30) {
        true => *world.leaders().first()?,
        false => random.range(0, world.nodes() as u64 - 1) as usize,
    };
    let workers = Vec::from_iter(world.workers_on(node).into_iter().map(Process::Worker));
    let processes = match random.range(0, 3) {
        0 => vec![random.pick(&workers)?],
        1 => vec![Process::Agent(node)],
        _ => [vec![Process::Agent(node)], workers].concat(),
    };
    for process in &processes {
        world.pause(*process, world.now() + PAUSE);
    }
    Some(format!("pause {processes:?} on {}", world.name(node)))
}

/// Pauses come in any step, the first included. In half of the worlds, a node joins meanwhile.
fn pauses(seed: u64) -> Scenario {
    let mut random = Random::new(seed ^ 0x9a05e);
    let (world, step) = slow_job(seed, &mut random, 2);
    let mut joins = random.percent(50);
    let mut due = None;
    let faults = move |world: &mut World| {
        if due.is_none() && has_applied(world, 0) {
            due = Some(world.now() + random.range(0, step));
        }
        if joins && has_applied(world, 1) {
            joins = false;
            world.add_node();
        }
        if world.now() < due? {
            return None;
        }
        due = Some(world.now() + random.range(15 * SECOND, 15 * SECOND + step));
        pause(world, &mut random)
    };
    Scenario {
        world,
        about: format!("steps of {} s", step / SECOND),
        faults: Box::new(faults),
        invariants: invariants::of_short_pauses(),
        end: 600 * SECOND,
    }
}

/// One loss in the second step.
fn one_loss(seed: u64, loss: Loss) -> Scenario {
    let mut random = Random::new(seed ^ 0x1055);
    let (world, step) = slow_job(seed, &mut random, 3);
    let lost_at = Rc::new(Cell::new(None));
    let invariants = invariants::of_one_loss(loss, &lost_at);
    let mut due = None;
    let faults = move |world: &mut World| {
        if due.is_none() && has_applied(world, 1) {
            due = Some(world.now() + random.range(SECOND, step));
        }
        if world.now() < due? || lost_at.get().is_some() {
            return None;
        }
        lost_at.set(Some(world.now()));
        let node = random.range(0, world.nodes() as u64 - 1) as usize;
        match loss {
            Loss::WorkerCrash => world.kill_worker(node),
            Loss::SilentDeath => world.vanish(node),
        }
        Some(format!("{loss:?} on {}", world.name(node)))
    };
    Scenario {
        world,
        about: format!("steps of {} s", step / SECOND),
        faults: Box::new(faults),
        invariants,
        end: 600 * SECOND,
    }
}

// A world lasts for minutes, so these tests take only some of the seeds.

#[test]
fn gray_3_a_short_pause_abandons_no_long_step() {
    check(pauses, seeds(0..54).step_by(9));
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_gray_3_more_short_pauses() {
    check(pauses, (54..200).step_by(9));
}

#[test]
fn gray_3_a_restarted_worker_costs_one_mesh_change() {
    check(|seed| one_loss(seed, Loss::WorkerCrash), seeds(0..87).step_by(29));
}

#[test]
fn gray_3_the_wait_for_a_silent_node_is_short() {
    check(|seed| one_loss(seed, Loss::SilentDeath), seeds(0..87).step_by(29));
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_gray_3_more_losses() {
    check(|seed| one_loss(seed, Loss::WorkerCrash), (87..200).step_by(29));
    check(|seed| one_loss(seed, Loss::SilentDeath), (87..200).step_by(29));
}
