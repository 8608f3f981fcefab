//! BLAME-1, where the simulated worlds do not reach: lone nodes, joiners and restarts of the job.

use super::*;

/// The node is restarted, and its worker fails before it is ready.
fn fail_at_start(world: &mut World, number: u64) {
    world.start(number);
    world.follow();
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
    world.state.execute(Command::Fail { why: String::new(), final_: true, at, kind: None });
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
fn blame_1_the_crashes_of_the_only_healthy_node_count_against_the_job() {
    let mut world = World::training(1, |_| ());
    make_unhealthy(&mut world, 2);
    world.fail(1, FailureKind::Crashed);
    world.follow();
    assert_eq!(world.state.most_failing_node(), Some((&id(1), 1)));
    assert_eq!(crate::planner::worker_errors::of_one_node(&world.state), 0);
}

#[test]
fn blame_1_errors_are_forgotten_once_the_job_has_got_past_their_step() {
    let mut world = World::training(2, |_| ());
    world.worker(2).state = WorkerState::Fatal("no memory".into());
    world.follow();
    assert!(!world.state.ext().worker_errors.is_empty());
    world.settle();
    assert!(world.state.ext().worker_errors.is_empty());
}
