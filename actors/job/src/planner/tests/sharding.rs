//! Joins and layouts that are priced in time (GR).

use layouts::cost::{Costs, Machine, Model, PER_GBIT, Speeds};

use super::*;
use crate::measurements::{
    Meter,
    tests::{llama, profile},
};

/// Nodes with one GPU each, in zones of odd and of even nodes.
struct Cluster {
    model: Model,
    gb: u64,
    gbit: f64,
}

impl Cluster {
    fn training(&self, nodes: u64, micro_batches: u32) -> World {
        let mut world = World::training(nodes, |spec| {
            (spec.sharding, spec.micro_batches) = (self.model.run.sharding, Some(micro_batches));
            spec.min_nodes = 4;
        });
        self.measure(&mut world);
        world
    }

    /// All nodes report steps of the current mesh.
    fn measure(&self, world: &mut World) {
        self.measure_with(world, None);
    }

    /// The link of the `slow` node carries a hundredth of the others' bytes.
    fn measure_with(&self, world: &mut World, slow: Option<u64>) {
        let (machine, mesh) = (Machine::new(1, Some(self.gb << 30), 1 << 40), world.state.mesh());
        let costs =
            Costs::new(self.model.clone(), machine, Default::default(), world.state.micro_batches);
        let link = self.gbit * PER_GBIT;
        let speeds = Speeds { turn: 1.0, link: slow.map_or(link, |_| link / 100.0) };
        let micros = (costs.price(mesh).seconds(speeds) * 1e6) as u64;
        for number in world.members() {
            let (mut meter, last) = (Meter::default(), world.worker(number).progress.unwrap());
            let mut profile = profile(self.model.clone(), number, Some(self.gb << 30));
            profile.node.zone = Some((number % 2).to_string());
            meter.on_profile(0, profile);
            meter.on_link(link as u64);
            if slow == Some(number) {
                meter.on_slow_link(speeds.link as u64);
            }
            (1..=3).for_each(|at| meter.on_step(mesh, Progress { step: Step(at), micros, ..last }));
            world.measurements.insert(id(number), meter.latest.unwrap());
        }
    }
}

fn resume(world: &mut World) {
    world.follow();
    world.seal_members(|_| Position::Open(Step(10)));
    world.follow();
    world.step(10);
    world.follow();
}

#[test]
fn a_joiner_that_would_slow_the_step_stands_by_under_every_sharding() {
    use Sharding::*;
    for sharding in [Replicated, Zero1, Zero2, Zero3] {
        for (gbit, expected) in [(100.0, 4), (10_000.0, 5)] {
            let mut model = Model { auto: false, ..llama() };
            model.run.sharding = sharding;
            let mut world = Cluster { model, gb: 500, gbit }.training(4, 32);
            let mut join = |numbers: std::ops::RangeInclusive<u64>| {
                numbers.for_each(|number| world.join(number));
                world.pass(200);
                resume(&mut world);
                world.members().len()
            };
            assert_eq!([join(5..=5), join(6..=8)], [expected, 8], "{sharding:?} at {gbit}");
        }
    }
}

#[test]
fn a_measured_job_moves_to_replicas_within_zones_and_then_stays() {
    let cluster = Cluster { model: Model { max_round: 1, ..llama() }, gb: 135, gbit: 100.0 };
    let mut world = cluster.training(8, 64);
    resume(&mut world);
    let (mesh, members) = (world.state.mesh(), world.members());
    assert!(world.state.plan.as_ref().unwrap().reason.starts_with("another layout is faster; "));
    assert_eq!(world.state.layout_changes.len(), 1);
    assert_eq!((mesh.replicas, mesh.shards), (4, 2));
    assert!(members.chunks(2).all(|pair| pair[0] % 2 == pair[1] % 2), "{members:?}");
    assert_eq!(JobState::from_snapshot(&world.state.to_snapshot()).unwrap().mesh(), mesh);
    cluster.measure(&mut world);
    check(&mut world, &[]);
}

#[test]
fn mem_1_a_node_that_leaves_takes_its_cap_with_it() {
    let mut world = Cluster { model: llama(), gb: 135, gbit: 100.0 }.training(5, 32);
    let cap = |world: &World| world.observe(|view| view.pricing.known().unwrap().0.machine.cap);
    world.measurements.get_mut(&id(5)).unwrap().cap = Some(1);
    assert_eq!(cap(&world), Some(1));
    world.state.nodes.remove(&id(5));
    assert_eq!(cap(&world), None);
}

#[test]
fn peer_1_no_node_with_the_only_copy_of_a_shard_stands_by() {
    let cluster = Cluster { model: llama(), gb: 75, gbit: 25.0 };
    let mut world = cluster.training(5, 32);
    check(&mut world, &[]);
    let mesh = world.state.mesh();
    for rank in 0..5 {
        let shards = vec![mesh.shard(rank), mesh.shard((rank + 1) % 5)];
        let protection =
            Some((Generation(1), job_types::shard::Tolerance { nodes: 1, domains: None }));
        let mut health = Health::default();
        (health.shards, health.protection) = (shards, protection);
        world.health.insert(id(u64::from(rank) + 1), vec![(WorkerId(1), health)]);
    }
    world.follow();
    assert_eq!(world.members().len(), 4);
}

#[test]
fn a_wrong_estimate_changes_the_layout_only_a_few_times() {
    let mut cluster = Cluster { model: llama(), gb: 500, gbit: 25.0 };
    let mut world = cluster.training(4, 32);
    for _ in 0..8 {
        // Whichever layout trains, the other one looks faster.
        let is_sharded = world.state.mesh().shards > 1;
        (cluster.model.max_round, cluster.model.max_copies) = (if is_sharded { 1 } else { 8 }, 0);
        cluster.model.run.reshards = is_sharded;
        cluster.measure(&mut world);
        resume(&mut world);
    }
    assert_eq!(world.state.generation(), Generation(4));
}

#[test]
fn slow_1_a_node_with_a_slow_link_stands_by() {
    let mut model = Model { auto: false, ..llama() };
    model.run.sharding = Sharding::Replicated;
    let cluster = Cluster { model, gb: 500, gbit: 400.0 };
    for (nodes, expected) in [(5, vec![1, 2, 4, 5]), (4, vec![1, 2, 3, 4])] {
        let mut world = cluster.training(nodes, 40);
        cluster.measure_with(&mut world, Some(3));
        resume(&mut world);
        let reason = world.state.plan.as_ref().unwrap().reason.clone();
        assert_eq!(
            reason.starts_with("n3 has a slow network link (3.20 Gbit/s)"),
            nodes == 5,
            "{reason}"
        );
        let mut members = world.members();
        members.sort_unstable();
        // The job needs four nodes.
        assert_eq!(members, expected);
        check(&mut world, &[]);
    }
}

#[test]
fn a_step_is_abandoned_only_if_more_ranks_finish_it_much_sooner() {
    for (seconds, joiners, stop) in
        [(900, 12, Stop::Now), (900, 2, Stop::AtStepBoundary), (60, 12, Stop::AtStepBoundary)]
    {
        let mut world = World::training(4, |spec| spec.micro_batches = Some(48));
        for number in world.members() {
            world.worker(number).progress.as_mut().unwrap().micros = seconds * 1_000_000;
        }
        (5..5 + joiners).for_each(|number| world.join(number));
        world.pass(200);
        world.follow();
        let plan = world.state.plan.as_ref().unwrap();
        assert_eq!(
            (plan.members.len() as u64, plan.stop, plan.failure),
            (4 + joiners, stop, false),
            "{seconds} s"
        );
    }
}

/// STORE-2: whether a sharded script on four nodes can go on with so many writers.
#[test]
fn writers_need_only_the_memory_for_what_a_script_does_next() {
    let model = Model { is_script: true, auto: false, ..llama() };
    let mut world = World::training(4, |spec| {
        (spec.sharding, spec.micro_batches) = (Sharding::Zero3, Some(60));
    });
    let has_memory = |world: &mut World, peak: Option<u64>| {
        for number in 1..=4 {
            let mut meter = Meter::default();
            meter.on_profile(0, profile(model.clone(), number, Some(150 << 30)));
            if let Some(memory) = peak {
                let mut progress = world.worker(1).progress.unwrap();
                progress.usage.memory = memory;
                meter.on_step(world.state.mesh(), progress);
            }
            world.measurements.insert(id(number), meter.latest.unwrap());
        }
        world.observe(|view| {
            let member = &world.state.plan.as_ref().unwrap().members[0];
            [1, 3, 5].map(|ranks| {
                crate::planner::writers::has_memory(
                    &world.state,
                    view,
                    &vec![member.clone(); ranks],
                )
            })
        })
    };
    assert_eq!(has_memory(&mut world, Some(145 << 30)), [false, false, true], "large activations");
    assert_eq!(has_memory(&mut world, None), [false, false, true], "before the first step");
    world.checkpoint(1);
    assert_eq!(has_memory(&mut world, None), [false, true, true], "before a checkpoint is loaded");
    world.step(world.state.spec.total_steps.0);
    assert_eq!(has_memory(&mut world, Some(145 << 30)), [false, true, true], "after the last step");
}
