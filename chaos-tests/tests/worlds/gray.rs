//! GRAY-1: worlds with default timeouts in which processes, links and disks are slow or silent.

use std::time::Duration;

use layouts::{Sharding, mesh::Parallel};
use settings::timeouts::Timeouts;
use world::{Cut, Micros, Process, Random, Settings, World, nodes};

use crate::{
    BUDGET, Scenario, check, invariants,
    scripted::{SECOND, Script, endless},
    seeds,
};

/// The sum of a world's faults. It stays below the time for which a job waits for a silent
/// holder of state. Starvation may take longer, because it is not silence.
const LONGEST_SILENCE: Micros = 45 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    PauseWorkers,
    PauseAgents,
    PauseNodes,
    Starve,
    NetworkDown,
    Partition,
    OneWay,
    Lossy,
    HangDisk,
    HangFolder,
    KillWorker,
    KillAgent,
}

fn only_gray(seed: u64) -> Scenario {
    scenario(seed, false)
}

pub(crate) fn with_kills(seed: u64) -> Scenario {
    scenario(seed, true)
}

fn scenario(seed: u64, kills: bool) -> Scenario {
    use Sharding::*;
    let mut random = Random::new(seed ^ 0x67a7);
    let nodes = random.range(1, 7);
    let slots = if random.percent(35) { random.range(2, 3) as u32 } else { 1 };
    let sharding = random.pick(&[Replicated, Replicated, Zero1, Zero3, Zero3]).expect("a choice");
    let shards = if sharding == Zero3 && random.percent(25) { 2 } else { 0 };
    let settings = Settings {
        nodes: nodes as usize,
        min_nodes: if random.percent(60) { 1 } else { random.range(1, nodes) as u32 },
        max_nodes: (nodes - u64::from(nodes > 3 && random.percent(20))) as u32,
        micro_batches: random.percent(50).then_some(64),
        steps: random.range(40, 60),
        save_every: random.pick(&[25, 1_000]).expect("a choice"),
        keep_latest_k: 2,
        sharding,
        parallel: Parallel { shards, ..Parallel::default() },
        step_micros: random.range(150_000, 600_000),
    };
    // HSDP uses whole groups of two ranks only.
    let usable = if shards == 2 { (settings.max_nodes & !1).max(1) } else { settings.max_nodes };
    let settings = Settings { min_nodes: settings.min_nodes.min(usable), ..settings };
    let peer_copies = random.percent(60);
    let mut script = script(&mut random, kills);
    let about = format!("{settings:?} slots {slots} peer copies {peer_copies} {script:?}");
    let timeouts = Timeouts::derive(BUDGET, Duration::from_secs(60)).expect("the defaults");
    let mut world = World::new(seed, settings, timeouts);
    world.peer_copies = peer_copies;
    world.set_slots(slots);
    world.enable_idle_timeouts();
    let quiet = script.iter().map(|(_, _, until)| *until).max().unwrap_or(0);
    // An agent also runs for just an instant between two pauses that overlap.
    let count = |kinds: &[Fault]| script.iter().filter(|of| kinds.contains(&of.1)).count();
    let starves =
        count(&[Fault::Starve]) > 0 || count(&[Fault::PauseAgents, Fault::PauseNodes]) > 1;
    let faults = move |world: &mut World| {
        let (_, fault, until) = script.pop_if(|(at, ..)| *at <= world.now())?;
        let whom = inject(world, &mut random, fault, until);
        Some(format!("{fault:?} until {} ms: {whom}", until / 1000))
    };
    Scenario {
        world,
        about,
        faults: Box::new(faults),
        invariants: invariants::of_gray_world(quiet, kills, starves),
        end: quiet + 180 * SECOND,
    }
}

/// Faults with their start and end, the last one first. They may overlap.
fn script(random: &mut Random, kills: bool) -> Vec<(Micros, Fault, Micros)> {
    use Fault::*;
    let processes = [PauseWorkers, PauseWorkers, PauseAgents, PauseNodes, Starve, Starve];
    let others = [NetworkDown, Partition, OneWay, Lossy, HangDisk, HangFolder];
    let (mut script, mut left) = (Vec::new(), LONGEST_SILENCE);
    let mut at = random.range(2 * SECOND, 5 * SECOND);
    for _ in 0..random.range(1, 4) {
        let fault = random.pick([processes, others].as_flattened()).expect("a choice");
        let longest = random.pick(&[2, 6, 20]).expect("a choice") * SECOND;
        let length = match fault {
            Starve if script.is_empty() => random.range(SECOND, 3 * longest),
            _ => random.range(300_000, longest).min(left),
        };
        script.push((at, fault, at + length));
        if kills && (script.len() == 1 || random.percent(50)) {
            let when = at - SECOND / 2 + random.range(0, length + 2 * SECOND);
            script.push((when, random.pick(&[KillWorker, KillAgent]).expect("a choice"), when));
        }
        left = left.saturating_sub(length);
        if left == 0 {
            break;
        }
        at += random.range(0, length + 4 * SECOND);
    }
    script.sort_by_key(|(at, ..)| std::cmp::Reverse(*at));
    script
}

/// One, some or all of them.
fn victims<T: Copy>(random: &mut Random, of: &[T]) -> Vec<T> {
    let percent = random.pick(&[0, 50, 100]).expect("a choice");
    let some: Vec<T> = of.iter().copied().filter(|_| random.percent(percent)).collect();
    if some.is_empty() { Vec::from_iter(random.pick(of)) } else { some }
}

/// Returns whom it struck.
fn inject(world: &mut World, random: &mut Random, fault: Fault, until: Micros) -> String {
    let all = Vec::from_iter(0..world.nodes());
    let struck = match fault {
        Fault::NetworkDown => all.clone(),
        Fault::KillWorker | Fault::KillAgent if random.percent(70) => {
            Vec::from_iter(random.pick(&all))
        }
        _ => victims(random, &all),
    };
    let workers = |nodes: &[usize]| {
        Vec::from_iter(nodes.iter().flat_map(|node| world.workers_on(*node)).map(Process::Worker))
    };
    let agents = Vec::from_iter(struck.iter().copied().map(Process::Agent));
    let processes = match fault {
        Fault::PauseWorkers => victims(random, &workers(&all)),
        Fault::PauseAgents => agents,
        Fault::PauseNodes | Fault::Starve => [agents, workers(&struck)].concat(),
        _ => Vec::new(),
    };
    if fault == Fault::Starve {
        let gap = random.pick(&[300_000, SECOND, 3 * SECOND]).expect("a choice");
        processes.iter().for_each(|process| world.starve(*process, until, gap));
        return format!("{processes:?}, with gaps of up to {} ms", gap / 1000);
    } else if !processes.is_empty() {
        processes.iter().for_each(|process| world.pause(*process, until));
        return format!("{processes:?}");
    }
    let (is_inbound, percent) = (random.percent(50), random.range(5, 70));
    for &node in &struck {
        let one = nodes([node]);
        let (from, to) = if is_inbound { (!one, one) } else { (one, !one) };
        match fault {
            Fault::NetworkDown => world.split(one, until),
            Fault::Partition => world.split(nodes(struck.iter().copied()), until),
            Fault::OneWay => world.cut(Cut { from, to, until, tensors_only: false }),
            Fault::Lossy => world.lose_packets((from, to), percent, until),
            Fault::HangDisk => world.hang_disk(node, until),
            Fault::HangFolder => world.hang_folder(node, until),
            Fault::KillWorker => world.kill_worker(node),
            Fault::KillAgent => world.kill_agent(node, false),
            Fault::PauseWorkers | Fault::PauseAgents | Fault::PauseNodes | Fault::Starve => {}
        }
    }
    let names = Vec::from_iter(struck.iter().map(|node| world.name(*node).as_str())).join(", ");
    let direction = if is_inbound { "to" } else { "from" };
    match fault {
        Fault::OneWay => format!("no packets {direction} {names}"),
        Fault::Lossy => format!("{percent}% of the packets {direction} {names}"),
        _ => names,
    }
}

#[test]
fn gray_1_gray_faults_lose_no_step_and_no_process() {
    check(only_gray, seeds(0..60));
}

#[test]
fn gray_1_only_real_kills_lose_steps() {
    check(with_kills, seeds(0..20));
}

#[test]
fn gray_worlds_that_were_wrong_once() {
    // A new era begins just as the links recover.
    check(only_gray, [70, 2224]);
    // The majority pauses right after it has left a node out.
    check(only_gray, [2981]);
    // The voters that a node hears, and those that it does not, are a majority only together.
    check(with_kills, [6883]);
    // A rank that has missed a failure joins a mesh that connects in the background.
    check(with_kills, [5361]);
    // GEN-1: a sole voter restarts twice while its disk hangs.
    check(with_kills, [8266]);
}

/// The nodes hear each other for a moment during the outage, too briefly for an election.
#[test]
fn gray_1_a_network_that_comes_back_gets_time_for_an_election() {
    for seed in [6, 7, 20] {
        let mut script =
            Script::new(seed, Settings { min_nodes: 3, ..endless(3, Sharding::Zero3) });
        // A node with every shard would start an era to save them.
        script.world.peer_copies = false;
        script.train(3);
        for outage in [20 * SECOND, 150 * SECOND] {
            let until = script.world.now() + outage;
            (0..3).for_each(|node| script.world.split(nodes([node]), until));
            script.wait(outage + (seed % 6 + 1) * SECOND / 12);
        }
        script.train(3);
        assert_eq!(script.world.state().map(|job| job.era.0), Some(0), "seed={seed}");
    }
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_gray_1_worlds_without_kills() {
    check(only_gray, 2_000..3_500);
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_gray_1_worlds_with_kills() {
    check(with_kills, (20..60).chain(5_000..6_500));
}
