//! `elastic run --restart`, `stop --wait`, `stop --hold` and `resume`.

use std::{fs, time::Duration};

use actors::breakpoint::{self, Point};
use chaos_tests::{
    bucket::{Bucket, Fault},
    fake,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use crate::{
    commands::{Job, assert_says},
    quiet,
};

const NO_SAVES: &str = "--checkpoint.interval 1000000";

/// The process that `--restart` supervises.
fn agent(job: &Job, node: &str) -> Pid {
    let status: Value = serde_json::from_str(&job.output("status --json", 0)).unwrap();
    let nodes = status["nodes"].as_array().unwrap();
    let pid = &nodes.iter().find(|known| known["id"] == node).unwrap()["pid"];
    Pid::from_raw(pid.as_i64().unwrap() as i32)
}

/// Of a job that no node runs.
fn record(job: &Job) -> Value {
    let output = job.elastic("status --json").output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap()
}

fn slow_job() -> Job {
    let job = Job::fake();
    job.write("pace", "50000");
    job
}

#[test]
fn restart_follows_a_crash_but_no_drain_or_signal_and_starts_fresh_once() {
    let mut job = slow_job();
    let flags = "--restart --fresh --checkpoint.interval 2";
    job.start(&["a"], "a", flags);
    job.wait("checkpoint", |job| job.path("outputs/checkpoint/step-2").exists().then_some(()));
    kill(agent(&job, "a"), Signal::SIGKILL).unwrap();
    job.wait("restart", |job| job.read("a.out").contains("restarting it").then_some(()));
    job.trains(&["a"]);
    assert!(!job.path("outputs/checkpoint.old-1").exists(), "{}", job.read("a.out"));

    job.start(&["b"], "a", "--restart --checkpoint.interval 2");
    job.trains(&["b"]);
    job.output("drain b", 0);
    assert!(!job.exit(&["b"], 75).contains("restarting it"));

    // As from a scheduler that signals every process.
    let node = agent(&job, "a");
    job.signal("a", Signal::SIGINT);
    kill(node, Signal::SIGINT).unwrap();
    let said = job.exit(&["a"], 130);
    assert_says(&said, "stopped with a checkpoint");
    assert_eq!(said.matches("restarting it").count(), 1, "{said}");

    job.run(&["a"], "--restart --checkpoint.interval 2", 0);
    assert_eq!(job.digest("a"), quiet().state);
    job.run(&["c"], "--restart --training.steps none", 2);
}

#[test]
fn res_1_an_automatic_restart_does_not_undo_a_stop() {
    const RESTART: &str = "--restart --node-id n1 --listen 127.0.0.1:0";
    for (launcher, request, point, code) in [
        ("--standalone 1", "stop", Point::StopSaving, 130),
        (RESTART, "stop", Point::StopSaving, 130),
        (RESTART, "stop", Point::Ending, 130),
        (RESTART, "drain n1", Point::StopSaving, 1),
    ] {
        let mut job = slow_job();
        job.write(point.name(), "");
        let mut command = job.elastic(&format!("run job.toml {NO_SAVES} {launcher}"));
        command.env(breakpoint::VARIABLE, job.path(""));
        command.env(fake::PACE, job.path("pace"));
        job.capture("n1", &mut command);
        job.spawn("n1", &mut command);
        job.trains(&["n1"]);
        let node = agent(&job, "n1");
        job.output(request, 0);
        job.wait("the stop", |job| job.read("n1.out").contains("the job is saving").then_some(()));
        job.wait("the breakpoint", |job| (!job.read(point.name()).is_empty()).then_some(()));
        kill(node, Signal::SIGKILL).unwrap();
        fs::remove_file(job.path(point.name())).unwrap();
        let steps = job.steps("n1").len();
        let said = job.exit(&["n1"], code);
        assert_eq!(said.contains("restarting it"), request == "stop", "{said}");
        assert_eq!(job.steps("n1").len(), steps, "{launcher}, {point:?}");
    }
}

#[test]
fn res_1_a_command_that_crashes_before_it_has_resumed_the_job_tries_again() {
    let mut job = slow_job();
    let nodes = ["a", "b", "c"];
    let flags = format!("--min-nodes 2 {NO_SAVES}");
    job.start(&nodes, "a", &flags);
    job.stop(&nodes);
    // It waits for its quorum.
    job.start(&["a"], "a", &format!("--restart {flags}"));
    job.wait("the agent", |job| {
        job.elastic("status").output().ok()?.status.success().then_some(())
    });
    let status: Value = serde_json::from_str(&job.output("status --json", 0)).unwrap();
    let pid = status["agents"][0]["pid"].as_i64().unwrap();
    assert!(!job.path("outputs/nodes/a/launch-id").exists());
    kill(Pid::from_raw(pid as i32), Signal::SIGKILL).unwrap();
    job.wait("restart", |job| job.read("a.out").contains("restarting it").then_some(()));
    job.write("pace", "0");
    job.start(&["b"], "a", &flags);
    // It has no quorum without the restarted node.
    job.exit(&["a", "b"], 0);
    assert_eq!(job.digest("a"), quiet().state);
    assert!(job.path("outputs/nodes/a/launch-id").exists());
}

#[test]
fn res_1_a_restarted_member_without_a_quorum_exits_although_no_end_is_recorded() {
    let mut job = slow_job();
    let nodes = ["a", "b", "c"];
    let ending = Point::Ending.name();
    job.write(ending, "");
    for node in nodes {
        let mut command = job.command(node, "a", &format!("--restart --min-nodes 2 {NO_SAVES}"));
        job.spawn(node, command.env(breakpoint::VARIABLE, job.path("")));
    }
    job.trains(&nodes);
    let status: Value = serde_json::from_str(&job.output("status --json", 0)).unwrap();
    // The node with rank 0 records the end.
    let first = status["workers"].as_array().unwrap().iter().find(|worker| worker["rank"] == 0);
    let speaker = agent(&job, first.unwrap()["node"].as_str().unwrap());
    job.output("stop", 0);
    job.wait("the end", |job| (!job.read(ending).is_empty()).then_some(()));
    kill(speaker, Signal::SIGKILL).unwrap();
    fs::remove_file(job.path(ending)).unwrap();
    let steps = nodes.map(|node| job.steps(node).len());
    assert_says(&job.exit(&nodes, 130), "restarting it");
    assert_eq!(nodes.map(|node| job.steps(node).len()), steps);
}

/// Kills the agent of `victim` while the job saves for `elastic stop`.
fn crash_during_a_stop(nodes: &[&str], victim: &str, bucket: Option<&Bucket>) {
    let mut job = slow_job();
    let saving = Point::StopSaving.name();
    job.write(saving, "");
    let folder = bucket.map_or("outputs/checkpoint".into(), |bucket| bucket.url("run"));
    let environment = bucket.map(Bucket::environment).unwrap_or_default();
    let key = bucket.map(|_| format!("--checkpoint.folder {folder}")).unwrap_or_default();
    let start = |job: &mut Job| {
        for node in nodes {
            let mut command = job.command(node, nodes[0], &format!("--restart {NO_SAVES} {key}"));
            command.env(breakpoint::VARIABLE, job.path("")).envs(environment.clone());
            job.spawn(node, &mut command);
        }
    };
    start(&mut job);
    job.trains(nodes);
    let node = agent(&job, victim);
    bucket.iter().for_each(|bucket| bucket.inject(Fault::Delay(Duration::from_secs(1))));
    job.output("stop", 0);
    job.wait("the save", |job| (!job.read(saving).is_empty()).then_some(()));
    kill(node, Signal::SIGKILL).unwrap();
    fs::remove_file(job.path(saving)).unwrap();
    assert_says(&job.exit(nodes, 130), "restarting it");
    bucket.iter().for_each(|bucket| bucket.inject(Fault::None));
    let mut status = job.elastic(&format!("status --json --checkpoint-folder {folder}"));
    let output = status.envs(environment.clone()).output().unwrap();
    let record: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(record["job"]["condition"], "stopped", "{record}");
    assert_eq!(record["capacity"]["wanted"], 0);
    assert_eq!(record["job"]["latest_checkpoint"], record["step"]);

    job.write("pace", "0");
    start(&mut job);
    job.exit(nodes, 0);
    assert_eq!(job.digest(nodes[0]), quiet().state);
}

#[test]
fn res_1_a_node_that_restarts_after_the_others_have_stopped_stays_out() {
    crash_during_a_stop(&["a", "b", "c"], "c", None);
}

#[test]
#[ignore = "campaign: a variation"]
fn campaign_a_restarted_node_gives_a_stopping_job_its_quorum_back() {
    crash_during_a_stop(&["a", "b"], "a", None);
}

#[test]
#[ignore = "campaign: a request takes a second"]
fn campaign_a_restarted_node_does_not_undo_a_stop_on_a_slow_bucket() {
    crash_during_a_stop(&["a", "b", "c"], "c", Some(&Bucket::start()));
}

#[test]
fn a_held_job_is_saved_and_stays_stopped_until_it_is_resumed() {
    let mut job = slow_job();
    job.output("stop --hold", 4);
    job.start(&["a"], "a", NO_SAVES);
    job.trains(&["a"]);
    let said = job.output("stop --hold --wait", 0);
    let saved = job.checkpoints().pop().expect("a checkpoint");
    assert_says(&said, &format!("step {saved} is saved"));
    assert_says(&job.exit(&["a"], 130), "elastic resume");
    assert_says(&job.output("stop --wait", 0), &format!("step {saved} is saved"));

    let records = job.ledger().records().unwrap().len();
    for flags in ["--restart", "--fresh"] {
        assert_says(&job.run(&["b"], flags, 130), "the job is on hold: run `elastic resume");
    }
    assert_eq!(job.ledger().records().unwrap().len(), records);
    let wanted = |job: &Job| {
        let record = record(job);
        (record["job"]["held"].as_bool().unwrap(), record["capacity"]["wanted"].as_u64().unwrap())
    };
    assert_eq!(wanted(&job), (true, 0));
    assert_says(&job.output("resume", 0), "the hold is lifted");
    assert_eq!(wanted(&job), (false, 1));
    assert_says(&job.output("stop", 4), "It still wants nodes");
    // A script must not scale the group by a guess.
    for name in [".hold", ".resumed"] {
        let path = job.path("outputs/checkpoint/ledger").join(name);
        let _ = fs::remove_file(&path);
        fs::create_dir(&path).unwrap();
        let said = job.output("status --json", 4);
        assert!(said.contains(name) && !said.contains("wanted"), "{said}");
        fs::remove_dir(&path).unwrap();
    }

    job.write("pace", "50000");
    job.start(&["a"], "a", NO_SAVES);
    job.trains(&["a"]);
    job.output("stop --wait", 0);
    assert_eq!(wanted(&job), (false, 0));
    job.exit(&["a"], 130);
    job.run(&["a"], NO_SAVES, 0);
    assert_eq!(job.digest("a"), quiet().state);
    assert_eq!(job.history().redone(), 0);
}

#[test]
fn a_node_that_the_stop_has_missed_finds_the_hold() {
    let mut job = Job::fake();
    job.write("pace", "200000");
    job.start(&["a"], "a", NO_SAVES);
    job.trains(&["a"]);
    fs::write(job.path("outputs/checkpoint/ledger/.hold"), "").unwrap();
    assert_says(&job.exit(&["a"], 130), "the job is on hold");
    assert_eq!(job.checkpoints().pop(), job.steps("a").pop().unwrap()["step"].as_u64());
}

#[test]
fn waiting_for_a_stop_that_loses_steps_fails() {
    let mut job = slow_job();
    job.start(&["a"], "a", "--checkpoint.no_enable");
    job.trains(&["a"]);
    assert_says(&job.output("stop --wait", 1), "stopped without saving step");
    job.exit(&["a"], 130);
}

#[test]
#[ignore = "campaign: a variation"]
fn campaign_a_node_that_resumes_a_fleets_job_without_its_token_says_so() {
    let bucket = Bucket::start();
    let mut job = slow_job();
    let flags = format!("--max-nodes 2 --checkpoint.folder {}", bucket.url("run"));
    for (node, has_token) in [("a", true), ("b", true), ("c", false)] {
        let mut command = job.command(node, node, &flags);
        if !has_token {
            command.env_remove("ELASTIC_TOKEN");
        }
        job.spawn(node, command.envs(bucket.environment()));
        job.trains(&[node]);
        job.signal(node, Signal::SIGTERM);
        assert_eq!(job.exit(&[node], 130).contains("this node has no token"), !has_token);
    }
}
