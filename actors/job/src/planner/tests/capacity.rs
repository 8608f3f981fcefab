//! The nodes that a job wants, by which a script scales its group (OBS-2).

use super::*;
use crate::overview::{Condition, Observation, Overview};

const MINUTE: u64 = 60_000_000;

fn three_nodes(max_nodes: u32) -> World {
    let mut world = World::training(3, |spec| spec.max_nodes = max_nodes);
    world.state.micro_batches = Some(48);
    world
}

fn summary(job: &Overview) -> (Condition, u32) {
    (job.condition, job.capacity.wanted)
}

#[test]
fn a_failure_keeps_the_nodes_for_a_while_if_a_restart_or_a_rollback_follows() {
    let divergence = job_types::divergence::Divergence { first: Step(9), last: Step(10) };
    let diverged = Some(crate::failure::FailureKind::Diverged(divergence));
    for (final_, kind, skips, expected) in [
        (false, None, "", (Condition::Failed, 4)),
        (true, None, "", (Condition::Failed, 0)),
        (true, diverged, "5:1", (Condition::Recovering, 4)),
        (true, diverged, "5:1,7:1", (Condition::Failed, 0)),
    ] {
        let mut state = three_nodes(4).state;
        let config = serde_json::json!({"training": {"max_rollbacks": 2, "skip_batches": skips}});
        state.spec.config = config.to_string();
        let kind = kind.unwrap_or_default();
        state.execute(Command::Fail { why: "error".into(), final_, at: Timestamp(MINUTE), kind });
        let mut job = Overview::of(&state);
        job.mark_silent();
        job.expire_restart(Timestamp(job.at.0 + 29 * MINUTE));
        assert_eq!(summary(&job), expected);
        job.expire_restart(Timestamp(job.at.0 + 31 * MINUTE));
        assert_eq!(summary(&job), (Condition::Failed, 0));
        job.mark_restarted();
        assert_eq!(summary(&job), (Condition::Starting, 4));
    }
}

#[test]
fn a_job_that_dies_while_it_saves_for_a_stop_wants_no_nodes() {
    let mut state = three_nodes(4).state;
    state.execute(Command::StopJob { at: Timestamp(MINUTE) });
    let mut job = Overview::of(&state);
    assert_eq!(summary(&job), (Condition::Stopping, 4));
    job.mark_silent();
    assert_eq!(summary(&job), (Condition::Silent, 0));

    let curve = Default::default();
    let now = Timestamp(MINUTE);
    let alone = Observation {
        now,
        last_step: None,
        curve: &curve,
        forecast: Default::default(),
        reachable: Some(1),
        waiting: None,
    };
    let mut job = Overview::new(&state, alone);
    job.mark_silent();
    assert_eq!(summary(&job), (Condition::Silent, 0));
}

#[test]
fn a_job_wants_the_nodes_that_train_and_no_more_unless_it_has_a_limit() {
    let wanted = |world: &World| Overview::of(&world.state).capacity.wanted;
    assert_eq!(wanted(&three_nodes(1024)), 3);
    let mut world = three_nodes(4);
    let mut large = world.state.nodes[&id(1)].clone();
    large.slots = 48;
    large.standing = crate::state::Standing::Gone("lost".into());
    world.state.nodes.insert(id(9), large);
    assert_eq!(wanted(&world), 4);
}

#[test]
fn one_small_node_does_not_multiply_the_nodes_that_a_job_wants() {
    for (max_nodes, expected) in [(1024, 3), (16, 6)] {
        let mut world = three_nodes(max_nodes);
        for number in [2, 3] {
            world.state.nodes.get_mut(&id(number)).unwrap().slots = 8;
        }
        assert_eq!(Overview::of(&world.state).capacity.wanted, expected);
    }
}

#[test]
fn a_failure_ends_the_job_only_if_it_was_being_stopped_or_drained() {
    let at = Timestamp(MINUTE);
    let wanted_after_failure = |mut state: JobState| {
        state.execute(Command::Fail {
            why: "error".into(),
            final_: false,
            at,
            kind: Default::default(),
        });
        Overview::of(&state).capacity.wanted
    };
    let mut drained = three_nodes(4).state;
    for (node, known) in drained.nodes.clone() {
        drained.execute(Command::Leave { node, incarnation: known.incarnation, at });
    }
    drained.execute(Command::StopJob { at });
    assert_eq!(wanted_after_failure(drained), 0);

    let mut state = three_nodes(4).state;
    state.execute(Command::StopJob { at });
    assert_eq!(wanted_after_failure(state.clone()), 0);
    state.execute(Command::Stopped { at });
    let known = state.nodes[&id(1)].clone();
    state.execute(Command::Admit {
        node: id(1),
        store: known.store,
        boot: known.boot + 100,
        address: known.address,
        slots: 1,
        pid: 1,
        at,
    });
    state.execute(Command::Start { at });
    assert_eq!(wanted_after_failure(state), 4);
}

#[test]
fn a_first_step_that_is_reported_during_a_stop_leaves_its_cause() {
    let at = Timestamp(MINUTE);
    let mut state = three_nodes(4).state;
    state.incidents.begin(at);
    state.execute(Command::StopJob { at });
    let generation = state.generation();
    let resume = Command::Resume { generation, step: Step(1), timing: Default::default(), at };
    assert!(state.execute(resume).is_some_and(|events| !events.is_empty()));
    assert!(Overview::of(&state).is_stop_requested());
}

#[test]
fn a_job_whose_last_step_is_saved_wants_one_node_more_than_it_needs() {
    for (min_nodes, stages, expected) in [(1, 1, 2), (4, 1, 5), (1, 2, 3), (8, 1, 8)] {
        let mut world = World::training(8, |spec| {
            spec.min_nodes = min_nodes;
            spec.max_nodes = 8;
            spec.parallel.stages = stages;
            spec.parallel.layers = 4;
        });
        world.checkpoint(LAST - 1);
        world.step(LAST);
        assert_eq!(Overview::of(&world.state).capacity.wanted, 8);
        world.checkpoint(LAST);
        assert_eq!(Overview::of(&world.state).capacity.wanted, expected);
    }
}
