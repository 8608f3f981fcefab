//! An intact checkpoint is enough, whatever else a purge of old files takes (LG-4).

use std::{fs, path::Path, process::Command, time::SystemTime};

use chaos_tests::harness::elastic;

use crate::{
    commands::{Job, assert_says},
    quiet,
};

/// Deletes the files that were last written before `limit`, as a scratch file system does.
fn purge(folder: &Path, limit: SystemTime) {
    for entry in fs::read_dir(folder).unwrap().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            purge(&entry.path(), limit);
            let _ = fs::remove_dir(entry.path());
        } else if metadata.modified().unwrap() < limit {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Leaves nothing that is older than the checkpoint of `step`.
fn purge_before(job: &Job, step: u64) {
    let files = fs::read_dir(job.path(&format!("outputs/checkpoint/step-{step}"))).unwrap();
    let times = files.flatten().map(|file| file.metadata().unwrap().modified().unwrap());
    purge(&job.path("outputs"), times.min().unwrap());
}

fn remove(job: &Job, names: &[&str]) {
    for name in names {
        let path = job.path(&format!("outputs/checkpoint/{name}"));
        // A running job writes into it meanwhile.
        fs::rename(&path, job.path("purged")).unwrap();
        fs::remove_dir_all(job.path("purged")).unwrap();
    }
}

fn wait_for_save(job: &mut Job) {
    let next = job.steps("a").last().map_or(0, |line| line["step"].as_u64().unwrap());
    job.wait("a save", |job| job.checkpoints().pop().filter(|step| *step > next));
}

#[test]
fn lg_4_a_job_outlives_purges_while_it_runs_and_while_it_is_stopped() {
    let mut job = Job::fake();
    job.write("pace", "5000");
    job.start(&["a"], "a", "");
    wait_for_save(&mut job);
    for names in [&["ledger"][..], &["ledger-snapshots", "ledger"]] {
        remove(&job, names);
        wait_for_save(&mut job);
    }
    let saved = job.stop(&["a"]);
    purge_before(&job, saved);
    assert!(!job.path("outputs/nodes/a/identity.pem").exists());
    let verified = Command::new(elastic())
        .args(["ckpt", "verify"])
        .arg(job.path(&format!("outputs/checkpoint/step-{saved}")))
        .output();
    assert_says(
        &String::from_utf8_lossy(&verified.unwrap().stdout),
        "XXH128 of the checkpoint index",
    );
    assert_says(&job.run(&["a"], "--optimizer.lr 1", 2), "optimizer.lr");
    assert_says(&job.run(&["a"], "", 0), &format!("resuming from step {saved}"));
    assert_eq!(job.digest("a"), quiet().state);
}

#[test]
fn lg_4_a_ledger_without_snapshots_may_lose_its_first_records_or_all() {
    let mut job = Job::fake();
    let flags = "--checkpoint.interval 2 --checkpoint.keep_latest_k 0 --training.steps";
    let age = |job: &Job| {
        let (last, _) = job.ledger().records().unwrap().pop().unwrap();
        remove(job, &["ledger-snapshots"]);
        for seq in 0..last {
            let _ = fs::remove_file(job.path(&format!("outputs/checkpoint/ledger/{seq:08}.json")));
        }
    };
    job.run(&["a"], &format!("{flags} 4"), 0);
    age(&job);
    assert_says(&job.run(&["a"], &format!("{flags} 6"), 0), "resuming from step 4");
    age(&job);
    job.run(&["b"], &format!("{flags} 8"), 0);
    remove(&job, &["ledger-snapshots", "ledger"]);
    job.run(&["c"], &format!("{flags} 10"), 0);
    assert_eq!([&job.steps("b")[0]["step"], &job.steps("c")[0]["step"]], [7, 9]);
    assert_eq!(job.checkpoints(), [2, 4, 6, 8, 10]);

    for step in job.checkpoints() {
        remove(&job, &[&format!("step-{step}")]);
    }
    assert_says(&job.run(&["c"], &format!("{flags} 12"), 2), "all of its checkpoints are gone");
}

#[test]
fn lg_4_purged_frozen_weights_are_copied_again() {
    let mut job = Job::real();
    job.run(&["a"], "--training.steps 1 --dump-folder model", 0);
    let flags =
        "--lora.r 2 --checkpoint.initial_load_path model/checkpoint/step-1 --training.steps";
    job.run(&["a"], &format!("{flags} 2"), 0);
    let sums = job.read("outputs/checkpoint/base/XXH128SUMS");
    purge_before(&job, 2);
    assert!(!job.path("outputs/checkpoint/base").exists() && !sums.is_empty());
    assert_says(&job.run(&["a"], &format!("{flags} 3"), 0), "resuming from step 2");
    assert_eq!(job.read("outputs/checkpoint/base/XXH128SUMS"), sums);
}

/// The fixture holds version 1 of the ledger's snapshots and of the history, and no record.
#[test]
fn lg_4_a_stored_snapshot_and_history_continue_their_job() {
    let mut job = Job::real();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/released/ledger-snapshots-1.tar.gz");
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xmf", archive]).current_dir(job.path(""));
    assert!(tar.status().unwrap().success());
    job.run(&["a"], "--training.steps 8", 0);
    assert_eq!(job.steps("a")[0]["step"], 7);
    let summary: serde_json::Value = serde_json::from_str(&job.read("a.json")).unwrap();
    assert_eq!(summary["job"], "171e6354-1a48-42bd-9796-2b9e4fdafe7d");
    assert!(summary["accounting"]["stopped"].as_f64() > Some(0.0), "{summary}");
}
