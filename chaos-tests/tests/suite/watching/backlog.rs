//! `checkpoint.command` that is slower than training, across failures.

use serde_json::Value;

use super::{add_keys, noted_steps};
use crate::commands::{Job, assert_says};

/// The command waits for the file `go`, and notes its step if the checkpoint is still there.
fn job_with_slow_command() -> Job {
    let job = Job::fake();
    job.write(
        "note.sh",
        r#"echo $$ >pid; until [ -e go ]; do sleep 0.05; done
           test -f "$ELASTIC_CHECKPOINT/.metadata" && echo "$ELASTIC_CHECKPOINT_STEP" >>steps"#,
    );
    add_keys(&job, "checkpoint.command = 'sh note.sh'\ncheckpoint.keep_latest_k = 1");
    job
}

fn committed(job: &Job) -> Vec<u64> {
    let history = job.history();
    let steps = history.of("checkpoint_committed").filter_map(|event| event["step"].as_u64());
    std::collections::BTreeSet::from_iter(steps).into_iter().collect()
}

#[test]
fn a_new_leader_runs_the_commands_that_waited_and_retention_follows() {
    let (mut job, nodes) = (job_with_slow_command(), ["a", "b", "c"]);
    job.write("pace", "30000");
    job.start(&nodes, "a", "--min-nodes 2");
    job.trains(&nodes);
    job.wait("checkpoints", |job| (committed(job).len() > 2).then_some(()));
    let status: Value = serde_json::from_str(&job.output("status --json", 0)).unwrap();
    let (leader, others): (Vec<_>, Vec<_>) =
        nodes.into_iter().partition(|node| status["job"]["leader"] == *node);
    job.kill(leader[0]);
    job.trains(&others);
    job.write("go", "");
    job.wait("a deletion", |job| (job.checkpoints()[0] > committed(job)[0]).then_some(()));
    job.write("pace", "2000");
    job.exit(&others, 0);
    let mut steps = noted_steps(&job);
    steps.dedup();
    assert_eq!(steps, committed(&job));
}

#[test]
fn a_finished_job_runs_the_commands_that_its_last_node_did_not() {
    let (mut job, flags) = (job_with_slow_command(), "--training.steps 60");
    job.start(&["a"], "a", flags);
    job.wait("the wait", |job| job.read("a.out").contains("command has run for").then_some(()));
    // A scheduler signals the command too.
    let pid = job.read("pid");
    let command = nix::unistd::Pid::from_raw(pid.trim().parse().unwrap());
    nix::sys::signal::kill(command, nix::sys::signal::SIGTERM).unwrap();
    job.wait("another attempt", |job| (job.read("pid") != pid).then_some(()));
    job.kill_nodes();
    job.write("go", "");
    for _ in 0..2 {
        job.run(&["a"], flags, 0);
        assert_eq!(noted_steps(&job), [20, 40, 60]);
    }

    // A new host, with a position in the first format.
    let file = "outputs/checkpoint/ledger/.command";
    let mut stored: Value =
        serde_json::from_str(include_str!("../../../released/command-position-1.json")).unwrap();
    stored["job"] = serde_json::from_str::<Value>(&job.read(file)).unwrap()["job"].take();
    job.write(file, stored.to_string());
    job.run(&["b"], flags, 0);
    assert_eq!(noted_steps(&job)[3..], [40, 60]);
}

#[test]
fn retention_keeps_the_checkpoint_in_use_and_sixteen_that_wait() {
    let mut job = job_with_slow_command();
    job.start(&["a"], "a", "--training.steps 100000 --checkpoint.interval 5");
    job.wait("a warning", |job| job.read("a.out").contains("is skipped").then_some(()));
    job.write("pace", "400000");
    let kept = job.wait("the bound", |job| Some(job.checkpoints()).filter(|kept| kept.len() == 17));
    assert_eq!(kept[0], 5);
    assert_says(&job.read("a.out"), &format!("step {} is skipped", committed(&job)[1]));
}

#[test]
#[ignore = "campaign: a stop waits ten seconds for the command"]
fn campaign_a_command_starts_with_the_next_checkpoint_and_outlasts_a_stop() {
    let mut job = job_with_slow_command();
    job.start(&["a"], "a", "--checkpoint.command unset");
    let before = job.stop(&["a"]);
    job.start(&["a"], "a", "");
    job.stop(&["a"]);
    job.write("go", "");
    job.start(&["b"], "b", "");
    job.exit(&["b"], 0);
    let mut expected = committed(&job);
    expected.retain(|step| *step > before);
    assert_eq!(noted_steps(&job), expected);
}
