//! BLAME-1, where the simulated worlds do not reach: lone nodes, joiners and restarts of the job.

use super::*;
use crate::hosts::{HostChange, MachineId};

/// Starts a node's agent, with another boot id than it had.
fn restart(world: &mut World, number: u64) {
    let boot = world.state.nodes.get(&id(number)).map_or(number, |node| node.boot + 100);
    world.start(number);
    world.report(number).boot = boot;
}

/// The node is restarted, and its worker fails before it is ready.
fn fail_at_start(world: &mut World, number: u64) {
    restart(world, number);
    world.follow();
    assert!(world.state.nodes[&id(number)].is_live());
    world.worker(number).state = WorkerState::Fatal("no mount".into());
    world.worker(number).address = None;
    world.follow();
}

#[test]
fn blame_1_the_first_node_waits_for_a_second_one_only_if_the_job_needs_it() {
    let mut alone = World::empty(|_| ());
    fail_at_start(&mut alone, 1);
    assert_eq!(alone.state.failure(), Some(FailureKind::Other));

    let mut first = World::empty(|spec| spec.min_nodes = 2);
    first.start(1);
    first.follow();
    first.worker(1).state = WorkerState::Fatal("no mount".into());
    first.worker(1).address = None;
    first.pass(59_000);
    check(&mut first, &["... waiting to see whether other nodes share the error of n1: no mount"]);

    let mut joined = first.clone();
    joined.join(2);
    joined.follow();
    assert!(joined.state.is_going());
    assert_eq!(
        joined.state.nodes[&id(1)].fenced(),
        Some(("its worker cannot run: no mount", true))
    );

    first.pass(1_000);
    first.follow();
    assert_eq!(first.state.failure(), Some(FailureKind::Other));
}

#[test]
fn blame_1_joiners_that_cannot_start_do_not_end_a_job_whose_workers_run() {
    let mut world = World::training(2, |_| ());
    for number in [3, 4].repeat(3) {
        fail_at_start(&mut world, number);
        assert!(!world.state.nodes[&id(number)].is_live());
    }
    assert!(world.state.is_going());
}

#[test]
fn blame_1_errors_outlast_a_restart_unless_they_have_failed_the_job() {
    let restarted = |old: &JobState| {
        let stored = serde_json::to_string(&old.history()).unwrap();
        let mut new = JobState::found(old.spec.clone(), Era(2), old.founded);
        new.continue_history(serde_json::from_str(&stored).unwrap(), "", old.founded);
        JobState::from_snapshot(&new.to_snapshot()).unwrap()
    };
    let mut world = World::training(2, |_| ());
    world.worker(2).state = WorkerState::Fatal("no memory".into());
    world.follow();
    assert_eq!(restarted(&world.state).most_failing_node(), Some((&id(2), 1)));

    let at = world.view.clock;
    world.state.execute(Command::Fail {
        why: String::new(),
        final_: true,
        at,
        kind: Default::default(),
    });
    assert_eq!(restarted(&world.state).most_failing_node(), None);
}

/// The node fails its health check, and starts no worker.
fn make_unhealthy(world: &mut World, number: u64) {
    world.start(number);
    world.follow();
    world.fail(number, FailureKind::Unhealthy);
    world.report(number).workers.pop();
    world.follow();
    assert!(world.state.exclusions().contains_key(&id(number)));
}

#[test]
fn blame_1_an_unhealthy_node_does_not_hide_an_error_that_all_others_share() {
    let mut world = World::empty(|_| ());
    make_unhealthy(&mut world, 2);
    fail_at_start(&mut world, 1);
    assert_eq!(world.state.failure(), Some(FailureKind::Other));
}

#[test]
fn blame_1_a_job_that_has_trained_outlasts_any_number_of_failed_starts() {
    let mut world = World::training(2, |_| ());
    for number in [1, 2].repeat(30) {
        fail_at_start(&mut world, number);
        assert!(world.state.is_going());
    }
    assert_eq!(world.state.most_failing_node(), None, "they count against no node");
}

#[test]
fn blame_1_a_shared_error_ends_the_job_although_each_restart_begins_an_era() {
    let mut world = World::training(2, |spec| spec.max_failures = 3);
    for round in 1..=4 {
        assert_eq!(world.members().len(), 2, "round {round}");
        // A new era starts this count anew.
        world.state.failures_in_a_row = 0;
        for number in [1, 2] {
            world.worker(number).state = WorkerState::Fatal("no memory".into());
        }
        world.follow();
        assert_eq!(world.state.is_going(), round < 4);
        for number in [1, 2] {
            restart(&mut world, number);
            world.worker(number).state = WorkerState::Ready;
        }
        world.pass(3_000);
        world.follow();
    }
    assert_eq!(world.state.failure(), Some(FailureKind::Other));
}

#[test]
fn blame_1_a_reboot_after_one_failure_does_not_reset_the_count() {
    let mut world = World::training(2, |spec| spec.min_nodes = 2);
    world.fail(1, FailureKind::Crashed);
    world.follow();
    replace_machine(&mut world);
    assert_eq!(world.state.most_failing_node(), Some((&id(1), 1)));
    assert_eq!(world.state.failures_in_a_row, 1);
}

fn replace_machine(world: &mut World) {
    for machine in [1, 2] {
        let change = HostChange::RunsOn { machine: MachineId(machine), at: world.view.clock };
        world.state.execute(Command::ChangeHost(id(1), change)).expect("n1 has records");
    }
}

/// Crashes n1's first worker in each new mesh, until the job fails or refuses that node. Returns the
/// number of crashes.
fn crash_at_one_step(world: &mut World) -> u32 {
    for crashes in 1..100 {
        world.fail(1, FailureKind::Crashed);
        world.follow();
        // No other rank fails meanwhile.
        world.pass(3_000);
        world.follow();
        if !world.state.is_going() || !world.state.nodes[&id(1)].is_live() {
            return crashes;
        }
        world.worker(1).state = WorkerState::Ready;
        world.pass(200);
        world.follow();
        world.seal_members(|_| Position::Open(Step(10)));
        world.follow();
    }
    panic!("the crash loop does not end");
}

#[test]
fn blame_1_a_needed_node_is_refused_where_its_crashes_would_end_the_job() {
    let mut world = World::training(2, |spec| (spec.min_nodes, spec.max_failures) = (2, 10));
    assert_eq!(crash_at_one_step(&mut world), 11);
    assert!(world.state.is_going());

    replace_machine(&mut world);
    assert_eq!(world.state.most_failing_node(), None, "another machine has no failures");
    assert!(world.state.failures_in_a_row <= 1);
}

#[test]
fn blame_1_crashes_end_the_job_if_they_cannot_be_blamed_on_their_node() {
    let job = |nodes, config: &str| {
        World::training(nodes, |spec| {
            spec.min_nodes = nodes as u32;
            spec.max_failures = 10;
            spec.config = config.into();
        })
    };
    let mut with_spare = job(1, "{}");
    with_spare.state.spec.max_nodes = 1;
    with_spare.join(2);
    with_spare.follow();
    with_spare.report(2).workers[0].state = WorkerState::Starting;
    let never_blames = job(2, r#"{"elastic": {"max_node_failures": 0}}"#);
    for mut world in [with_spare, never_blames] {
        assert_eq!(crash_at_one_step(&mut world), 11);
        assert!(!world.state.is_going());
    }
}

#[test]
fn blame_1_errors_are_forgotten_once_the_job_has_got_past_their_step() {
    let mut world = World::training(2, |_| ());
    world.worker(2).state = WorkerState::Fatal("no memory".into());
    world.follow();
    assert!(!world.state.worker_errors.is_empty());
    world.settle();
    assert!(world.state.worker_errors.is_empty());
}
