//! Compares a job's node hours with the test's own clock.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::{FOLDER, Fleet, Machine, assert_says, recorded_status};

fn node_seconds(view: &Value) -> Option<f64> {
    Some(3600.0 * view["node_hours"].as_f64()?)
}

/// Waits until the last member knows the total and sees so many nodes.
fn read(fleet: &mut Fleet, nodes: u32) -> f64 {
    let command = format!("status --json --dump-folder {}", fleet.members.last().unwrap());
    fleet.job.wait("node hours", |job| {
        let status: Value =
            serde_json::from_slice(&job.elastic(&command).output().ok()?.stdout).ok()?;
        if status["capacity"]["present"] == nodes { node_seconds(&status) } else { None }
    })
}

/// Waits for a period in which the total grows by `nodes` each second, and returns the total.
fn grows_by(fleet: &mut Fleet, nodes: u32) -> f64 {
    let mut rates = Vec::new();
    for seconds in [2, 4, 8, 16] {
        let before = read(fleet, nodes);
        let began = Instant::now();
        std::thread::sleep(Duration::from_secs(seconds));
        let after = read(fleet, nodes);
        let rate = (after - before) / began.elapsed().as_secs_f64();
        if (rate - f64::from(nodes)).abs() < 0.3 {
            return after;
        }
        rates.push(rate);
    }
    panic!("{nodes} nodes were counted as {rates:?}");
}

/// Three nodes train, and one stands by. Then the founder dies.
fn lose_the_leader() -> (Fleet, f64) {
    let mut fleet = Fleet::new();
    fleet.job.write("pace", "500000");
    for _ in 0..4 {
        fleet.start_new();
    }
    let before = grows_by(&mut fleet, 4);
    fleet.job.kill(&fleet.members.remove(0));
    assert!(read(&mut fleet, 3) > before);
    let total = grows_by(&mut fleet, 3);
    (fleet, total)
}

/// A new machine continues the recorded total while it waits, without the time in between.
fn continue_on_a_new_node(fleet: &mut Fleet, at_least: f64) {
    let recorded = node_seconds(&recorded_status(&fleet.job)).unwrap();
    assert!(recorded >= at_least, "{recorded} < {at_least}");
    let page = Machine::WithoutToken.report(fleet).unwrap();
    assert_eq!(node_seconds(&page), Some(recorded));
    let text = fleet.job.output(&format!("status --checkpoint-folder {FOLDER}"), 4);
    assert_says(&text, &format!("node hours: {:.2}", recorded / 3600.0));
    std::thread::sleep(Duration::from_secs(2));
    fleet.members.clear();
    let began = Instant::now();
    fleet.start_new();
    let added = grows_by(fleet, 1) - recorded;
    assert!((0.0..began.elapsed().as_secs_f64() + 1.0).contains(&added), "{added}");
}

#[test]
fn obs_2_node_hours_count_standbys_and_waiting_but_not_a_stop() {
    let (mut fleet, total) = lose_the_leader();
    fleet.job.output(&format!("stop --dump-folder {}", fleet.members[0]), 0);
    fleet.exit(130);
    continue_on_a_new_node(&mut fleet, total);
}

#[test]
#[ignore = "campaign: it waits out the silence of a dead fleet"]
fn campaign_node_hours_outlast_the_quorum_and_all_nodes() {
    let (mut fleet, total) = lose_the_leader();
    for name in fleet.members.drain(..2) {
        fleet.job.kill(&name);
    }
    grows_by(&mut fleet, 1);
    // The record may lag by a minute, and that time would be lost with the last node.
    fleet
        .job
        .wait("the record", |job| (node_seconds(&recorded_status(job))? >= total).then_some(()));
    fleet.job.kill(&fleet.members[0]);
    continue_on_a_new_node(&mut fleet, total);
}
