//! Joins and layouts that are priced in time (GR).

use super::*;
use crate::unstable::cost::{
    Costs, Machine, Meter, Model, PER_GBIT, Profile, Speeds, tests::llama,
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
        let (gpu_bytes, host_bytes, mesh) = (Some(self.gb << 30), 1 << 40, world.state.mesh());
        let machine = Machine { ranks: 1, gpu_bytes, host_bytes };
        let costs =
            Costs::new(self.model.clone(), machine, Default::default(), world.state.micro_batches);
        let speeds = Speeds { turn: 1.0, link: self.gbit * PER_GBIT };
        let micros = (costs.price(mesh).seconds(speeds) * 1e6) as u64;
        for number in world.members() {
            let (mut meter, last) = (Meter::default(), world.worker(number).progress.unwrap());
            let (machine, zone) = (number.to_string(), Some((number % 2).to_string()));
            meter.on_profile(Profile {
                model: self.model.clone(),
                gpu_bytes,
                host_bytes,
                machine,
                zone,
            });
            meter.on_link(speeds.link as u64);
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
    assert_eq!(world.state.ext().layout_changes.len(), 1);
    assert_eq!((mesh.replicas, mesh.shards), (4, 2));
    assert!(members.chunks(2).all(|pair| pair[0] % 2 == pair[1] % 2), "{members:?}");
    assert_eq!(JobState::from_snapshot(&world.state.to_snapshot()).unwrap().mesh(), mesh);
    cluster.measure(&mut world);
    check(&mut world, &[]);
}

#[test]
fn peer_1_no_node_with_the_only_copy_of_a_shard_stands_by() {
    let cluster = Cluster { model: llama(), gb: 75, gbit: 25.0 };
    let mut world = cluster.training(5, 32);
    check(&mut world, &[]);
    let mesh = world.state.mesh();
    for rank in 0..5 {
        let shards = vec![mesh.shard(rank), mesh.shard((rank + 1) % 5)];
        let protection = Some((Generation(1), crate::peers::Tolerance { nodes: 1, domains: None }));
        let health = Health { shards, protection, ..Health::default() };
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
