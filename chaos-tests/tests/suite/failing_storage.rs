//! Real processes whose writes fail for a while (STORE-1), and nodes that cannot start.

use std::{fs, process::Command};

use serde_json::Value;

use crate::{
    commands::{Job, assert_says},
    quiet,
    watching::Server,
};

/// A node that may write no file beyond a size, as on a full disk. Its console is a pipe.
fn start_limited(job: &mut Job, server: &Server) {
    let mut node = job.command("a", "a", "");
    server.receive(&mut node);
    let mut command = Command::new("bash");
    let script = r#"trap '' XFSZ; echo $$ >pid; exec "$@" > >(cat >>a.out) 2>&1"#;
    command.args(["-c", script, "bash"]).arg(node.get_program()).args(node.get_args());
    command.envs(node.get_envs().filter_map(|(key, value)| Some((key, value?))));
    job.spawn("a", command.current_dir(job.path("")));
}

fn limit_files(processes: &[String], bytes: &str) {
    for pid in processes {
        let limited =
            Command::new("prlimit").arg(format!("--fsize={bytes}:")).args(["--pid", pid]).status();
        assert!(limited.expect("prlimit starts").success());
    }
}

fn status(job: &Job) -> Option<Value> {
    let output = job.elastic("status --json").output().ok()?;
    output.status.success().then(|| serde_json::from_slice(&output.stdout).ok())?
}

#[test]
fn store_1_a_job_that_can_write_nothing_holds_its_last_step_until_it_can() {
    let mut job = Job::fake();
    let server = Server::start();
    start_limited(&mut job, &server);
    job.wait("checkpoint", |job| job.checkpoints().pop());
    let worker = status(&job).expect("a status")["workers"][0]["pid"].to_string();
    let processes = [job.read("pid").trim().to_owned(), worker];
    limit_files(&processes, "0");
    job.write("pace", "0");
    job.wait("the last save", |job| {
        job.read("a.out").contains("400 is not saved yet").then_some(())
    });

    let storage = &status(&job).expect("a status")["storage"];
    assert_says(storage["error"].as_str().expect("an error"), "File too large");
    assert_eq!(storage["unsaved_steps"], 400 - job.checkpoints().pop().expect("a checkpoint"));
    assert!(storage["checkpoint_age_seconds"].is_number(), "{storage}");
    assert!(job.elastic("report").output().expect("elastic starts").status.success());
    assert_says(&job.read("outputs/report.html"), "File too large");
    let alert = job.wait("an alert", |_| server.alerts("storage_failing").pop());
    assert_says(&alert["text"].to_string(), "File too large");
    // The stop cannot be committed, so the node store fails too.
    assert!(job.elastic("stop").output().expect("elastic starts").status.success());
    job.wait("the store", |job| {
        job.read("a.out").contains("cannot write node store").then_some(())
    });

    limit_files(&processes, "unlimited");
    job.exit_with_any(&["a"], &[0, 130]);
    assert_eq!(job.checkpoints().pop(), Some(400));
    job.output("report", 0);
    assert_says(&job.read("outputs/report.html"), "File too large");
    job.run(&["a"], "", 0);
    assert_eq!((job.history().redone(), &job.digest("a")), (0, &quiet().state));
}

#[test]
fn the_report_shows_validations_and_an_outage_that_is_over() {
    let (mut job, server) = (Job::real(), Server::start());
    let keys = "steps = 1000\nvalidation = { enable = true, freq = 3, steps = 1 }";
    job.write("job.toml", job.read("job.toml").replace("steps = 20", keys));
    start_limited(&mut job, &server);
    let says = |job: &mut Job, file, words| {
        job.wait(words, |job| job.read(file).contains(words).then_some(()))
    };
    says(&mut job, "a.out", "validate step 3");
    let agent = [job.read("pid").trim().to_owned()];
    limit_files(&agent, "0");
    job.wait("an error", |job| status(job)?["storage"]["error"].is_string().then_some(()));
    limit_files(&agent, "unlimited");
    says(&mut job, "outputs/nodes/a/events.jsonl", "storage_recovered");
    job.kill_nodes();
    let (_, data) = crate::page::report(&job.path("outputs"));
    let loss = data["series"]["validation_loss"][2].as_f64().expect("a loss");
    assert_says(&job.read("a.out"), &format!("validate step 3  loss {loss:.5}"));
    let first = data["outages"].as_array().and_then(|all| all.last()).expect("an outage");
    assert!(first["start"].as_u64() < first["end"].as_u64(), "{first}");
}

#[test]
fn a_node_without_the_dataset_does_not_fail_a_running_job() {
    let mut job = Job::real();
    job.start(&["a"], "a", "--training.steps 100000 --lr_scheduler.total_steps 100000");
    job.trains(&["a"]);
    fs::create_dir(job.path("unmounted")).expect("a folder");
    job.start(&["b"], "a", "--training.dataset_path unmounted");
    assert_says(&job.exit(&["b"], 77), "running on other nodes");
}

#[test]
fn store_2_a_node_with_its_own_disk_stands_by_once_two_nodes_can_write() {
    let (mut job, server) = (Job::fake(), Server::start());
    for (node, flags) in [("a", "--min-nodes 2"), ("b", "--min-nodes 2 --checkpoint.folder own")] {
        let mut command = job.command(node, "a", flags);
        server.receive(&mut command);
        job.spawn(node, &mut command);
    }
    job.write("pace", "20000");
    let alert = job.wait("an alert", |_| server.alerts("node_excluded").pop());
    assert_says(&alert["text"].to_string(), "node b cannot write checkpoints");
    // STORE-4: b holds a copy of the state, and a saves alone.
    let saved = job.checkpoints().pop();
    job.wait("a checkpoint", |job| (job.checkpoints().pop() > saved).then_some(()));
    job.trains(&["a", "b"]);
    job.start(&["c"], "a", "--min-nodes 2");
    job.wait("a standby", |job| {
        let status = status(job)?;
        let has_two_writers = status["workers"].to_string().contains(r#""c""#);
        (has_two_writers && status["standbys"][0]["cause"] == "cannot_write").then_some(())
    });
    job.write("pace", "0");
    assert_says(&job.exit(&["a", "b", "c"], 0), "own is not the job's checkpoint folder");
    assert_eq!(job.checkpoints().pop(), Some(400));
    assert_eq!((job.history().redone(), &job.digest("a")), (0, &quiet().state));
}

#[test]
fn store_5_replacements_find_a_survivor_that_has_no_storage() {
    let flags = "--min-nodes 2 --checkpoint.interval 1000";
    let mut job = Job::fake();
    job.write("pace", "20000");
    job.start(&["a"], "a", flags);
    let mut survivor = job.command("b", "a", flags);
    survivor.env(dcp::fault::VARIABLE, job.path(""));
    job.spawn("b", &mut survivor);
    job.trains(&["a", "b"]);
    job.wait("quorum recovery", |job| {
        (status(job)?["status"]["job"]["reforming"]["automatic"] == true).then_some(())
    });
    job.write(dcp::fault::FAILING, "");
    job.kill("a");
    // They know only the address of a.
    job.start(&["c", "d"], "a", flags);
    job.trains(&["c", "d"]);
    let first = job.steps("c")[0]["step"].as_u64();
    assert!(first > Some(1), "the job has started over:\n{}", job.read("c.out"));
    fs::remove_file(job.path(dcp::fault::FAILING)).expect("the fault's file");
    job.write("pace", "0");
    job.exit(&["b", "c", "d"], 0);
    assert_eq!(job.digest("c"), quiet().state);
}

#[test]
fn stop_3_a_new_node_shares_a_save_that_is_stuck() {
    let flags = "--training.steps 100000 --lr_scheduler.total_steps 100000 \
                 --checkpoint.interval 100000 --elastic.preemption_notice file:notice-";
    let mut job = Job::real();
    job.start(&["a"], "a", &format!("{flags}a"));
    job.trains(&["a"]);
    // Files take the names of the first save's staging folders, so its shard cannot be written.
    let checkpoints = job.ledger();
    for step in 1..5000 {
        fs::write(checkpoints.stage(&dcp::folder::stage_name(0, 2, step)), "").expect("a file");
    }
    job.write("notice-a", "600");
    let step = job.wait("the save", |job| job.history().of("sealed").nth(1)?["restore"].as_u64());
    job.start(&["b"], "a", &format!("{flags}b"));
    assert_says(&job.exit(&["a", "b"], 75), "saving with more ranks");
    assert_eq!(job.checkpoints().pop(), Some(step));
    job.output(&format!("ckpt verify outputs/checkpoint/step-{step}"), 0);
}
