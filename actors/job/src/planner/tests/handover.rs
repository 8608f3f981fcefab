//! A graceful departure from a sharded job with peer copies (STOP-1).

use job_types::shard::Tolerance;

use super::*;
use crate::state::preemption::StopCause;

/// Three ranks, each of which holds its shard and a copy of the previous rank's.
fn ring() -> World {
    let mut world = World::training(3, |spec| spec.sharding = Sharding::Zero3);
    for (number, shards) in [(1, [0, 2]), (2, [1, 0]), (3, [2, 1])] {
        hold(&mut world, number, &shards);
    }
    world
}

fn hold(world: &mut World, number: u64, shards: &[u32]) {
    let mesh = world.state.mesh();
    let health = Health {
        shards: shards.iter().map(|rank| mesh.shard(*rank)).collect(),
        protection: Some((world.state.generation(), Tolerance { nodes: 1, domains: None })),
        ..Health::default()
    };
    world.health.insert(id(number), vec![(WorkerId(1), health)]);
}

#[test]
fn stop_1_a_leaver_whose_shard_has_a_copy_goes_without_a_save() {
    let mut world = ring();
    world.report(3).leaving = true;
    check(&mut world, &["leave n3", "plan 2 [n1 n2] at the boundary: n3 leaves"]);

    let mut world = ring();
    world.health.clear();
    world.report(3).leaving = true;
    check(
        &mut world,
        &["leave n3", "plan 2 [n1 n2 n3] at the boundary to save: saving before n3 leaves"],
    );
}

#[test]
fn stop_1_leavers_that_hold_the_only_copies_hand_them_over_first() {
    let mut world = ring();
    (world.report(2).leaving, world.report(3).leaving) = (true, true);
    let handover = "plan 2 [n1 n2 n3] at the boundary: handing over before n2, n3 leave";
    check(&mut world, &["leave n2", "leave n3", handover]);
    assert_eq!(world.state.leavers(), [1, 2]);

    let lineage = Some((Era(1), Generation(1)));
    for number in 1..=3 {
        let (generation, position) = (Generation(2), Position::Open(Step(10)));
        let shard = world.state.mesh().shard(number as u32 - 1);
        world.answer(number, Sealed { generation, position, lineage, verdict: None, shard });
    }
    world.follow();
    assert!(world.state.is_sealed() && world.members() == [1, 2, 3], "the copies are on their way");

    hold(&mut world, 1, &[0, 1, 2]);
    hold(&mut world, 2, &[1]);
    hold(&mut world, 3, &[2]);
    world.step(11);
    world.follow();
    assert_eq!(world.members(), [1]);
    assert!(world.state.checkpoints.is_empty());
    assert_eq!(world.state.plan.map(|plan| plan.purpose), Some(Purpose::Train));
}

#[test]
fn obs_2_a_preemption_is_named_apart_from_a_drain_and_a_stop() {
    let mut world = ring();
    world.report(3).leaving = true;
    world.preempted.insert(id(3));
    let plan = "plan 2 [n1 n2] at the boundary: n3 was preempted";
    check(&mut world, &["preempt n3", "leave n3", plan]);

    for (has_notice, cause) in [(true, StopCause::Preemption), (false, StopCause::Departure)] {
        let mut world = ring();
        (1..=3).for_each(|node| world.report(node).leaving = true);
        world.preempted.extend(has_notice.then(|| id(2)));
        for command in world.decide().commands {
            world.state.execute(command);
        }
        assert_eq!(world.state.stop_cause(), Some(cause));
        assert!(world.state.plan.unwrap().reason.starts_with(cause.reason()));
    }
}

#[test]
fn a_leaver_with_a_copy_trains_on_while_its_notice_leaves_time() {
    let mut world = ring();
    world.report(3).leaving = true;
    world.training_on.insert(id(3));
    check(&mut world, &["leave n3"]);
    world.training_on.clear();
    check(&mut world, &["plan 2 [n1 n2] at the boundary: n3 leaves"]);
}

/// The members answer the newest plan with step 10, and restore it.
fn restore(world: &mut World) {
    let generation = world.state.generation();
    let lineage = Some((Era(1), Generation(1)));
    for (rank, number) in (0..).zip(world.members()) {
        let position = Position::Open(Step(10));
        let shard = world.state.mesh().shard(rank);
        world.answer(number, Sealed { generation, position, lineage, verdict: None, shard });
    }
    world.follow();
    assert!(world.state.is_sealed());
    for number in world.members() {
        world.worker(number).resumed = Some(ResumeTiming { generation, ..Default::default() });
    }
}

fn preempt(world: &mut World, numbers: &[u64]) {
    for number in numbers {
        world.report(*number).leaving = true;
        world.preempted.insert(id(*number));
    }
    world.follow();
}

#[test]
fn stop_3_leavers_take_their_snapshot_first_and_hand_over_while_it_is_written() {
    for min_nodes in [1, 2] {
        let mut world = ring();
        world.state.spec.min_nodes = min_nodes;
        preempt(&mut world, &[2, 3]);
        assert_eq!(world.state.plan.as_ref().map(|plan| plan.purpose), Some(Purpose::SaveAndStop));
        restore(&mut world);
        assert!(world.state.leavers().is_empty(), "no transfer delays the snapshot");
        check(&mut world, &[]);

        world.pass(1_200);
        let reason = "handing over, because n2, n3 were preempted";
        check(&mut world, &[&format!("plan 3 [n1 n2 n3] at the boundary to save: {reason}")]);
        assert_eq!(world.state.leavers(), [1, 2]);
        restore(&mut world);
        world.pass(5_000);
        check(&mut world, &[]);

        hold(&mut world, 1, &[0, 1, 2]);
        match min_nodes {
            1 => check(&mut world, &["plan 4 [n1] at the boundary: n2, n3 were preempted"]),
            _ => check(&mut world, &[]),
        }
    }
}

#[test]
fn stop_3_an_aborted_resharding_is_not_repeated_if_the_nodes_that_stay_hold_every_shard() {
    let mut world = World::training(4, |spec| spec.sharding = Sharding::Zero3);
    world.state.spec.min_nodes = 2;
    for (number, shards) in [(1, &[0, 1, 2, 3][..]), (2, &[1]), (3, &[2])] {
        hold(&mut world, number, shards);
    }
    let (old, lineage) = (world.state.mesh(), Some((Era(1), Generation(1))));
    world.kill_worker(4);
    world.follow();
    for number in 1..=3 {
        let (generation, position) = (Generation(2), Position::Open(Step(10)));
        let shard = old.shard(number as u32 - 1);
        world.answer(number, Sealed { generation, position, lineage, verdict: None, shard });
    }
    world.follow();
    assert!(world.state.is_sealed());
    preempt(&mut world, &[3]);
    assert_eq!((world.members(), world.state.is_sealed()), (vec![1, 2], false));
    preempt(&mut world, &[2]);
    assert_eq!(world.members(), [1]);
}

#[test]
fn stop_3_a_standby_takes_the_place_of_a_leaver_to_receive_the_state() {
    let mut world = ring();
    world.state.spec.max_nodes = 3;
    world.join(4);
    world.follow();
    preempt(&mut world, &[1, 2, 3]);
    restore(&mut world);
    world.pass(1_200);
    world.follow();
    assert_eq!(world.members(), [2, 3, 4]);
    assert_eq!(world.state.leavers(), [0, 1]);
}
