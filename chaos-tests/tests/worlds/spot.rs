//! Worlds like a spot fleet, with default timeouts: machines vanish silently and in groups, in any
//! phase, and are replaced, while operators and schedulers stop, drain and warn the others.

use std::{cell::RefCell, rc::Rc, time::Duration};

use layouts::Sharding;
use settings::timeouts::Timeouts;
use world::{Inheritance, Micros, Random, Settings, World};

use crate::{
    BUDGET, Scenario, check,
    invariants::{self, Orders},
    layout,
    scripted::{SECOND, Script, endless},
    seeds,
};

/// The time from a preemption notice to the machine's end.
const NOTICE: Micros = 30 * SECOND;

#[derive(Clone, Copy, Debug)]
enum Action {
    /// Some machines vanish, at once or a moment apart.
    Strike,
    /// The same at the next change of the plan, its seal or the era.
    Ambush,
    Vanish(usize),
    Replace(usize),
    Warn,
    Terminate,
    Drain,
    Stop,
    Restart,
}

struct Fleet {
    random: Random,
    agenda: Vec<(Micros, Action)>,
    ambush: Option<(u32, u64, bool)>,
    gone: Vec<usize>,
    orders: Rc<RefCell<Orders>>,
}

pub(crate) fn default_timeouts() -> Timeouts {
    Timeouts::derive(BUDGET, Duration::from_secs(60)).expect("the defaults")
}

fn scenario(seed: u64) -> Scenario {
    use Action::*;
    let mut random = Random::new(seed ^ 0x5907);
    let nodes = random.pick(&[2, 3, 4, 4, 4, 5, 6, 8]).expect("a choice");
    let (sharding, parallel) = layout(&mut random);
    let max_nodes = nodes - u64::from(nodes > 3 && random.percent(20));
    let settings = Settings {
        nodes: nodes as usize,
        min_nodes: if random.percent(50) { 1 } else { random.range(1, max_nodes) as u32 },
        max_nodes: max_nodes as u32,
        micro_batches: Some(64),
        steps: 50,
        save_every: random.pick(&[12, 1_000]).expect("a choice"),
        keep_latest_k: 2,
        sharding,
        parallel,
        step_micros: random.range(200_000, 500_000),
    };
    let zones = random.pick(&[0, 2, 3]).expect("a choice");
    let mut at = random.range(2 * SECOND, 8 * SECOND);
    let mut agenda = vec![(at, Strike)];
    at -= SECOND / 2;
    for _ in 0..random.range(0, 3) {
        let longest = random.pick(&[1, 6, 15]).expect("a choice") * SECOND;
        at += random.range(0, longest);
        let actions = [Strike, Ambush, Ambush, Warn, Terminate, Drain, Stop, Restart];
        agenda.push((at, random.pick(&actions).expect("a choice")));
    }
    let mut world = World::new(seed, settings.clone(), default_timeouts());
    let about = format!("{settings:?} zones {zones} copies {} {agenda:?}", world.peer_copies);
    world.set_slots(parallel.tensor);
    world.set_zones(zones);
    let orders = Rc::default();
    let mut invariants = invariants::of_spot_fleet(&orders);
    invariants.push(invariants::alerts(&mut world));
    let mut fleet = Fleet { random, agenda, ambush: None, gone: Vec::new(), orders };
    let faults = Box::new(move |world: &mut World| fleet.turn(world));
    Scenario { world, about, faults, invariants, end: 600 * SECOND }
}

fn position(world: &World) -> Option<(u32, u64, bool)> {
    world.state().map(|job| (job.era.0, job.generation().0, job.is_sealed()))
}

impl Fleet {
    fn turn(&mut self, world: &mut World) -> Option<String> {
        let now = world.now();
        if self.ambush.take_if(|armed| Some(*armed) != position(world)).is_some() {
            self.after(world, 150_000, Action::Strike);
        }
        let due = self.agenda.iter().position(|(at, _)| *at <= now)?;
        let (_, action) = self.agenda.remove(due);
        // Until nodes know that they share the folder, a lost quorum needs an operator (LG-3).
        let knows = |node| world.agent(node).is_some_and(|of| of.job().reforming.automatic);
        if self.gone.is_empty() && !(0..world.nodes()).all(knows) && now < 10 * SECOND {
            self.agenda.push((now + SECOND / 4, action));
            return None;
        }
        let whom = self.act(world, action)?;
        self.orders.borrow_mut().disturbed = now;
        Some(format!("{action:?}: {whom}"))
    }

    fn after(&mut self, world: &World, longest: Micros, action: Action) {
        self.agenda.push((world.now() + self.random.range(0, longest), action));
    }

    /// One node, the leader, a zone, or each with a chance of a half.
    fn group(&mut self, world: &World, running: &[usize], one: usize) -> Vec<usize> {
        let all = running.iter().copied();
        match self.random.range(0, 5) {
            0 => vec![one],
            1 => world.leaders(),
            2 if world.zone(one).is_some() => {
                all.filter(|node| world.zone(*node) == world.zone(one)).collect()
            }
            _ => all.filter(|_| self.random.percent(50)).collect(),
        }
    }

    fn act(&mut self, world: &mut World, action: Action) -> Option<String> {
        let running = Vec::from_iter((0..world.nodes()).filter(|node| world.runs(*node)));
        let node = match action {
            Action::Vanish(node) | Action::Replace(node) => node,
            _ => self.random.pick(&running)?,
        };
        let (now, mut whom) = (world.now(), vec![node]);
        match action {
            Action::Strike => {
                let spread = self.random.pick(&[0, 0, 2 * SECOND])?;
                for node in self.group(world, &running, node) {
                    self.after(world, spread, Action::Vanish(node));
                }
                return None;
            }
            Action::Ambush => {
                self.ambush = position(world);
                return None;
            }
            Action::Vanish(_) if self.gone.contains(&node) => return None,
            Action::Vanish(_) => {
                self.gone.push(node);
                world.vanish(node);
                self.orders.borrow_mut().death = now;
                let longest = self.random.pick(&[4, 20, 100])? * SECOND;
                self.after(world, longest, Action::Replace(node));
            }
            Action::Replace(_) => {
                let [name, disk, address] = [50, 25, 25].map(|chance| self.random.percent(chance));
                let takes = Inheritance { name, disk, address };
                world.replace(node, takes);
                return Some(format!("{} {takes:?}", world.name(world.nodes() - 1)));
            }
            Action::Warn | Action::Terminate => {
                whom = self.group(world, &running, node);
                for &node in &whom {
                    match action {
                        Action::Warn => world.preempt(node, NOTICE),
                        _ => world.drain(node),
                    }
                    self.agenda.push((now + NOTICE, Action::Vanish(node)));
                }
            }
            Action::Drain => {
                world.request_drain(self.random.pick(&running)?, node);
                self.agenda.push((now + NOTICE, Action::Vanish(node)));
            }
            Action::Stop => {
                world.agent(node).filter(|of| of.member().is_some() && !of.is_exiting())?;
                world.stop_job(node);
                self.orders.borrow_mut().stop = Some(node);
            }
            Action::Restart => {
                world.kill_agent(node, false);
                self.orders.borrow_mut().death = now;
            }
        }
        Some(Vec::from_iter(whom.iter().map(|node| world.name(*node).as_str())).join(", "))
    }
}

#[test]
fn live_4_stop_2_worlds_like_a_spot_fleet() {
    check(scenario, seeds(0..20));
}

#[test]
fn spot_fleets_that_were_wrong_once() {
    // Leaving nodes enter a new era.
    check(scenario, [54]);
    // A node that is planned out vanishes during the last step.
    check(scenario, [528]);
    // Only a node without a vote has seen the job train.
    check(scenario, [599]);
    // The job waits for silent nodes, and must alert.
    check(scenario, [2725, 3135, 3760, 4371, 4666]);
    // A lease for the previous machine reaches its replacement.
    check(scenario, [3126]);
    // The group of survivors changes just as one of them would leave.
    check(scenario, [3388, 4552]);
    // Only leaving nodes hold the state, after a loss during their handover.
    check(scenario, [4291]);
    // A node alerts just as it begins to exit.
    check(scenario, [21662]);
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_live_4_stop_2_more_spot_fleets() {
    check(scenario, (20..100).chain(2_000..3_500));
}

/// A job with default timeouts in which all nodes train.
fn training(seed: u64, settings: Settings, zones: usize) -> Script {
    let mut job = Script::new(seed, settings.clone());
    job.world = World::new(seed, settings.clone(), default_timeouts());
    job.world.set_zones(zones);
    job.until(|job| job.mesh().len() == settings.nodes);
    job.train(25);
    job
}

/// The leader, the other voters, and then the rest.
pub(crate) fn by_vote(world: &World) -> Vec<usize> {
    let leader = world.leaders()[0];
    let raft = |node| world.agent(node).expect("an agent").raft();
    let mut nodes = Vec::from_iter(0..world.nodes());
    nodes.sort_by_key(|node| (*node != leader, !raft(leader).voters.contains(&raft(*node).id)));
    nodes
}

/// These seeds have no peer copies, so that the state is lost.
#[test]
fn live_4_silent_holders_are_awaited_once_unless_they_are_declared_dead() {
    for (seed, lost) in [(5, 3..4), (10, 0..3)] {
        for (declares, expected) in [(false, 60..70), (true, 10..14)] {
            let mut job = training(seed, endless(4, Sharding::Zero3), 0);
            let (mut nodes, began) = (by_vote(&job.world), job.world.now());
            let gone = Vec::from_iter(nodes.drain(lost.clone()));
            gone.iter().for_each(|node| job.world.vanish(*node));
            job.wait(10 * SECOND);
            for node in gone.into_iter().filter(|_| declares) {
                job.world.declare_dead(*nodes.last().unwrap(), node);
            }
            assert_eq!(job.seal(), 0);
            let seconds = (job.world.now() - began) / SECOND;
            assert!(expected.contains(&seconds), "{lost:?}, declared {declares}: {seconds} s");
        }
    }
}

#[test]
fn gray_1_a_node_that_was_left_behind_waits_for_a_paused_majority() {
    let mut job = training(1, endless(3, Sharding::Replicated), 0);
    let nodes = by_vote(&job.world);
    job.world.split(world::nodes([nodes[2]]), job.world.now() + 100 * SECOND);
    job.train(5);
    let until = job.world.now() + 30 * SECOND;
    nodes[..2].iter().for_each(|node| job.world.stop_agent(*node, until));
    job.train(20);
    assert_eq!(job.world.state().unwrap().era.0, 0);
}

#[test]
fn gray_1_the_wait_for_a_paused_majority_grows_with_the_unsaved_work() {
    let settings = Settings { step_micros: 8 * SECOND, ..endless(3, Sharding::Zero3) };
    let mut job = training(5, settings, 0);
    let (step, until) = (job.applied, job.world.now() + 85 * SECOND);
    by_vote(&job.world)[..2].iter().for_each(|node| job.world.stop_agent(*node, until));
    job.train(2);
    let chain = &job.world.state().unwrap().chain;
    assert!(chain.len() == 1 || chain.last().unwrap().restore.0 >= step, "{chain:?}");
}

#[test]
fn gray_1_a_replacement_lets_the_holders_start_the_era() {
    for seed in 1..4 {
        let mut job = training(seed, Settings { min_nodes: 3, ..endless(5, Sharding::Zero3) }, 0);
        (2..5).for_each(|node| job.world.vanish(node));
        job.world.stop_agent(1, job.world.now() + 80 * SECOND);
        job.world.replace(4, Inheritance::default());
        job.seal();
        assert_eq!(job.world.state().unwrap().chain[0].era.0, 0, "seed={seed}");
    }
}

#[test]
fn cg_the_quorum_survives_the_loss_of_any_of_three_zones() {
    for (seed, nodes) in (0..8).zip([4, 9].into_iter().cycle()) {
        let job = training(seed, endless(nodes, Sharding::Replicated), 3);
        let voters = &by_vote(&job.world)[..job::voters::wanted_voters(nodes)];
        for zone in 0..3 {
            let votes = voters.iter().filter(|node| **node % 3 == zone).count();
            assert!(votes * 2 < voters.len(), "seed={seed}: {voters:?}");
        }
    }
}
