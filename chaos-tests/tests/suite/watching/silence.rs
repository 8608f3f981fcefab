//! Jobs that take no steps.

use nix::sys::signal::{SIGCONT, SIGSTOP};

use super::{Server, start};
use crate::commands::{Job, assert_says};

#[test]
fn a_job_that_lacks_a_node_alerts_once_and_again_when_it_resumes() {
    let (mut job, server) = (Job::fake(), Server::start());
    let flags = "--min-nodes 2 --elastic.step_timeout_s 6";
    job.write("pace", "100000");
    ["a", "b"].iter().for_each(|node| start(&mut job, node, flags, &server.address, ""));
    job.trains(&["a", "b"]);
    job.terminate("b");
    job.exit(&["b"], 75);
    let alert = job.wait("an alert", |_| server.alerts("stalled").pop());
    assert_says(&alert["message"].to_string(), "waiting for");
    assert_eq!(alert["step"], job.steps("a").last().unwrap()["step"]);
    start(&mut job, "b", flags, &server.address, "");
    job.wait("an alert", |_| server.alerts("resumed").pop());
    job.write("pace", "0");
    assert_says(&job.exit(&["a", "b"], 0), &format!("since step {}; waiting for", alert["step"]));
    assert_eq!(["stalled", "resumed"].map(|event| server.alerts(event).len()), [1, 1]);
}

#[test]
#[ignore = "campaign: a variation"]
fn campaign_a_job_without_a_quorum_alerts() {
    let (mut job, server, nodes) = (Job::fake(), Server::start(), ["a", "b", "c"]);
    let flags = "--min-nodes 3 --elastic.step_timeout_s 20 --checkpoint.enable=false";
    job.write("pace", "100000");
    nodes.iter().for_each(|node| start(&mut job, node, flags, &server.address, ""));
    job.trains(&nodes);
    ["a", "b"].iter().for_each(|node| job.signal(node, SIGSTOP));
    let alert = job.wait("an alert", |_| server.alerts("stalled").pop());
    assert_says(&alert["message"].to_string(), "no quorum");
    ["a", "b"].iter().for_each(|node| job.signal(node, SIGCONT));
    job.wait("an alert", |_| server.alerts("resumed").pop());
}
