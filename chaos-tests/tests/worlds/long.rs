//! Worlds in which every phase takes between 1 ms and 30 min.
//!
//! The network works, so every incident must be one that was injected. Odd seeds get only
//! preemption notices, stops and joins. Even seeds also get kills and hangs.

use std::time::Duration;

use job::activity::Phase;
use settings::timeouts::Timeouts;
use world::{Micros, Random, Settings, World};

use crate::{BUDGET, Scenario, invariants, layout};

const LONGEST: Micros = 30 * 60 * 1_000_000;

const PHASES: [Phase; 11] = [
    Phase::Starting,
    Phase::Connecting,
    Phase::Initializing,
    Phase::Loading,
    Phase::Resharding,
    Phase::Computing,
    Phase::Applying,
    Phase::Saving,
    Phase::Validating,
    Phase::Finishing,
    Phase::Stopping,
];

#[derive(Clone, Copy, Debug)]
enum Fault {
    Notice,
    Return,
    StopJob,
    Join,
    KillWorker,
    KillAgent,
    Hang,
}

/// Heartbeats dominate the cost of a simulation, so the timeouts grow with the longest phase,
/// which still takes 2 to 12 step timeouts.
pub(crate) fn scenario(seed: u64) -> Scenario {
    with_timeouts(seed, |longest, random| {
        let budget = BUDGET.max(longest / random.pick(&[4, 4, 8, 24]).unwrap_or(4));
        (budget, budget * 2)
    })
}

pub(crate) fn with_default_timeouts(seed: u64) -> Scenario {
    with_timeouts(seed, |_, _| (BUDGET, Duration::from_secs(60)))
}

/// Roughly log-uniform, from 1 ms to `longest`.
fn span(random: &mut Random, longest: Micros) -> Micros {
    let halvings = random.range(0, u64::from((longest / 500).ilog2()));
    (longest >> halvings).max(1_000)
}

fn with_timeouts(seed: u64, limits: fn(Duration, &mut Random) -> (Duration, Duration)) -> Scenario {
    let mut random = Random::new(!seed);
    let (sharding, parallel) = layout(&mut random);
    let (nodes, steps) = (random.range(2, 6), random.range(3, 6));
    let min_nodes = parallel.team().max(random.range(1, nodes) as u32);
    let settings = Settings {
        nodes: nodes as usize,
        min_nodes: min_nodes
            .min(parallel.fit(sharding, nodes as u32, None).map_or(1, |mesh| mesh.ranks())),
        max_nodes: random.range(nodes, nodes + 1) as u32,
        micro_batches: Some(64),
        steps,
        save_every: random.range(2, 8),
        keep_latest_k: random.range(0, 2) as u32,
        sharding,
        parallel,
        step_micros: 0,
    };
    let lengths = PHASES.map(|phase| (phase, span(&mut random, LONGEST)));
    let sum = |of: &[Phase]| {
        lengths
            .iter()
            .filter(|(phase, _)| of.contains(phase))
            .map(|(_, length)| length)
            .sum::<Micros>()
    };
    let longest = lengths.iter().map(|(_, length)| *length).max().unwrap_or(0);
    let (budget, step) = limits(Duration::from_micros(longest), &mut random);
    let timeouts = Timeouts::derive(budget, step).expect("consistent timeouts");
    let about = format!("{settings:?} {lengths:?} budget {budget:?}");
    let mut world = World::new(seed, settings, timeouts);
    (world.max_peer_copies, world.peer_capacity) =
        [(2, u32::MAX), (1, u32::MAX), (2, 2)][seed as usize / 2 % 3];
    lengths.iter().for_each(|(phase, length)| world.set_phase_length(*phase, *length));

    let graceful = seed % 2 == 1;
    let cycle = sum(&PHASES) + 4 * budget.as_micros() as Micros;
    if random.percent(25) {
        world.set_save_interval(span(&mut random, cycle));
    }
    let mut script = script(&mut random, nodes as usize, cycle, graceful);
    let (trigger, mut origin) = (random.range(0, steps - 1), None);
    let faults = move |world: &mut World| {
        // The script starts at a step, or most jobs with short steps would finish before it.
        let reached = || {
            let state = world.state()?;
            world.rank(state.era, state.generation(), 0).filter(|rank| rank.step().0 >= trigger)
        };
        origin = origin.or_else(|| reached().map(|_| world.now()));
        let since = world.now() - origin?;
        let Some((_, fault, node)) = script.pop_if(|(at, ..)| *at <= since) else {
            (0..world.nodes())
                .filter(|_| script.is_empty())
                .for_each(|node| world.bring_back(node));
            return None;
        };
        match fault {
            Fault::Notice if random.percent(50) => {
                world.preempt(node, span(&mut random, 8 * budget.as_micros() as Micros))
            }
            Fault::Notice => world.drain(node),
            Fault::Return => world.bring_back(node),
            Fault::StopJob => world.stop_job(node),
            Fault::Join => world.add_node(),
            Fault::KillWorker => world.kill_worker(node),
            Fault::KillAgent => world.kill_agent(node, false),
            Fault::Hang => world.hang_worker(node),
        }
        Some(format!("{fault:?} {}", world.name(node)))
    };
    let abandoned = sum(&[
        Phase::Starting,
        Phase::Connecting,
        Phase::Computing,
        Phase::Validating,
        Phase::Finishing,
    ]);
    let notice = 8 * (sum(&PHASES) - abandoned) + (budget * 10 + step).as_micros() as Micros;
    Scenario {
        world,
        about,
        faults: Box::new(faults),
        invariants: invariants::of_long_world(graceful.then_some(notice)),
        end: 60 * cycle + 20 * timeouts.long_phase().as_micros() as Micros,
    }
}

/// Each episode strikes a set of nodes, each at its own offset. The last entry comes first.
fn script(
    random: &mut Random,
    nodes: usize,
    cycle: Micros,
    graceful: bool,
) -> Vec<(Micros, Fault, usize)> {
    use Fault::*;
    let kinds: &[Fault] = match graceful {
        true => &[Notice, Notice, Notice, Notice, StopJob, Join],
        false => &[KillWorker, KillAgent, Hang, Hang, Notice, Join],
    };
    let (mut script, mut at) = (Vec::new(), 0);
    for _ in 0..random.range(1, 3) {
        let fault = random.pick(kinds).unwrap_or(Notice);
        let (share, spread) = (random.range(20, 140), span(random, cycle));
        at += span(random, cycle);
        for node in 0..if matches!(fault, Join | StopJob) { 1 } else { nodes } {
            if random.percent(share) {
                let at = at + random.range(0, spread);
                script.push((at, fault, node));
                script.push((at + random.range(0, 2 * cycle), Return, node));
            }
        }
    }
    script.sort_by_key(|(at, ..)| std::cmp::Reverse(*at));
    script
}
