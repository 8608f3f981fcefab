//! Compatibility with the releases of docs/reference/compatibility.md, whose programs wrote the
//! fixtures in `released/`. `released/fixtures.py` runs the jobs, so that it can use any build.

use std::{
    collections::BTreeSet,
    fs,
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::Command,
};

use chaos_tests::harness::{History, elastic, program};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::commands::{Job, TOKEN, assert_says};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(name)
}

fn read(path: PathBuf) -> String {
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"))
}

/// The standard output of a command that must succeed.
#[track_caller]
fn stdout(command: &mut Command) -> String {
    let output = command.output().expect("the command starts");
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{command:?}: {}\n{out}{err}", output.status);
    out.into_owned()
}

/// An action of `fixtures.py` on the current build.
fn check(action: &str) -> Command {
    let _ = program("libelastic_native.so");
    let mut python = Command::new("python3");
    python.arg("-B").arg(fixture("fixtures.py")).arg(action).arg(elastic().with_file_name(""));
    python
}

/// Trains a stopped job from step `from` to step `to`, where it must have its recorded digests
/// unless `jobs.py` exempts it. Returns its folder, and the era in which it resumed.
#[track_caller]
fn resume(name: &str, micro_batches: u32, from: u64, to: u64) -> (TempDir, Option<u64>) {
    let folder = tempfile::tempdir().expect("a folder");
    stdout(check("digests").args([name, "--folder"]).arg(folder.path()));
    let history = History::read(&folder.path().join("outputs"));
    // Training from the start would give the same digests.
    let mut restores = history.of("sealed").filter(|seal| seal["tier"] == "checkpoint");
    let seal = restores.find(|seal| seal["restore"] == from).expect("a restore of that step");
    history.check(micro_batches, to);
    let summary: Value = serde_json::from_str(&read(folder.path().join("summary.json"))).unwrap();
    assert!(summary["outcome"] == "finished" && summary["final_step"] == to, "{summary}");
    (folder, seal["era"].as_u64())
}

/// DATA-1 over the sample logs of both builds.
#[track_caller]
fn replay(folder: &TempDir, steps: u64) {
    let mut python = Command::new("python3");
    python.arg(fixture("../oracles/replay.py")).current_dir(folder);
    // Raw files are prepared again, in another place than the job has recorded.
    let prepared = fs::read_dir(folder.path().join("cache/prepared")).into_iter().flatten();
    let mut files = prepared.map(|entry| entry.unwrap().path().join("train.tok"));
    if let Some(tokens) = files.find(|path| path.exists()) {
        python.arg("--tokens").arg(tokens);
    }
    stdout(python.args(["outputs", &format!("--final-step={steps}")]));
}

/// Whether the resumed job was told that the engine's arithmetic has changed.
fn has_rounding_note(folder: &TempDir) -> bool {
    read(folder.path().join("stderr.txt")).contains("note: this job began with slower kernels")
}

#[test]
fn a_stopped_job_resumes_from_its_raft_stores() {
    let (folder, era) = resume("9c79ed2-sharded", 5, 12, 120);
    assert_eq!(era, Some(0));
    replay(&folder, 120);
}

#[test]
fn a_stopped_job_resumes_from_its_ledger_alone_on_fewer_nodes() {
    assert_eq!(resume("9c79ed2-ledger-only", 5, 12, 120).1, Some(1));
}

#[test]
fn a_stopped_sharded_job_with_a_sharded_dataset_resumes() {
    let (folder, era) = resume("27db1be-sharded", 5, 11, 60);
    assert_eq!(era, Some(0));
    replay(&folder, 60);
}

#[test]
fn a_stopped_lora_job_resumes_from_its_base_folder() {
    let (folder, _) = resume("27db1be-lora", 2, 7, 40);
    assert!(has_rounding_note(&folder));
    replay(&folder, 40);
}

#[test]
fn a_stopped_fit_job_resumes() {
    resume("27db1be-fit", 2, 7, 40);
}

#[test]
fn a_stopped_muon_job_resumes() {
    assert_eq!(resume("2e5bf5e-muon", 4, 12, 60).1, Some(0));
}

/// Its Raft log has a recovery checkpoint at step 27, and an eviction with a kind.
#[test]
fn a_stopped_sharded_fit_job_resumes_from_its_raft_stores() {
    let (folder, era) = resume("2e5bf5e-sharded-fit", 2, 29, 78);
    assert_eq!(era, Some(0));
    let summary: Value = serde_json::from_str(&read(folder.path().join("summary.json"))).unwrap();
    assert_says(&summary["incidents"][0].to_string(), "lost node n2 (its process is gone");
    // The job keeps all regular checkpoints.
    let is_kept = |step| folder.path().join(format!("outputs/checkpoint/step-{step}")).exists();
    assert_eq!([27, 29, 78].map(is_kept), [false, true, true]);
}

#[test]
fn a_stopped_hf_job_resumes() {
    let (folder, _) = resume("2e5bf5e-hf", 2, 6, 20);
    let log: Vec<Value> = serde_json::from_str(&read(folder.path().join("history.json"))).unwrap();
    let evaluations = log.iter().filter(|entry| entry["eval_loss"].is_number());
    let steps: Vec<_> = evaluations.filter_map(|entry| entry["step"].as_u64()).collect();
    assert!(steps.ends_with(&[10, 15, 20]), "{log:?}");
}

/// It was stopped during the command for step 8, and keeps only its latest checkpoint otherwise.
#[test]
fn a_stopped_auto_job_replays_its_layouts_and_runs_its_pending_commands() {
    let (folder, era) = resume("987d6b15-auto", 2, 13, 24);
    assert_eq!(era, Some(0));
    // A restarted node logs the events of its Raft store once more.
    let log = read(folder.path().join("outputs/nodes/n1/events.jsonl"));
    let events = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let first = events.filter(|it| it["kind"] == "layout_chosen" && it["generation"] == 1);
    assert_eq!(first.map(|it| it["layout"]["replicas"].clone()).collect::<Vec<_>>(), [2, 2]);

    let commands = read(folder.path().join("commands.txt"));
    let mut steps: Vec<u64> = commands.lines().map(|step| step.parse().unwrap()).collect();
    assert_eq!(steps.remove(0), 4, "the release ran this one");
    // A new leader may repeat a command.
    assert_eq!(BTreeSet::from_iter(steps), [8, 12, 13, 16, 20, 24].into());
}

#[test]
fn a_stopped_steps_job_resumes_with_what_its_loop_has_set() {
    let (folder, _) = resume("987d6b15-steps", 2, 4, 12);
    let found: Value = serde_json::from_str(&read(folder.path().join("loop.json"))).unwrap();
    let bodies = Vec::from_iter(0..=12);
    assert_eq!(found, json!({"bodies": bodies, "slope": 0.25, "trains_bias": false}));
}

/// Both rollbacks went to step 4. `jobs.py` checks that the first one's command is refused, and
/// resumes with that of the second.
#[test]
fn a_stopped_job_in_a_bucket_repeats_neither_of_its_two_rollbacks() {
    assert_eq!(resume("987d6b15-rollback", 2, 19, 24).1, Some(4));
}

/// The job trains on example batches. Its caches are gone, and the dataset has a newer commit. Its
/// Raft log has a failed health check, broken connections, pauses, and crashes that exclude n3.
#[track_caller]
fn resume_sft(name: &str, stopped_at: u64) -> TempDir {
    let (folder, era) = resume(name, 3, stopped_at, 70);
    assert_eq!(era, Some(0));
    let history = History::read(&folder.path().join("outputs"));
    // n3 may stand in for a node that starts late, but it must not join the two others.
    let last_plan = history.of("planned").last().expect("a plan");
    assert_eq!(last_plan["mesh"].as_array().map(Vec::len), Some(2), "{last_plan}");
    // One followed the health check, and one `elastic readmit`. Both came before the stop.
    assert_eq!(history.of("node_readmitted").count(), 2);
    replay(&folder, 70);
    folder
}

#[test]
fn a_stopped_sft_job_keeps_its_hub_commit_and_its_exclusion() {
    assert!(has_rounding_note(&resume_sft("f358a09f-sft", 29)));
}

/// The same job, whose checkpoint folder now holds its record too.
#[test]
fn a_stopped_sft_job_with_a_record_keeps_its_hub_commit_and_its_exclusion() {
    assert!(has_rounding_note(&resume_sft("f820014b-sft", 46)));
}

/// A wider model, whose digests show that its padding is skipped.
#[test]
fn a_stopped_sft_job_of_revision_2_keeps_its_arithmetic() {
    assert!(!has_rounding_note(&resume_sft("19da8548-sft", 36)));
}

/// Its Raft log has a retreat from replicas to shards, and its checkpoint has no frozen weights.
#[test]
fn a_stopped_script_job_that_has_retreated_resumes_without_stored_frozen_weights() {
    let stopped_at = 5;
    let (folder, era) = resume("7d581d30-retreat", 2, stopped_at, 40);
    assert_eq!(era, Some(0));
    let found: Value = serde_json::from_str(&read(folder.path().join("loop.json"))).unwrap();
    let (seen, seen_here) = (Vec::from_iter(1..=40), Vec::from_iter(stopped_at + 1..=40));
    assert_eq!(found, json!({"seen": seen, "seen_here": seen_here}));
}

/// A restart with a huge weight decay has ruined the model, so its best checkpoint is an early one.
#[test]
fn a_stopped_job_keeps_its_best_checkpoint() {
    let (best, stopped_at) = (12, 25);
    let (folder, _) = resume("0844922c-best", 2, stopped_at, 40);
    let summary: Value = serde_json::from_str(&read(folder.path().join("summary.json"))).unwrap();
    assert_eq!(summary["best_validation"]["step"], best);
    let is_kept = |step| folder.path().join(format!("outputs/checkpoint/step-{step}")).exists();
    assert!(is_kept(best) && !is_kept(stopped_at - 1) && is_kept(40));
}

/// It was stopped in its second epoch, and its script does not call `init_trackers` again.
#[test]
fn a_stopped_accelerator_job_starts_its_trackers_from_its_state() {
    let stopped_at = 8;
    let (folder, _) = resume("f358a09f-accelerator", 4, stopped_at, 20);
    let tracked = read(folder.path().join("tracked.jsonl"));
    let tracked = tracked.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut expected = Vec::new();
    for steps in [1..=stopped_at, stopped_at + 1..=20] {
        expected.push(json!({"config": {"lr": 0.125}}));
        expected.extend(steps.map(|step| json!({"step": step})));
    }
    assert_eq!(Vec::from_iter(tracked), expected);
}

#[test]
fn each_frozen_python_example_runs() {
    stdout(check("programs").arg("examples"));
}

#[test]
fn each_frozen_program_of_the_reference_runs() {
    stdout(check("programs").arg("docs"));
}

#[test]
#[ignore = "campaign: over a thousand steps, and GRPO's generation"]
fn campaign_the_frozen_programs_of_the_guides_run() {
    stdout(check("programs").arg("guides"));
}

#[test]
#[ignore = "campaign: runs torch.compile, and imports diffusers"]
fn campaign_the_frozen_compiled_and_flux_examples_run() {
    stdout(check("programs").args(["compile", "diffusers"]));
}

#[test]
#[ignore = "campaign: downloads Lightning and torchtitan from PyPI"]
fn campaign_the_frozen_lightning_and_torchtitan_examples_run() {
    stdout(check("programs").args(["lightning", "torchtitan"]));
}

#[test]
fn traj_1_float32_digests_equal_the_recorded_ones() {
    stdout(check("digests").args(["gpt2-tp", "cp", "tied-pp", "qwen3-moe"]));
}

#[test]
#[ignore = "campaign: all twelve layouts"]
fn campaign_traj_1_float32_digests_of_every_layout_equal_the_recorded_ones() {
    stdout(check("digests").arg("--layouts"));
}

/// The baseline kernels have no fused multiply-add. This also shows that the choice of kernels
/// takes effect, on machines that would choose the pinned ones anyway.
#[test]
fn traj_1_another_rounding_fails_the_digest_check() {
    let output = check("digests").args(["sgd", "--kernels=baseline"]).output().unwrap();
    assert_says(&String::from_utf8_lossy(&output.stderr), "sgd ended with other digests");
    assert!(!output.status.success());
}

#[test]
#[ignore = "campaign: the same layouts on the default code paths, for one kind of CPU"]
fn campaign_traj_1_unpinned_digests_equal_those_of_9c79ed2() {
    eprint!("{}", stdout(&mut check("native")));
}

/// Also replays the stored chaos scenarios.
#[test]
fn flags_keys_json_fields_metrics_routes_exit_codes_and_python_names_still_exist() {
    stdout(&mut check("interface"));
}

/// Both sides of the comparison come from the current build, so new keys do not affect it.
#[test]
fn stored_configurations_load_and_defaults_are_unchanged() {
    // A stored job's missing keys have these values.
    let releases =
        ". 27db1be 2e5bf5e 987d6b15 f358a09f f820014b 19da8548 7d581d30 0844922c fb0798fe";
    for release in releases.split(' ') {
        let file = fixture(release).join("defaults.toml");
        let loaded = startup::load(Some(&file), &[]).unwrap();
        assert_eq!(loaded, settings::Config::default(), "{release}");
    }
}

/// The node sleeps through its minute of retries.
#[test]
fn a_node_that_reaches_nobody_exits_with_75() {
    // A client's port refuses connections, and no other test's job can take it.
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let client = TcpStream::connect(server.local_addr().unwrap()).expect("a connection");
    let job = Job::fake();
    let mut run = Command::new(elastic());
    run.args(["run", "job.toml", "--listen=127.0.0.1:0", "--elastic.failure_budget_ms=1000"]);
    run.args(["--token", TOKEN, "--join", &client.local_addr().unwrap().to_string()]);
    let output = run.current_dir(job.path("")).output().unwrap();
    assert_says(&String::from_utf8_lossy(&output.stderr), "cannot join the job");
    assert_eq!(output.status.code(), Some(75));
}

/// To ignore such a value would train another model.
#[test]
fn an_unsupported_value_in_config_json_is_refused() {
    let model = tempfile::tempdir().expect("a folder");
    for (is_causal, code) in [(true, 0), (false, 2)] {
        let config = json!({"model_type": "llama", "is_causal": is_causal});
        fs::write(model.path().join("config.json"), config.to_string()).unwrap();
        let mut run = Command::new(elastic());
        run.args(["run", "--print-config", "--model.pretrained"]).arg(model.path());
        let output = run.output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), said.contains("is_causal")), (Some(code), !is_causal));
    }
}

/// The examples stand for users' programs, so a change of their source needs an upgrade step in the
/// changelog. The module `own_model` runs the third one.
#[test]
fn example_programs_work_unchanged() {
    let sums = fixture("examples.sha256");
    stdout(Command::new("sha256sum").arg("--check").arg(sums).current_dir(fixture("../..")));

    let table = stdout(&mut Command::new(program("same_bits")));
    let sums: Vec<_> = table.lines().skip(1).map(|line| line.split(' ').next_back()).collect();
    assert_eq!(sums, [sums[0]; 5], "{table}");

    let job = tempfile::tempdir().expect("a folder");
    let archive = fixture("stopped-job.tar.gz");
    stdout(Command::new("tar").args(["--no-same-owner", "-xmf"]).arg(archive).current_dir(&job));
    let mut reader = Command::new(program("read_checkpoint"));
    reader.arg(job.path().join("outputs/checkpoint/step-12"));
    assert!(stdout(&mut reader).ends_with("step 12\n"));
    assert!(stdout(reader.arg("tok_embeddings.weight")).contains("4096 elements"));
}
