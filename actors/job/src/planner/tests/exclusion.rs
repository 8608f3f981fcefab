//! Several reasons to keep nodes out at once, and nodes that have lost a GPU.

use job_types::shard::Tolerance;
use layouts::cost::{Costs, Machine, Model, PER_GBIT, Speeds};
use proptest::prelude::*;

use super::*;
use crate::{
    hosts::{Cause, Exclusion},
    measurements::{
        Meter,
        tests::{llama, profile},
    },
    planner::standbys::standbys,
};

const GPU_BYTES: u64 = 80 << 30;

/// Nodes of several GPUs that train Llama 8B.
#[derive(Clone)]
struct Fleet {
    world: World,
    costs: std::sync::Arc<Costs>,
    speeds: Speeds,
    /// Whether a probe has reported the speed of the links.
    is_probed: bool,
}

#[derive(Clone, Copy, Debug)]
struct Job {
    nodes: u64,
    gpus: u32,
    min_nodes: u32,
    /// Under `auto` if this is `None`. Otherwise a replica has so many nodes.
    replica: Option<u32>,
    gbit: f64,
}

impl Fleet {
    fn new(job: Job, is_probed: bool) -> Self {
        let mut model =
            Model { auto: job.replica.is_none(), always_reshards: false, max_round: 2, ..llama() };
        model.run.bfloat16_sums = true;
        let mut world = World::empty(|spec| {
            spec.sharding = Sharding::Zero3;
            spec.parallel.shards = job.replica.map_or(0, |nodes| nodes * job.gpus);
            spec.micro_batches = Some(768);
            spec.min_nodes = job.min_nodes;
            spec.max_nodes = job.nodes as u32 + 1;
        });
        let machine = Machine::new(job.gpus, Some(GPU_BYTES), (1 << 40) / u64::from(job.gpus));
        let costs = Costs::new(model, machine, world.state.spec.parallel, Some(768));
        (1..=job.nodes).for_each(|number| add_node(&mut world, number, job.gpus));
        world.follow();
        let speeds = Speeds { turn: 1.0, link: job.gbit * PER_GBIT };
        let mut fleet = Self { world, costs: costs.into(), speeds, is_probed };
        fleet.measure(None);
        fleet.settle();
        fleet
    }

    /// Seals and trains each generation that is due, until the mesh stays.
    fn settle(&mut self) {
        for _ in 0..6 {
            self.world.pass(5_000);
            self.world.follow();
            if self.world.state.is_sealed() || self.world.members().is_empty() {
                return;
            }
            self.train();
        }
        panic!("the mesh keeps changing: {}", self.reason());
    }

    fn train(&mut self) {
        let state = self.world.state.clone();
        let generation = state.generation();
        let mesh = state.mesh();
        let members = &state.plan.as_ref().unwrap().members;
        let lineage = state.chain.last().map(|link| (link.era, link.generation));
        let sealed_mesh = state.sealed_mesh.or_else(|| {
            state.spec.parallel.fit(Sharding::Zero3, state.sealed_members.len() as u32, None)
        });
        for member in members {
            let rank = state.sealed_members.iter().position(|worker| *worker == member.worker);
            let shard = rank.zip(sealed_mesh).map(|(rank, mesh)| mesh.shard(rank as u32));
            self.report(&member.worker).sealed = Some(Sealed {
                generation,
                position: shard.map_or(Position::Fresh, |_| Position::Open(Step(10))),
                lineage: shard.and(lineage),
                verdict: shard.map(|_| vec![7]),
                shard: shard.unwrap_or(Shard::WHOLE),
            });
        }
        self.world.follow();
        assert!(self.world.state.is_sealed(), "{:?}", self.world.decide());
        self.world.step(10);
        let slowdowns = std::mem::take(&mut self.world.health);
        for (rank, member) in (0..).zip(members) {
            let node = self.world.view.heard.get_mut(&member.worker.node).unwrap();
            let last = node.heartbeat.workers.last().unwrap().clone();
            let report = self.report(&member.worker);
            report.progress = last.progress;
            report.resumed = last.resumed;
            let mut health = Health::default();
            // A peer copy of a shard of the next node.
            let partner = (rank + self.costs.machine.ranks) % mesh.ranks();
            health.shards = vec![mesh.shard(rank), mesh.shard(partner)];
            health.protection = Some((generation, Tolerance { nodes: 1, domains: None }));
            let node = self.world.health.entry(member.worker.node.clone()).or_default();
            node.push((member.worker.worker, health));
        }
        for (name, workers) in slowdowns {
            if workers.iter().any(|(_, health)| health.slowdown.is_some()) {
                self.slow_down(&name);
            }
        }
        self.measure(Some(self.step_seconds()));
        self.world.follow();
    }

    fn report(&mut self, worker: &WorkerRef) -> &mut WorkerReport {
        let workers = &mut self.world.view.heard.get_mut(&worker.node).unwrap().heartbeat.workers;
        workers.iter_mut().find(|report| report.worker == worker.worker).unwrap()
    }

    fn slow_down(&mut self, name: &NodeId) {
        let workers = self.world.health.entry(name.clone()).or_default();
        if workers.is_empty() {
            workers.push((WorkerId(1), Health::default()));
        }
        workers.iter_mut().for_each(|(_, health)| health.slowdown = Some(5_000));
    }

    /// Each node reports its hardware, and its `step` if it trains.
    fn measure(&mut self, step: Option<f64>) {
        let mesh = self.world.state.mesh();
        let training = self.world.members();
        for name in Vec::from_iter(self.world.view.heard.keys().cloned()) {
            let number = name.as_str()[1..].parse().unwrap();
            let mut meter = Meter::default();
            meter.on_profile(0, profile(self.costs.model.clone(), number, Some(GPU_BYTES)));
            if self.is_probed {
                meter.on_link(self.speeds.link as u64);
            }
            if let Some(seconds) = step
                && training.contains(&number)
            {
                let last = self.world.worker(number).progress.unwrap();
                let micros = (seconds * 1e6) as u64;
                (1..=3).for_each(|at| {
                    meter.on_step(mesh, Progress { step: Step(at), micros, ..last })
                });
            }
            self.world.measurements.insert(name, meter.latest.unwrap());
        }
    }

    /// Of the newest plan, on the nodes that it has.
    fn step_seconds(&self) -> f64 {
        let members = self.world.members();
        let sizes = members.chunk_by(|a, b| a == b).map(|node| node.len() as u32).collect();
        self.costs.price_on(self.world.state.mesh(), sizes).seconds(self.speeds)
    }

    /// The first workers of a node die, and do not return.
    fn lose_gpus(&mut self, number: u64, gpus: usize) {
        for worker in self.world.report(number).workers.iter_mut().take(gpus) {
            worker.state = WorkerState::Lost("killed".into());
        }
    }

    fn reason(&self) -> &str {
        &self.world.state.plan.as_ref().unwrap().reason
    }

    fn standbys(&self) -> Vec<(String, String)> {
        let found = self.world.observe(|view| standbys(&self.world.state, view));
        found.into_iter().map(|standby| (standby.node.to_string(), standby.cause)).collect()
    }
}

fn add_node(world: &mut World, number: u64, gpus: u32) {
    world.join(number);
    world.report(number).slots = gpus;
    for slot in 1..gpus {
        let mut worker = world.worker(number).clone();
        worker.worker = WorkerId(1 + u64::from(slot));
        worker.slot = slot;
        world.report(number).workers.push(worker);
    }
}

/// The job of `examples/pretrain-8b-spot.toml` on its fewest nodes.
const SPOT: Job = Job { nodes: 3, gpus: 8, min_nodes: 3, replica: None, gbit: 25.0 };

#[test]
fn a_node_that_lacks_a_gpu_stands_by_until_it_has_all_again() {
    let mut fleet = Fleet::new(SPOT, true);
    let whole = fleet.world.state.mesh();
    assert_eq!((whole.replicas, whole.shards), (3, 8), "{}", fleet.reason());
    fleet.lose_gpus(1, 1);
    fleet.settle();
    let mesh = fleet.world.state.mesh();
    assert_eq!((mesh.replicas, mesh.shards, fleet.world.state.generation()), (2, 8, Generation(2)));
    assert_eq!(fleet.standbys(), [("n1".into(), "incomplete".into())]);

    fleet.world.report(1).workers[0].state = WorkerState::Ready;
    fleet.world.report(1).workers[0].worker = WorkerId(9);
    fleet.settle();
    assert_eq!((fleet.world.state.mesh(), fleet.standbys()), (whole, Vec::new()));
}

#[test]
fn further_nodes_that_lose_a_gpu_stand_by_while_two_others_train() {
    let mut fleet = Fleet::new(Job { nodes: 4, min_nodes: 4, ..SPOT }, true);
    for number in [1, 2] {
        fleet.lose_gpus(number, 1);
        fleet.settle();
    }
    assert_eq!(fleet.world.members(), [[3; 8], [4; 8]].concat(), "{}", fleet.reason());

    let mut pair = Fleet::new(Job { nodes: 2, min_nodes: 2, ..SPOT }, true);
    pair.lose_gpus(1, 1);
    pair.settle();
    assert!(pair.world.members().contains(&1), "{}", pair.reason());
}

#[test]
fn on_a_fast_network_the_other_gpus_of_that_node_train_on() {
    let mut fleet = Fleet::new(Job { gbit: 3_200.0, ..SPOT }, true);
    fleet.lose_gpus(1, 1);
    fleet.settle();
    assert_eq!(fleet.world.members().len(), 23);
}

#[test]
fn losing_a_gpu_never_makes_a_step_slower_than_losing_its_node() {
    let mut slower = Vec::new();
    for (nodes, min_nodes) in [(2, 1), (3, 3), (4, 3), (6, 6)] {
        for (gpus, replica) in [(8, None), (4, None), (8, Some(1)), (4, Some(2))] {
            for (gbit, is_probed) in [(25.0, false), (25.0, true), (100.0, true), (800.0, true)] {
                let job = Job { nodes, gpus, min_nodes, replica, gbit };
                let mut one = Fleet::new(job, is_probed);
                let mut all = one.clone();
                all.world.state.spec.min_nodes = min_nodes.min(nodes as u32 - 1);
                one.lose_gpus(1, 1);
                all.lose_gpus(1, gpus as usize);
                let seconds = [&mut one, &mut all].map(|fleet| {
                    fleet.world.follow();
                    fleet.step_seconds()
                });
                let given = layouts::cost::Conditions::new(all.speeds);
                if seconds[0] > 1.01 * seconds[1] && all.costs.fits(all.world.state.mesh(), &given)
                {
                    slower.push(format!("{job:?}, {is_probed}: {seconds:?}"));
                }
            }
        }
    }
    assert!(slower.is_empty(), "{slower:#?}");
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    BrokenLinks,
    BadHost,
    Unstable,
    Slow,
    LostGpu,
}

fn troubles() -> impl Strategy<Value = Vec<Trouble>> {
    use Trouble::*;
    prop::sample::subsequence(vec![BrokenLinks, BadHost, Unstable, Slow, LostGpu], 0..=2)
}

#[test]
fn live_1_exclusions_leave_enough_nodes_and_each_idle_node_has_one_reason() {
    check_exclusions(40);
}

#[test]
#[ignore = "campaign: more cases"]
fn campaign_live_1_exclusions_leave_enough_nodes_and_each_idle_node_has_one_reason() {
    check_exclusions(200);
}

fn check_exclusions(cases: u32) {
    let config = ProptestConfig { cases, failure_persistence: None, ..Default::default() };
    proptest!(config, |(
        nodes in prop::collection::vec(troubles(), 3..=6),
        min_nodes in 2..=3_u32,
        gbit in prop::sample::select(vec![10.0, 400.0]),
    )| {
        // The first three nodes train, and the others arrive with the troubles.
        let job = Job { nodes: 3, gpus: 4, min_nodes, replica: None, gbit };
        let mut fleet = Fleet::new(job, true);
        for number in job.nodes + 1..=nodes.len() as u64 {
            add_node(&mut fleet.world, number, job.gpus);
        }
        fleet.world.follow();
        let mut usable = 0;
        for (number, troubles) in (1..).zip(&nodes) {
            for trouble in troubles {
                fleet.inflict(number, *trouble);
            }
            usable += u32::from(!troubles.contains(&Trouble::BrokenLinks));
        }
        fleet.world.pass(5_000);
        fleet.world.follow();

        let world = &fleet.world;
        let wanted = world.observe(|view| crate::planner::exclusion::wanted(&world.state, view));
        let can_train = world.observe(|view| pool::can_train(&world.state, view, &wanted));
        prop_assert_eq!(can_train, usable >= min_nodes);
        let is_apart = |name| world.view.trust.get(name) == Some(&Trust::Apart);
        prop_assert!(!wanted.iter().any(|member| is_apart(&member.worker.node)));

        let training = world.members();
        let idle = (1..=nodes.len() as u64).filter(|number| !training.contains(number));
        let mut idle = Vec::from_iter(idle.map(|number| id(number).to_string()));
        idle.sort();
        let named = Vec::from_iter(fleet.standbys().into_iter().map(|(name, _)| name));
        prop_assert!(training.is_empty() || named == idle, "{:?} of {:?}", named, idle);
    });
}

impl Fleet {
    fn inflict(&mut self, number: u64, trouble: Trouble) {
        let name = id(number);
        match trouble {
            Trouble::BrokenLinks => {
                let incarnation = self.world.state.nodes[&name].incarnation;
                self.world.view.trust.insert(name.clone(), Trust::Apart);
                self.world.state.execute(Command::Evict {
                    node: name,
                    incarnation,
                    cause: String::new(),
                    at: self.world.view.clock,
                    kind: FailureKind::BrokenLinks,
                });
            }
            Trouble::Unstable => {
                let held_back = Trust::HeldBack { stays: 5, pause: Duration::from_secs(5) };
                self.world.view.trust.entry(name).or_insert(held_back);
            }
            Trouble::BadHost => {
                let at = self.world.view.clock;
                let exclusion = Exclusion { cause: Cause::Failures, reason: String::new(), at };
                self.world.state.execute(Command::ChangeHost(name, HostChange::Exclude(exclusion)));
            }
            Trouble::Slow => self.slow_down(&name),
            Trouble::LostGpu => self.lose_gpus(number, 1),
        }
    }
}
