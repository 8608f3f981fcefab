//! GN-6 with real processes: a join connects while the others train.

use std::{fs, time::Duration};

use chaos_tests::fake::{CONNECT_FAILS, CONNECT_GATE};

use crate::{membership::Nodes, quiet};

/// Starts a node, and waits for the plan that gives it a rank.
fn join(nodes: &mut Nodes, node: &str) {
    nodes.start(node, &[]);
    nodes.wait("a plan with the new node", |nodes| {
        let history = nodes.history();
        let plan = history.of("planned").last()?;
        plan["mesh"].as_array()?.contains(&node.into()).then_some(())
    });
}

/// How many of its generations the first node connected in the background.
fn adopted(nodes: &Nodes) -> usize {
    let log = fs::read_to_string(nodes.path("nodes/n1/agent.log")).unwrap();
    log.matches("communicators were created in the background").count()
}

#[test]
fn gn_6_a_join_connects_beside_the_steps_and_may_fail_or_be_overtaken() {
    let mut nodes = Nodes::new("background");
    let gate = nodes.path("gate");
    nodes.environment = vec![(CONNECT_GATE, gate.display().to_string())];
    nodes.pace(Duration::from_millis(100));
    join(&mut nodes, "n1");
    nodes.settle(&["n1"]);

    fs::write(&gate, "").unwrap();
    join(&mut nodes, "n2");
    nodes.pace(Duration::from_millis(20));
    let saved = nodes.checkpoints();
    nodes.wait("twenty more steps", |nodes| (nodes.checkpoints() >= saved + 2).then_some(()));
    nodes.pace(Duration::from_millis(200));
    assert_eq!(nodes.history().of("sealed").count(), 1);
    fs::remove_file(&gate).unwrap();
    nodes.settle(&["n1", "n2"]);
    nodes.wait("the log line", |nodes| (adopted(nodes) == 1).then_some(()));

    fs::write(&gate, "").unwrap();
    join(&mut nodes, "n3");
    nodes.wait("three ranks at the gate", |_| gate.with_extension("3").exists().then_some(()));
    nodes.kill_and_wait("n3");
    // The mesh that has lost only a joiner trains on, while it connects anew.
    nodes.wait("a plan without n3", |nodes| {
        (nodes.history().of("planned").last()?["failure"] == true).then_some(())
    });
    let steps = nodes.history().steps.len();
    nodes.wait("more steps", |nodes| (nodes.history().steps.len() > steps + 4).then_some(()));
    assert_eq!(nodes.history().of("sealed").count(), 2);
    fs::remove_file(&gate).unwrap();
    nodes.wait("the log line", |nodes| (adopted(nodes) == 2).then_some(()));
    nodes.settle(&["n1", "n2"]);

    let plans = nodes.history().of("planned").count();
    nodes.environment.push((CONNECT_FAILS, "1".into()));
    join(&mut nodes, "n4");
    nodes.settle(&["n1", "n2", "n4"]);
    assert_eq!(nodes.history().of("planned").count(), plans + 1);
    assert_eq!(&nodes.hurry_to_end(&["n1", "n2", "n4"]), quiet(), "TRAJ-1");
    assert_eq!(adopted(&nodes), 2);
}
