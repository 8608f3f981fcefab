//! A graceful departure from a sharded job with peer copies (STOP-1).

use super::*;
use crate::{peers::Tolerance, state::preemption::StopCause};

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
    let mut health = Health::default();
    health.shards = shards.iter().map(|rank| mesh.shard(*rank)).collect();
    health.protection = Some((world.state.generation(), Tolerance { nodes: 1, domains: None }));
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
