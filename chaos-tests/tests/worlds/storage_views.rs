//! Worlds in which each node has its own view of the storage: failing, read-only, another folder, or
//! slow with a long tail. Meanwhile machines die, are cut off, warned, stopped and reconfigured.

use std::{cell::RefCell, rc::Rc};

use job::{state::Phase, vocabulary::Event};
use layouts::Sharding;
use world::{Access, Inheritance, Latency, Micros, Random, Settings, World};

use crate::{
    Scenario, check,
    invariants::{self, Orders},
    layout,
    scripted::{SECOND, Script, endless},
    seeds,
    spot::{by_vote, default_timeouts},
};

#[derive(Clone, Copy, Debug)]
enum Action {
    /// Some nodes get this view for a while.
    Break(Access),
    Repair(usize),
    /// One node's requests are slower from now on.
    Slow,
    /// The folder is full for all nodes, for a while.
    Fill,
    /// A machine with its own disk joins.
    Stranger,
    Partition,
    Strike,
    Vanish(usize),
    Replace(usize),
    Warn,
    /// `elastic stop`, after which only some machines come back.
    Stop,
    /// The job restarts on new hosts with changed keys, while one old node is paused.
    Reconfigure,
}

struct Fleet {
    random: Random,
    settings: Settings,
    latency: Latency,
    agenda: Vec<(Micros, Action)>,
    gone: Vec<usize>,
    has_begun: bool,
    is_stopping: bool,
    orders: Rc<RefCell<Orders>>,
}

fn scenario(seed: u64) -> Scenario {
    use Action::*;
    let mut random = Random::new(seed ^ 0x5707);
    let nodes = random.pick(&[2, 3, 4, 4, 4, 5, 6]).expect("a choice");
    let (sharding, parallel) = layout(&mut random);
    let settings = Settings {
        nodes: nodes as usize,
        min_nodes: if random.percent(50) { 1 } else { random.range(1, nodes) as u32 },
        max_nodes: nodes as u32 + 1,
        micro_batches: Some(64),
        steps: 70,
        save_every: random.pick(&[12, 1_000]).expect("a choice"),
        keep_latest_k: 2,
        sharding,
        parallel,
        step_micros: random.range(500_000, 1_200_000),
    };
    let mut world = World::new(seed, settings.clone(), default_timeouts());
    world.set_slots(parallel.tensor);
    world.keep_record();
    let is_bucket = random.percent(50);
    let mut latency = Latency::default();
    if is_bucket {
        world.use_bucket();
        latency.typical = random.pick(&[20_000, 100_000, 500_000, SECOND]).expect("a choice");
        latency.tail = random.pick(&[0, 0, 2 * SECOND]).expect("a choice");
        world.set_latency(None, latency);
    }
    // A bucket's URL names the same place for as long as a process runs.
    let unmounted = if is_bucket { Slow } else { Break(Access::OtherFolder) };
    let faults = [Break(Access::Failing), Break(Access::ReadOnly), unmounted, Fill, Stranger];
    let events = [Partition, Partition, Strike, Strike, Warn, Warn, Stop, Reconfigure];
    let mut at = random.range(4 * SECOND, 10 * SECOND);
    let mut agenda = vec![(at, random.pick(&faults).expect("a choice"))];
    at -= SECOND / 2;
    for _ in 0..random.range(1, 3) {
        let longest = random.pick(&[1, 1, 6, 20]).expect("a choice") * SECOND;
        at += random.range(0, longest);
        let actions: &[Action] = if random.percent(20) { &faults } else { &events };
        agenda.push((at, random.pick(actions).expect("a choice")));
    }
    let about = format!("{settings:?} {latency:?} copies {} {agenda:?}", world.peer_copies);
    let orders = Rc::default();
    let is_uneven = agenda.iter().any(|(_, action)| matches!(action, Slow));
    let slowest = latency.typical * (1 + u64::from(is_uneven)) + latency.tail / 8;
    let invariants = invariants::of_storage_views(&orders, slowest, settings.save_every);
    let mut fleet = Fleet {
        random,
        settings,
        latency: Latency { typical: slowest, ..latency },
        agenda,
        gone: Vec::new(),
        has_begun: false,
        is_stopping: false,
        orders,
    };
    let faults = Box::new(move |world: &mut World| fleet.turn(world));
    Scenario { world, about, faults, invariants, end: 900 * SECOND }
}

impl Fleet {
    fn turn(&mut self, world: &mut World) -> Option<String> {
        let now = world.now();
        if self.is_stopping && world.state()?.phase == Phase::Stopped {
            self.is_stopping = false;
            for node in 0..world.nodes() {
                if self.random.percent(50) {
                    self.agenda.push((now + SECOND / 2, Action::Vanish(node)));
                }
            }
        }
        // A node that trains and leads alone cannot tell an empty mount point from a folder that was
        // emptied, and makes it the job's folder.
        if let Some(node) = sole_rank(world)
            && world.access(node) == Access::OtherFolder
            && world.leaders().contains(&node)
        {
            world.set_access(node, Access::Failing);
        }
        let due = self.agenda.iter().position(|(at, _)| *at <= now)?;
        // Until nodes know that they share the folder, a lost quorum needs an operator (LG-3).
        let knows = |node| world.agent(node).is_some_and(|agent| agent.job().reforming.automatic);
        if !self.has_begun && !(0..world.nodes()).all(knows) {
            self.agenda.iter_mut().for_each(|(at, _)| *at += SECOND / 4);
            return None;
        }
        self.has_begun = true;
        let (_, action) = self.agenda.remove(due);
        let whom = self.act(world, action)?;
        self.orders.borrow_mut().disturbed = now;
        let names = Vec::from_iter(whom.iter().map(|node| world.name(*node).as_str()));
        Some(format!("{action:?}: {}", names.join(", ")))
    }

    /// A time up to one of these numbers of seconds from now.
    fn soon(&mut self, world: &World, seconds: &[u64]) -> Micros {
        let longest = self.random.pick(seconds).expect("a choice") * SECOND;
        world.now() + self.random.range(longest / 4, longest)
    }

    /// One node, the leader, or each with a chance of a half.
    fn group(&mut self, world: &World, running: &[usize]) -> Vec<usize> {
        match self.random.range(0, 3) {
            0 => Vec::from_iter(self.random.pick(running)),
            1 => world.leaders(),
            _ => running.iter().copied().filter(|_| self.random.percent(50)).collect(),
        }
    }

    fn act(&mut self, world: &mut World, action: Action) -> Option<Vec<usize>> {
        let now = world.now();
        let running = Vec::from_iter((0..world.nodes()).filter(|node| world.runs(*node)));
        let mut whom = self.group(world, &running);
        match action {
            Action::Break(access) => {
                for &node in &whom {
                    world.set_access(node, access);
                    let until = self.soon(world, &[4, 30, 200, 200]);
                    self.agenda.push((until, Action::Repair(node)));
                }
            }
            Action::Repair(node) => {
                world.set_access(node, Access::Works);
                whom = vec![node];
            }
            Action::Slow => {
                whom.truncate(1);
                world.set_latency(Some(*whom.first()?), self.latency);
            }
            Action::Fill => {
                world.fill_folder(self.soon(world, &[4, 20, 60]));
                whom.clear();
            }
            Action::Stranger => {
                let node = world.nodes();
                world.add_node();
                world.set_access(node, Access::OtherFolder);
                self.agenda.push((now + 300 * SECOND, Action::Vanish(node)));
                whom = vec![node];
            }
            Action::Partition => {
                let until = self.soon(world, &[8, 40, 80]);
                world.split(world::nodes(whom.iter().copied()), until);
                let mut orders = self.orders.borrow_mut();
                orders.cut_until = orders.cut_until.max(until);
            }
            Action::Strike => {
                self.agenda.extend(whom.iter().map(|node| (now, Action::Vanish(*node))));
                return None;
            }
            Action::Vanish(node) if self.gone.contains(&node) => return None,
            Action::Vanish(node) => {
                self.gone.push(node);
                world.vanish(node);
                let mut orders = self.orders.borrow_mut();
                orders.vanished = now;
                if orders.notices.get(&node).is_none_or(|(_, deadline)| now < *deadline) {
                    orders.death = now;
                }
                drop(orders);
                let at = self.soon(world, &[4, 20, 100]);
                self.agenda.push((at, Action::Replace(node)));
                whom = vec![node];
            }
            Action::Replace(node) if world.is_outdated(node) => return None,
            Action::Replace(node) => {
                let [name, disk, address] = [50, 25, 25].map(|chance| self.random.percent(chance));
                world.replace(node, Inheritance { name, disk, address });
                whom = vec![world.nodes() - 1];
            }
            Action::Warn => {
                if self.random.percent(50) {
                    whom = running;
                }
                let is_quick = self.latency.typical <= SECOND / 2 && self.latency.tail == 0;
                let notice = if is_quick { 30 * SECOND } else { 120 * SECOND };
                for &node in &whom {
                    world.preempt(node, notice);
                    self.orders.borrow_mut().notices.entry(node).or_insert((now, now + notice));
                    self.agenda.push((now + notice, Action::Vanish(node)));
                }
            }
            Action::Stop => {
                let node = self.random.pick(&running)?;
                world
                    .agent(node)
                    .filter(|agent| agent.member().is_some() && !agent.is_exiting())?;
                world.stop_job(node);
                self.orders.borrow_mut().stop = Some(node);
                self.is_stopping = true;
                whom = vec![node];
            }
            Action::Reconfigure => {
                let paused = self.random.pick(&running)?;
                world.stop_agent(paused, self.soon(world, &[30]));
                for node in (0..world.nodes()).filter(|node| *node != paused) {
                    self.gone.push(node);
                    world.vanish(node);
                }
                world.fill_folder(0);
                world.revise();
                world.requeue(self.settings.clone());
                let mut orders = self.orders.borrow_mut();
                orders.death = now;
                orders.stop = None;
                whom = vec![paused];
            }
        }
        Some(whom)
    }
}

/// The node that has all ranks, if there is one.
fn sole_rank(world: &World) -> Option<usize> {
    let members = &world.state()?.plan.as_ref()?.members;
    let name = &members.first()?.worker.node;
    let is_alone = members.iter().all(|member| member.worker.node == *name);
    (0..world.nodes()).find(|node| is_alone && world.runs(*node) && world.name(*node) == name)
}

#[test]
fn store_2_store_3_res_3_each_node_has_its_own_view_of_the_storage() {
    check(scenario, seeds(0..8));
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_store_2_store_3_res_3_thousands_of_views_of_the_storage() {
    check(scenario, 8..3_000);
}

/// Worlds that have found rare faults.
#[test]
fn store_2_store_3_pinned() {
    check(scenario, [331, 445, 860, 1382, 4831, 4897, 6346, 6500, 25_637, 31_232, 38_929, 59_098]);
    // Shards in another folder complete no save.
    check(scenario, [920_962]);
    // A node with another folder joins just before the only writer gets a notice.
    check(scenario, [920_261]);
    // The nodes that stay are too few to train, and one of them cannot write.
    check(scenario, [930_410]);
    // The only writer has a notice, and the failures of the nodes that stay are listed last.
    check(scenario, [740_481]);
    // A node that cannot write holds shards of a step that the job must give up.
    check(scenario, [751_485]);
    // A full disk delays a restart with other keys, until a paused node trains again.
    check(scenario, [760_139]);
}

/// A job with default timeouts in which all nodes train, on a bucket if it has a `latency`.
fn training(seed: u64, settings: Settings, latency: Option<Micros>) -> Script {
    let mut job = Script::new(seed, settings.clone());
    job.world = World::new(seed, settings.clone(), default_timeouts());
    if let Some(typical) = latency {
        job.world.use_bucket();
        job.world.set_latency(None, Latency { typical, tail: 0 });
    }
    job.until(|job| job.mesh().len() == settings.nodes);
    job.until(|job| job.world.state().is_some_and(|state| state.reforming.automatic));
    job.train(25);
    job
}

/// Loses two of the three voters of four nodes, and returns the other nodes.
fn lose_quorum(job: &mut Script) -> Vec<usize> {
    let mut nodes = by_vote(&job.world);
    nodes.drain(..2).for_each(|node| job.world.vanish(node));
    nodes
}

#[test]
fn store_5_replacements_wait_for_a_survivor_that_is_slow_to_enter_their_era() {
    let settings = Settings { min_nodes: 2, max_nodes: 3, ..endless(2, Sharding::Replicated) };
    let mut job = training(1, settings, None);
    job.world.set_access(1, Access::Failing);
    job.world.vanish(0);
    job.world.add_node();
    job.world.add_node();
    job.until(|job| job.world.agent(1).is_none_or(|agent| agent.is_exiting()));
    job.world.stop_agent(1, job.world.now() + 20 * SECOND);
    assert_eq!(job.seal(), job.applied);
}

/// The requests that something waits for in a row: by how much it takes longer on a slower bucket.
fn requests_in_a_row(time_at: impl Fn(Micros) -> Micros) -> u64 {
    let [fast, slow] = [SECOND / 2, 3 * SECOND / 2].map(time_at);
    eprintln!("{} ms at 0.5 s a request, {} ms at 1.5 s", fast / 1000, slow / 1000);
    (slow - fast).div_ceil(SECOND)
}

#[test]
fn live_4_survivors_train_again_after_few_requests_in_a_row() {
    for seed in 1..4 {
        let pause = |latency| {
            let mut job = training(seed, endless(4, Sharding::Replicated), Some(latency));
            let began = job.world.now();
            lose_quorum(&mut job);
            assert_eq!(job.seal(), job.applied);
            job.train(1);
            job.world.now() - began
        };
        let requests = requests_in_a_row(pause);
        assert!(requests <= 20, "seed={seed}: {requests} requests");
        assert!(pause(SECOND) <= 30 * SECOND, "seed={seed}");
    }
}

#[test]
fn stop_2_survivors_save_after_few_requests_in_a_row() {
    for seed in 1..4 {
        let time_to_save = |latency| {
            let settings = Settings { min_nodes: 2, ..endless(4, Sharding::Replicated) };
            let mut job = training(seed, settings, Some(latency));
            let began = job.world.now();
            for node in lose_quorum(&mut job) {
                job.world.preempt(node, 300 * SECOND);
            }
            assert_eq!(job.checkpoint(), job.applied);
            // The ledger has it by then.
            job.event(|event| matches!(event, Event::JobStopped { .. }).then_some(()));
            job.world.now() - began
        };
        let requests = requests_in_a_row(time_to_save);
        assert!(requests <= 46, "seed={seed}: {requests} requests");
        assert!(time_to_save(SECOND / 2) <= 30 * SECOND, "seed={seed}");
    }
}

#[test]
fn store_2_shards_that_only_non_writers_hold_are_sent_to_the_writer() {
    for (seed, stops) in [(1, false), (2, true), (3, true)] {
        let settings = Settings { min_nodes: 6, save_every: 50, ..endless(6, Sharding::Zero3) };
        let mut job = training(seed, settings, None);
        let nodes = by_vote(&job.world);
        nodes[..5].iter().for_each(|node| job.world.set_access(*node, Access::Failing));
        if stops {
            nodes.iter().for_each(|node| job.world.preempt(*node, 30 * SECOND));
        }
        let saved = job.checkpoint();
        assert!(!stops || saved == job.applied, "seed={seed}");
        assert_eq!((job.mesh(), job.world.leaders()), (vec![nodes[5]], vec![nodes[5]]));
        if !stops {
            nodes.iter().for_each(|node| job.world.set_access(*node, Access::Works));
            job.until(|job| job.mesh().len() == 6);
        }
    }
}

#[test]
fn store_2_an_outage_for_all_nodes_changes_no_mesh() {
    for latency in [None, Some(SECOND / 2)] {
        let mut job =
            training(1, Settings { save_every: 10, ..endless(4, Sharding::Zero3) }, latency);
        let generation = job.world.state().unwrap().generation();
        for seconds in [1, 3, 10, 70] {
            job.world.fill_folder(job.world.now() + seconds * SECOND);
            job.wait((seconds + 5) * SECOND);
        }
        assert_eq!((job.world.state().unwrap().generation(), job.alerts.len()), (generation, 0));
    }
}

#[test]
fn store_2_the_last_node_to_recover_from_a_long_hang_keeps_its_rank() {
    let mut job = training(1, endless(4, Sharding::Zero3), None);
    let generation = job.world.state().unwrap().generation();
    for (node, seconds) in [70, 80, 90, 100].into_iter().enumerate() {
        job.world.set_latency(Some(node), Latency { typical: seconds * SECOND, tail: 0 });
    }
    job.wait(15 * SECOND);
    (0..4).for_each(|node| job.world.set_latency(Some(node), Latency::default()));
    job.wait(120 * SECOND);
    assert_eq!((job.world.state().unwrap().generation(), job.alerts.len()), (generation, 0));
}

#[test]
fn store_3_a_freed_disk_gives_no_partitioned_node_the_job() {
    for seed in 0..8 {
        let mut job = training(seed, endless(4, Sharding::Replicated), None);
        let now = job.world.now();
        let lone = by_vote(&job.world)[3];
        job.world.fill_folder(now + 10 * SECOND + seed * SECOND / 3);
        job.world.split(world::nodes([lone]), now + 25 * SECOND);
        job.wait(30 * SECOND);
        assert_eq!((job.world.state().unwrap().era.0, job.mesh().len()), (0, 4), "seed={seed}");
    }
}

#[test]
fn store_3_the_steps_of_a_majority_without_storage_are_said_to_be_redone() {
    let mut job = training(1, endless(4, Sharding::Replicated), None);
    let nodes = by_vote(&job.world);
    let (lone, majority) = (nodes[3], &nodes[..3]);
    majority.iter().for_each(|node| job.world.set_access(*node, Access::Failing));
    job.world.split(world::nodes([lone]), job.world.now() + 20 * SECOND);
    job.until(|job| job.world.state().unwrap().era.0 == 1);
    let restored = job.seal();
    // The storage returns first. Otherwise the majority would join while it cannot write.
    job.wait(12 * SECOND);
    majority.iter().for_each(|node| job.world.set_access(*node, Access::Works));
    let reached = job.applied;
    job.until(|job| job.mesh().len() == 4);
    job.wait(5 * SECOND);
    let [alert] = &job.alerts[..] else { panic!("{:?}", job.alerts) };
    let redone: u64 = alert.split(' ').nth(2).unwrap().parse().unwrap();
    assert!(alert.contains(&format!("to step {restored}:")), "{alert}");
    assert!((reached..reached + 10).contains(&(restored + redone)), "{reached}: {alert}");
}

#[test]
fn res_3_a_node_that_missed_a_change_of_keys_says_so_and_exits() {
    let settings = Settings { save_every: 10, ..endless(2, Sharding::Replicated) };
    let mut job = training(1, settings.clone(), None);
    job.world.stop_agent(1, job.world.now() + 10 * SECOND);
    job.world.revise();
    job.world.requeue(settings);
    job.until(|job| !job.exits.is_empty());
    let [(1, why)] = &job.exits[..] else { panic!("{:?}", job.exits) };
    assert!(why.contains("Refused") && why.contains("another configuration"), "{why}");
}

#[test]
fn res_3_after_a_stop_nobody_waits_for_the_machines_that_stay_away() {
    for seed in 1..4 {
        let mut job = training(seed, endless(4, Sharding::Zero3), None);
        let nodes = by_vote(&job.world);
        job.world.stop_job(0);
        job.until(|job| job.exits.iter().any(|(node, _)| *node == nodes[0]));
        nodes[..2].iter().for_each(|node| job.world.vanish(*node));
        let began = job.world.now();
        assert_eq!(job.seal(), job.applied);
        assert!(job.world.now() - began < 12 * SECOND, "seed={seed}");
    }
}

/// Of the two nodes that can write, one is warned. The other must save alone.
#[test]
fn store_2_the_writers_that_stay_save_without_a_warned_one() {
    check(scenario, [741_579]);
}
