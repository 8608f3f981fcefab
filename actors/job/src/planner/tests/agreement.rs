//! CG: nodes of one job train on one dataset and compute the same bits.

use super::*;
use crate::report::Digests;

fn digests(dataset: u8, arithmetic: u8) -> Digests {
    Digests { dataset: [dataset; 32], arithmetic: [arithmetic; 32] }
}

/// Nodes of these digests found a job together, in order.
fn founded(exact: bool, nodes: &[(u8, u8)]) -> World {
    let mut world = World::empty(|spec| spec.exact = exact);
    for (number, (dataset, arithmetic)) in (1..).zip(nodes) {
        world.join(number);
        world.worker(number).digests = Some(digests(*dataset, *arithmetic));
    }
    world.act();
    world.pass(100);
    world
}

#[test]
fn what_most_have_is_recorded_and_others_are_turned_away_before_they_train() {
    let mut world = founded(true, &[(1, 9), (1, 3), (1, 3), (2, 3)]);
    check(&mut world, &["record 1 3"]);
    check(
        &mut world,
        &[
            "refuse n1: the canary step gives the digest 09.. there and 03.. on the nodes \
             of this job",
            "refuse n4: its dataset has the digest 02.. the job's has 01..",
            "plan 1 [n2 n3] now: started with 2 ranks",
        ],
    );
    assert_eq!(world.state.nodes[&id(1)].fenced().map(|(_, refused)| refused), Some(true));
    // Trying again changes nothing.
    world.start(1);
    world.report(1).boot = 101;
    let said = lines(&world.act());
    assert_eq!(said[0], "admit n1");
    world.worker(1).state = WorkerState::Ready;
    world.worker(1).digests = Some(digests(1, 9));
    let lines = lines(&world.act());
    assert!(lines[0].starts_with("refuse n1"), "{lines:?}");
}

#[test]
fn of_equally_many_the_first_rank_decides() {
    let mut world = founded(true, &[(1, 4), (1, 3)]);
    check(&mut world, &["record 1 4"]);
}

#[test]
fn a_joiner_of_another_kind_is_refused_or_in_a_job_that_is_not_exact_recorded() {
    let joined = |exact| {
        let mut world = founded(exact, &[(1, 3), (1, 3)]);
        world.follow();
        world.seal_members(|_| Position::Fresh);
        world.follow();
        world.step(10);
        world.follow();
        world.join(3);
        world.worker(3).digests = Some(digests(1, 9));
        world
    };
    let mut world = joined(true);
    let said = lines(&world.act());
    assert!(said[0] == "admit n3" && said[1].starts_with("refuse n3"), "{said:?}");
    world.pass(100);
    assert!(lines(&world.act()).is_empty(), "no plan with it");

    let mut world = joined(false);
    let said = lines(&world.act());
    assert!(said[0] == "admit n3" && said[1].starts_with("tolerate n3"), "{said:?}");
    world.pass(100);
    check(&mut world, &["plan 2 [n1 n2 n3] at the boundary: n3 joins"]);
}

/// A job that trained on three nodes with the digests (1, 3).
fn trained() -> World {
    let mut world = founded(true, &[(1, 3); 3]);
    world.follow();
    world.seal_members(|_| Position::Fresh);
    world.follow();
    world.step(10);
    world.follow();
    world.checkpoint(10);
    world
}

/// That job after a restart of all agents, whose workers get ready one after another.
fn restarted(nodes: &[(u8, u8)]) -> World {
    let mut world = trained();
    (1..=3).for_each(|number| world.start(number));
    world.follow();
    for (number, (dataset, arithmetic)) in (1..).zip(nodes) {
        world.worker(number).state = WorkerState::Ready;
        world.worker(number).digests = Some(digests(*dataset, *arithmetic));
        world.pass(1_000);
        world.follow();
    }
    world
}

#[test]
fn a_restarted_job_takes_a_new_canary_digest_only_if_no_node_has_the_old_one() {
    #[track_caller]
    fn check(nodes: [(u8, u8); 3], canary: u8, members: &[u64]) {
        let world = restarted(&nodes);
        assert_eq!(world.state.digests, Some(digests(1, canary)));
        assert_eq!(world.members(), members);
        assert_eq!(world.state.live_nodes().count(), members.len(), "the others are refused");
        let reason = &world.state.plan.as_ref().expect("a plan").reason;
        assert_eq!(reason.contains("canary digest"), canary != 3, "{reason}");
    }
    check([(1, 9), (1, 9), (1, 9)], 9, &[1, 2, 3]);
    check([(1, 8), (1, 9), (1, 9)], 9, &[2, 3]);
    check([(1, 9), (1, 9), (1, 3)], 3, &[3]);
    check([(2, 9), (2, 9), (2, 9)], 3, &[]);
}

#[test]
fn a_worker_that_never_gets_ready_delays_a_new_canary_digest_by_one_step_timeout() {
    let mut world = restarted(&[(1, 9), (1, 9)]);
    world.pass(30_000);
    check(&mut world, &["... waiting for the canary digests of all nodes"]);
    world.pass(30_000);
    world.follow();
    assert_eq!((world.state.digests, world.members()), (Some(digests(1, 9)), vec![1, 2]));
}

#[test]
fn a_running_job_keeps_its_canary_digest() {
    let mut world = trained();
    let replace = Command::RecordDigests { digests: digests(1, 9), at: world.view.clock };
    assert_eq!(world.state.execute(replace), None);
    (1..=3).for_each(|number| world.worker(number).digests = Some(digests(1, 9)));
    world.follow();
    assert_eq!((world.state.digests, world.members()), (Some(digests(1, 3)), vec![]));
}

#[test]
fn blame_1_a_script_whose_workers_differ_on_every_node_has_no_node_refused() {
    // Each node's second worker has the given canary digest, and its first one has 1.
    for (second, refused, fails) in [([2, 3], 0, true), ([1, 3], 1, false)] {
        let mut world = World::empty(|spec| spec.config = r#"{"job":{"script":"a.py"}}"#.into());
        for (number, canary) in (1..).zip(second) {
            world.join(number);
            world.worker(number).digests = Some(digests(1, 1));
            let mut worker = world.worker(number).clone();
            worker.worker = WorkerId(2);
            worker.slot = 1;
            worker.digests = Some(digests(1, canary));
            world.report(number).workers.push(worker);
            world.report(number).slots = 2;
        }
        world.act();
        world.pass(100);
        world.follow();
        assert_eq!(2 - world.state.live_nodes().count(), refused);
        let names_key = matches!(
            &world.state.phase,
            Phase::Failed { why, .. } if why.contains("--elastic.reduction=fast")
        );
        assert_eq!(names_key, fails);
    }
}
