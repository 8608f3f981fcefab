//! Machines that vanish without a reset, with default timeouts. The simulated worlds of the same name
//! cover the decisions, and this test their wiring.

use actors::agent::{Request, Response, Status, request_blocking};
use nix::sys::signal::Signal;

use crate::membership::{Nodes, addresses};

/// `elastic status` would also wait for the stopped agents on this machine.
fn status_of_n1(nodes: &Nodes) -> Option<Box<Status>> {
    match request_blocking(&nodes.path("nodes/n1"), &Request::Status) {
        Ok(Response::Status(status)) => Some(status),
        _ => None,
    }
}

/// Stops the processes of these nodes, once they hold two of three votes.
fn vanish(nodes: &mut Nodes, names: [&str; 2]) {
    nodes.wait("three voters", |nodes| {
        let status = status_of_n1(nodes)?;
        let vote = names.iter().all(|name| status.voters.iter().any(|voter| voter == name));
        (vote && status.voters.len() == 3 && status.job.reforming.automatic).then_some(())
    });
    let processes = names.map(|name| [nodes.agent(name).unwrap(), nodes.worker(name).unwrap()]);
    for process in processes.as_flattened() {
        assert!(process.signal(Signal::SIGSTOP));
    }
}

#[test]
fn stop_2_survivors_take_a_replacement_and_save_without_a_quorum() {
    let mut nodes = Nodes::new("spot");
    (nodes.limits[0], nodes.steps) = (2, 1_000_000);
    ["n4", "n5", "n1"].iter().for_each(|node| nodes.start(node, &[]));
    nodes.settle(&["n1", "n4", "n5"]);

    // The first node's command, without --join, would restart a job that has no survivors.
    vanish(&mut nodes, ["n4", "n5"]);
    nodes.start_at("n2", addresses(1)[0], &[]);
    nodes.settle(&["n1", "n2"]);
    nodes.start("n3", &[]);
    nodes.settle(&["n1", "n2", "n3"]);
    let history = nodes.history();
    let tiers = Vec::from_iter(history.of("sealed").filter(|seal| seal["era"] == 1));
    assert!(!tiers.is_empty() && tiers.iter().all(|seal| seal["tier"] == "live"), "{tiers:?}");

    vanish(&mut nodes, ["n2", "n3"]);
    let status = nodes.wait("lost quorum", |nodes| {
        status_of_n1(nodes).filter(|status| status.leader.is_none() && status.waiting.is_some())
    });
    assert_eq!(nodes.ask(&["evict", "n1"]).0, Some(1));
    assert_eq!(nodes.ask(&["evict", "n2"]).1, "the job no longer waits for node n2\n");
    assert_eq!(nodes.ask(&["stop"]).0, Some(0));
    let (_, said) = nodes.ended("n1");
    let step = status.workers[0].step.unwrap();
    assert!(nodes.path(&format!("checkpoint/step-{step}/.metadata")).exists(), "{said}");

    // Nodes that were only paused do not undo the stop, although they have a quorum of their own.
    let paused = nodes.cluster().processes();
    paused.iter().for_each(|process| _ = process.signal(Signal::SIGCONT));
    for node in ["n2", "n3", "n4", "n5"] {
        let (code, said) = nodes.ended(node);
        assert!(code == Some(130) && said.contains("was stopped while"), "{code:?}: {said}");
    }
}
