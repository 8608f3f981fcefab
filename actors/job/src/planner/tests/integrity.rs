//! Who is blamed for a failed integrity check (SDC-1).

use job_types::{
    Token,
    integrity::{Corruption, Mismatch},
};

use super::*;
use crate::failure::FailureKind;

const SCRIPT: &str = r#"{"job":{"script":"train.py"}}"#;
const ENGINE: &str = r#"{"job":{"script":null}}"#;

fn job(nodes: u64, config: &str) -> World {
    World::training(nodes, |spec| (spec.config, spec.max_failures) = (config.into(), 1000))
}

/// The check at `step` fails, ten steps after one that passed. One of the `nodes` is outvoted, and
/// several are tied.
fn mismatch(world: &mut World, step: u64, nodes: &[u64]) {
    let outvoted = nodes.len() == 1;
    let nodes = nodes.iter().copied().map(id).collect();
    fail_check(world, step, Mismatch { nodes, outvoted, in_state: true });
}

fn fail_check(world: &mut World, step: u64, mismatch: Mismatch) {
    world.step(step);
    let state = &world.state;
    let token = Token { job: state.spec.job, era: state.era, generation: state.generation() };
    let found = Corruption { token, step: Step(step), trusted: Step(step - 10), mismatch };
    let health = Health { corruption: Some(found), ..Default::default() };
    world.health.insert(id(1), vec![(WorkerId(1), health)]);
    world.follow();
}

/// The job starts over, and its workers restart if it is a script's.
fn roll_back(world: &mut World) {
    world.seal_members(|_| Position::Fresh);
    world.follow();
    if world.state.spec.config == SCRIPT {
        for number in world.members() {
            world.kill_worker(number);
            world.worker(number).state = WorkerState::Ready;
        }
        world.follow();
        world.seal_members(|_| Position::Fresh);
        world.follow();
    }
    assert!(world.state.is_sealed());
}

/// The quarantined nodes and the job's failure, after these checks have failed.
fn blamed(nodes: u64, config: &str, checks: &[(u64, &[u64])]) -> (Vec<u64>, Option<FailureKind>) {
    let mut world = job(nodes, config);
    for (step, nodes) in checks {
        mismatch(&mut world, *step, nodes);
        if world.state.is_going() {
            roll_back(&mut world);
        }
    }
    let quarantined = (1..=nodes).filter(|number| world.state.is_quarantined(&id(*number)));
    (quarantined.collect(), world.state.failure())
}

#[test]
fn sdc_1_a_script_is_ruled_out_before_a_node_is_quarantined() {
    assert_eq!(blamed(3, ENGINE, &[(10, &[1])]), (vec![1], None));
    for node in 1..=3 {
        assert_eq!(blamed(3, SCRIPT, &[(10, &[node])]), (vec![], None));
        assert_eq!(blamed(3, SCRIPT, &[(10, &[node]), (10, &[node])]), (vec![node], None));
    }
    // It follows rank 0, in the same steps or in unrelated ones.
    assert_eq!(blamed(3, SCRIPT, &[(10, &[1]), (10, &[2])]), (vec![], Some(FailureKind::Script)));
    assert_eq!(blamed(3, SCRIPT, &[(10, &[1]), (50, &[2])]), (vec![], None));
    // Rank 0 has no other node to go to.
    assert_eq!(blamed(1, SCRIPT, &[(10, &[1]), (10, &[1])]), (vec![], Some(FailureKind::Script)));
}

#[test]
fn sdc_1_a_tie_that_repeats_ends_the_job() {
    for (config, kind) in [(ENGINE, FailureKind::Other), (SCRIPT, FailureKind::Script)] {
        assert_eq!(blamed(2, config, &[(10, &[1, 2]), (50, &[1, 2])]), (vec![], None));
        // One step further resets the count of failures.
        assert_eq!(blamed(2, config, &[(10, &[1, 2]), (11, &[1, 2])]), (vec![], Some(kind)));
    }
}

#[test]
fn sdc_1_a_tie_waits_for_a_third_node_and_leaves_no_unchecked_checkpoint() {
    let changes: [fn(&mut World); 3] = [|it| it.start(3), |it| it.join(3), |it| it.checkpoint(5)];
    for change in changes {
        let mut world = job(2, ENGINE);
        mismatch(&mut world, 10, &[1, 2]);
        roll_back(&mut world);
        change(&mut world);
        world.follow();
        mismatch(&mut world, 10, &[1, 2]);
        assert!(world.state.is_going() && !world.state.is_sealed());
    }
}

/// The error that ends a job whose check at `step` keeps failing like this. No node is quarantined.
fn error(nodes: u64, config: &str, step: u64, mismatch: &Mismatch) -> String {
    let mut world = job(nodes, config);
    fail_check(&mut world, step, mismatch.clone());
    assert_eq!(world.state.live_nodes().count() as u64, nodes, "{mismatch:?}");
    roll_back(&mut world);
    fail_check(&mut world, step, mismatch.clone());
    assert_eq!(world.state.live_nodes().count() as u64, nodes, "{mismatch:?}");
    match world.state.phase {
        Phase::Failed { why, final_: true } => why,
        phase => panic!("{phase:?} after {mismatch:?}"),
    }
}

#[test]
fn blame_1_kernels_are_named_if_no_node_stands_out() {
    let keys = [(ENGINE, "--elastic.sdc_check_interval=0"), (SCRIPT, "--elastic.reduction=fast")];
    // The job's nodes, those that differ, whether they are outvoted, and the step. The check at
    // step 10 is the first one.
    let cases = [
        (3, 3, true, 10, "likely"),
        (3, 2, true, 50, "likely"),
        (8, 5, true, 50, "likely"),
        (2, 2, false, 10, "likely"),
        (8, 2, false, 50, "likely"),
        (2, 2, false, 50, "possible"),
    ];
    for (config, key) in keys {
        for (nodes, differing, outvoted, step, certainty) in cases {
            let differing = (1..=differing).map(id).collect();
            let mismatch = Mismatch { nodes: differing, outvoted, in_state: false };
            let why = error(nodes, config, step, &mismatch);
            assert!(why.contains(&format!("{certainty} cause is kernels")), "{why}");
            assert!(why.contains(key), "{why}");
            assert_eq!(why.contains("autotunes"), config == SCRIPT, "{why}");
        }
        let alone = Mismatch { nodes: [id(1)].into(), outvoted: true, in_state: false };
        assert!(error(1, config, 10, &alone).contains(key));
    }
}

#[test]
fn blame_1_up_to_half_of_the_nodes_are_quarantined() {
    let mut world = job(4, ENGINE);
    let nodes = [id(2), id(3)].into();
    fail_check(&mut world, 10, Mismatch { nodes, outvoted: true, in_state: false });
    assert_eq!(world.members(), [1, 4]);
    let (cause, _) = world.state.nodes[&id(2)].fenced().expect("it is quarantined");
    assert!(cause.ends_with("`elastic readmit n2`"), "{cause}");
}

#[test]
fn sdc_1_the_only_node_is_quarantined_if_an_earlier_check_has_passed() {
    let mut world = job(1, ENGINE);
    fail_check(&mut world, 50, Mismatch { nodes: [id(1)].into(), outvoted: true, in_state: false });
    assert!(world.state.is_quarantined(&id(1)));
}
