//! Compatibility with the released commit 9c79ed2, whose programs wrote the fixtures in
//! `released/`.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use chaos_tests::harness::{History, elastic, program};
use serde_json::Value;
use tempfile::TempDir;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(name)
}

fn read(path: PathBuf) -> String {
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"))
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("JSON")
}

/// The standard output of a command that must succeed.
#[track_caller]
fn stdout(command: &mut Command) -> String {
    let output = command.output().expect("the command starts");
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{command:?}: {}\n{out}{err}", output.status);
    out.into_owned()
}

/// What `fixtures.py` observes of the current build.
fn observe(what: &str) -> String {
    let programs = elastic().with_file_name("");
    stdout(Command::new("python3").arg(fixture("fixtures.py")).arg(what).arg(programs))
}

/// A folder with `data` and `outputs` of a sharded job on three nodes, stopped at `STOPPED_AT`.
fn stopped_job() -> TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    let archive = fixture("stopped-job.tar.gz");
    stdout(Command::new("tar").args(["--no-same-owner", "-xmf"]).arg(archive).current_dir(&folder));
    folder
}

const STOPPED_AT: u64 = 12;

/// Trains the stopped job to its end, and returns the era in which it finished.
fn resume(folder: &Path, arguments: &[&str]) -> Option<u64> {
    let outputs = folder.join("outputs");
    let seals_before = History::read(&outputs).tiers().len();
    let mut run = Command::new(elastic());
    run.arg("run").arg(fixture("job.toml")).args(arguments).current_dir(folder);
    let said = stdout(run.args(["--parallelism.sharding=FULL_SHARD", "--summary=summary.json"]));

    let history = History::read(&outputs);
    let seal = history.of("sealed").nth(seals_before).expect("a new generation");
    assert!(seal["tier"] == "checkpoint" && seal["restore"] == STOPPED_AT, "{seal}\n{said}");
    history.check(5, 120);
    let summary = json(&read(folder.join("summary.json")));
    assert!(summary["outcome"] == "finished" && summary["final_step"] == 120, "{summary}");
    let recorded = json(&read(fixture("digests.json")));
    let canary = &history.of("digests_recorded").last().expect("a canary digest")["arithmetic"];
    // Another kind of CPU rounds differently.
    if *canary == recorded["canary"] {
        for (name, digest) in recorded["stopped-job"].as_object().expect("digests") {
            assert_eq!(summary[name], *digest, "TRAJ-1: {name}");
        }
    }
    seal["era"].as_u64()
}

#[test]
fn a_stopped_job_resumes_from_its_raft_stores() {
    let job = stopped_job();
    assert_eq!(resume(job.path(), &["--standalone=3", "--min-nodes=3"]), Some(0));
    // DATA-1 over the sample logs of both builds.
    let replay = fixture("../oracles/replay.py");
    stdout(
        Command::new("python3").arg(replay).args(["outputs", "--final-step=120"]).current_dir(&job),
    );
}

#[test]
fn a_stopped_job_resumes_from_its_ledger_alone_on_fewer_nodes() {
    let job = stopped_job();
    fs::remove_dir_all(job.path().join("outputs/nodes")).expect("the node folders");
    assert_eq!(resume(job.path(), &["--standalone=2", "--reform"]), Some(1));
}

#[test]
#[ignore = "needs the kind of CPU that recorded them; `make test` probes for it"]
fn traj_1_float32_digests_equal_the_recorded_ones() {
    let (recorded, found) = (json(&read(fixture("digests.json"))), json(&observe("digests")));
    let layouts = recorded["layouts"].as_object().expect("layouts");
    let changed: Vec<_> =
        layouts.keys().filter(|name| found["layouts"][name] != layouts[*name]).collect();
    assert!(changed.is_empty(), "other digests for {changed:?}");
    assert_eq!(found["canary"], recorded["canary"]);
}

#[test]
fn flags_keys_json_fields_and_metrics_still_exist() {
    let (recorded, found) = (read(fixture("interface.txt")), observe("interface"));
    let found: BTreeSet<&str> = found.lines().collect();
    let missing: Vec<&str> = recorded.lines().filter(|line| !found.contains(line)).collect();
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn config_values_are_still_accepted_and_defaults_are_unchanged() {
    let values = |arguments: &[&str]| -> Vec<String> {
        let text = stdout(Command::new(elastic()).args(["run", "--print-config"]).args(arguments));
        text.lines().filter_map(|line| Some(line.split('#').next()?.trim().to_owned())).collect()
    };
    let defaults = values(&[]);
    assert_eq!(values(&[&fixture("defaults.toml").to_string_lossy()]), defaults);
    for choice in read(fixture("choices.txt")).lines() {
        values(&[choice]);
    }
}

/// The examples stand for users' programs, so they must build from their released source.
/// The module `own_model` runs the third one.
#[test]
fn example_programs_work_unchanged() {
    let sums = fixture("examples.sha256");
    stdout(Command::new("sha256sum").arg("--check").arg(sums).current_dir(fixture("../..")));

    let table = stdout(&mut Command::new(program("same_bits")));
    let sums: Vec<_> = table.lines().skip(1).map(|line| line.split(' ').next_back()).collect();
    assert_eq!(sums, [sums[0]; 5], "{table}");

    let job = stopped_job();
    let mut reader = Command::new(program("read_checkpoint"));
    reader.arg(job.path().join(format!("outputs/checkpoint/step-{STOPPED_AT}")));
    assert!(stdout(&mut reader).ends_with(&format!("step {STOPPED_AT}\n")));
    assert!(stdout(reader.arg("tok_embeddings.weight")).contains("4096 elements"));
}
