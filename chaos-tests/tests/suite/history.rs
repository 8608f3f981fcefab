//! All reports on a job tell one history, across crashes, restarts and hosts (OBS-1).

use std::{collections::BTreeMap, fs, process::Command, time::Instant};

use chaos_tests::harness::elastic;
use serde_json::Value;

use crate::commands::{Job, assert_says};

fn output(job: &Job, command: &str) -> String {
    let output = Command::new(elastic()).arg(command).current_dir(job.path("")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn summary(job: &Job, node: &str) -> Value {
    serde_json::from_str(&job.read(&format!("{node}.json"))).expect("a summary")
}

#[test]
fn obs_1_all_reports_have_the_crashes_of_hosts_that_are_gone() {
    let (mut job, flags) = (Job::fake(), "--metrics.enable_tensorboard --training.steps 120");
    let (began, mut down) = (Instant::now(), 0.0);
    job.start(&["a"], "a", flags);
    job.trains(&["a"]);
    let first_step = Instant::now();
    // The first restart has the node's store. The second has only the checkpoint folder.
    for (crashes, next) in ["a", "b"].into_iter().enumerate() {
        job.wait("the history", |job| {
            let history: Value =
                serde_json::from_str(&job.read("outputs/checkpoint/ledger/.history")).ok()?;
            let known = history["incidents"]["list"].as_array()?.len() == crashes;
            (known && history["incidents"]["doing"] == "Training").then_some(())
        });
        job.kill_nodes();
        let killed = Instant::now();
        std::thread::sleep(std::time::Duration::from_secs(1));
        if next == "b" {
            fs::remove_dir_all(job.path("outputs/nodes/a")).unwrap();
        }
        down += killed.elapsed().as_secs_f64();
        job.start(&[next], next, flags);
        job.trains(&[next]);
    }
    let trained = first_step.elapsed().as_secs_f64();
    job.write("pace", "0");
    let said = job.exit(&["b"], 0);
    assert_says(&said, "2 failures:");
    // OBS-3: the record lags behind the steps, so no restart knows the last one.
    assert!(said.contains("redone.") && !said.contains("No step was lost"), "{said}");

    let summary = summary(&job, "b");
    let kinds: BTreeMap<String, f64> =
        serde_json::from_value(summary["accounting"].clone()).unwrap();
    let wall = summary["wall_s"].as_f64().unwrap();
    assert!(trained < wall && wall < began.elapsed().as_secs_f64(), "{summary}");
    assert!(kinds["wait_for_nodes"] > down, "{down} s: {summary}");
    let crash = &summary["incidents"][1];
    let lower_bounds = [0, 1].map(|at| &summary["incidents"][at]["steps_redone_is_lower_bound"]);
    assert_eq!(lower_bounds, [&Value::Bool(true); 2], "{summary}");
    assert!(crash["cause"] == "lost all nodes" && crash["token_after"] == "1.1", "{summary}");
    assert!(
        crash["token_before"] == summary["incidents"][0]["token_after"] && summary["failures"] == 2,
        "{summary}"
    );
    assert_eq!(output(&job, "events").matches("  ! ").count(), 2);
    output(&job, "report");
    let page = job.read("outputs/report.html");
    assert_says(&page, "\"incident_count\":2");
    for kind in ["productive", "wait_for_nodes"] {
        assert_says(&page, &format!("\"{kind}\":{}", (kinds[kind] * 1e6).round()));
    }
    assert_eq!(fs::read_dir(job.path("outputs/tb")).unwrap().count(), 1);
}

#[test]
fn obs_1_the_token_total_runs_on_through_a_restart_with_another_batch() {
    let mut job = Job::real();
    job.run(&["a"], "--training.steps 2", 0);
    job.run(&["b"], "--training.steps 4 --training.global_batch_size 2 --job.reconfigure", 0);
    let steps = [job.steps("a"), job.steps("b")].concat();
    let totals: Vec<&Value> = steps.iter().map(|step| &step["tokens_seen"]).collect();
    assert_eq!(totals, [256, 512, 640, 768]);
    let summary = summary(&job, "b");
    let [rate, wall] = ["tokens_per_s", "wall_s"].map(|key| summary[key].as_f64().unwrap());
    assert!(summary["tokens_seen"] == 768 && (rate * wall - 768.0).abs() < 1e-6, "{summary}");
    assert!(summary["accounting"]["stopped"].as_f64() > Some(0.0), "{summary}");
}

#[test]
fn obs_1_nodes_that_did_not_compute_the_last_step_report_its_results() {
    let (mut job, flags) = (Job::real(), "--elastic.max_nodes 1");
    let results = |job: &Job, node| {
        let summary = summary(job, node);
        ["final_step", "tokens_seen", "final_loss"].map(|key| summary[key].clone())
    };
    // Training waits until the spare has joined.
    job.write("computing", "");
    let mut command = job.command("a", "a", flags);
    job.spawn("a", command.env(actors::breakpoint::VARIABLE, job.path("")));
    job.wait("first step", |job| (!job.read("computing").is_empty()).then_some(()));
    job.start(&["spare"], "a", flags);
    job.wait("spare", |job| job.read("spare.out").contains(", node spare").then_some(()));
    fs::remove_file(job.path("computing")).unwrap();
    job.exit(&["a", "spare"], 0);
    let expected = [20.into(), (20 * 256).into(), job.steps("a")[19]["loss"].clone()];
    assert_eq!(results(&job, "spare"), expected);

    // This node has nothing but the last checkpoint.
    fs::rename(job.path("outputs"), job.path("old")).unwrap();
    fs::create_dir_all(job.path("outputs/checkpoint")).unwrap();
    fs::rename(job.path("old/checkpoint/step-20"), job.path("outputs/checkpoint/step-20")).unwrap();
    job.run(&["b"], flags, 0);
    assert!(job.steps("b").is_empty());
    assert_eq!(results(&job, "b"), expected);
}

#[test]
fn a_job_finishes_although_no_log_can_be_written() {
    let mut job = Job::real();
    fs::create_dir_all(job.path("outputs/nodes/a")).unwrap();
    let logs = ["agent.log", "events.jsonl", "metrics.jsonl"];
    for name in logs.iter().chain(&["worker-0.log"]) {
        std::os::unix::fs::symlink("/dev/full", job.path("outputs/nodes/a").join(name)).unwrap();
    }
    ["outputs/nodes/a/ledger", "outputs/tb"].iter().for_each(|folder| job.write(folder, ""));
    let output = job.run(&["a"], "--training.steps 4 --metrics.enable_tensorboard", 0);
    assert_says(&output, "no failures");
    for name in logs {
        assert_eq!(output.matches(&format!("{name}: No space left")).count(), 1, "{output}");
    }
}
