//! `elastic chaos` as users run it: every fault takes effect, and broken trainers fail.

mod gray;
mod outages;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use chaos_tests::{
    fake::{BUG, PACE},
    harness::{History, Pacer, dataset, elastic, processes, program},
};
use serde_json::Value;
use tempfile::TempDir;

const JOB: &str = "
model = { dim = 16, hidden_dim = 32, n_layers = 2, n_heads = 2, n_kv_heads = 2 }
training = { seq_len = 8, local_batch_size = 1, global_batch_size = 4, steps = 1000000 }
checkpoint = { interval = 10, keep_latest_k = 3 }
elastic = { sdc_check_interval = 10 }
";

const INCONCLUSIVE: (i32, &str) = (3, "inconclusive");

pub(crate) struct Chaos {
    pub(crate) folder: TempDir,
    /// The fake trainer's bug, or none for the real engine.
    bug: Option<&'static str>,
    environment: Vec<(&'static str, String)>,
}

impl Chaos {
    pub(crate) fn new(bug: Option<&'static str>) -> Self {
        let chaos =
            Self { folder: tempfile::tempdir().expect("a folder"), bug, environment: Vec::new() };
        chaos.write("job.toml", JOB);
        chaos.write("pace", "10000");
        chaos
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.path().join(name), text).expect("a file");
    }

    /// Limits the first run to five steps a second, while n1 trains. The other nodes wait for it in
    /// their collectives.
    fn pace(&self) -> Pacer {
        let breakpoint = self.folder.path().join("outputs/chaos-1/run/faults/n1/applying");
        Pacer::start(breakpoint, Duration::from_millis(200))
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(elastic());
        command.args(["chaos", "job.toml", "--json=result.json"]).args(arguments.split(' '));
        command.arg("--training.dataset_path").arg(dataset()).current_dir(&self.folder);
        command.envs(self.environment.clone());
        if let Some(bug) = self.bug {
            command.arg("--elastic.worker_bin").arg(program("fake-worker"));
            command.env(BUG, bug).env(PACE, "pace");
        }
        command
    }

    /// Checks the exit code, the verdict and the `broken` guarantees, and returns the JSON.
    #[track_caller]
    pub(crate) fn run(&self, arguments: &str, broken: &[&str]) -> Value {
        self.expect(arguments, if broken.is_empty() { (0, "pass") } else { (1, "fail") }, broken)
    }

    #[track_caller]
    fn expect(&self, arguments: &str, (code, verdict): (i32, &str), broken: &[&str]) -> Value {
        let status = self.command(arguments).status().expect("elastic starts");
        assert_eq!(status.code(), Some(code));
        let json = fs::read(self.folder.path().join("result.json")).expect("a result");
        let json: Value = serde_json::from_slice(&json).expect("JSON");
        assert_eq!(json["verdict"], verdict);
        let failed = list(&json["checks"]).filter(|check| check["result"] == "fail");
        assert_eq!(failed.map(|check| text(&check["promise"])).collect::<Vec<_>>(), broken);
        for run in ["run", "reference"] {
            assert!(processes(&folder(&json).join(run)).is_empty());
        }
        json
    }
}

impl Drop for Chaos {
    fn drop(&mut self) {
        self.folder.disable_cleanup(std::thread::panicking());
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn folder(json: &Value) -> PathBuf {
    text(&json["folder"]).into()
}

fn effects(json: &Value) -> Vec<bool> {
    list(&json["faults"]).map(|fault| fault["took_effect"] == true).collect()
}

/// The proxy passes only `--tensor-port`, so this also pins that subgroups need no other port.
#[test]
#[ignore = "campaign: sixteen faults on four nodes of the engine"]
fn campaign_every_default_fault_takes_effect_and_is_survived_in_the_engine() {
    let chaos = Chaos::new(None);
    let _pacer = chaos.pace();
    let real = chaos.folder.path().join("real-checkpoints");
    let arguments =
        "--nodes=4 --seed=1 --every=1ms --reference-nodes=1 --parallelism.sharding=zero3";
    let json = chaos.run(&format!("{arguments} --checkpoint.folder={}", real.display()), &[]);
    assert_eq!(effects(&json), [true; 16]);
    assert_eq!(list(&json["checks"]).filter(|check| check["result"] == "pass").count(), 8);
    assert!(json["goodput"].as_f64().is_some_and(|goodput| 0.0 < goodput && goodput < 0.9));
    let log = fs::read_to_string(folder(&json).join("run/run.log")).expect("a log");
    assert!(log.contains("No space left on device"), "{log}");
    assert!(!real.exists());
}

#[test]
fn faults_fire_at_a_step_or_in_a_phase_or_make_the_run_inconclusive() {
    let chaos = Chaos::new(Some("none"));
    let scenario = "nodes = 3\nfault = [
        { kind = 'kill-all', step = 25 },
        { kind = 'kill-worker', phase = 'loading' },
        { kind = 'pause', node = 'n3', phase = 'finishing' },
        { kind = 'add-node', node = 'n1', at = 0 },
        { kind = 'kill-node', at = '1h' },
        { kind = 'remove-node', node = 'n3', step = 60 },
    ]";
    chaos.write("scenario.toml", scenario);
    let json = chaos.expect("--scenario=scenario.toml --training.steps=100", INCONCLUSIVE, &[]);
    assert_eq!(effects(&json), [true, true, false, false, false, true]);
    let [all, loading] = [0, 1].map(|index| &json["faults"][index]);
    assert!(all["step"].as_u64() >= Some(24) && loading["at_s"].as_f64() > all["at_s"].as_f64());
    assert_eq!(json["faults"][2]["detail"], "no worker entered the phase finishing");
    let replay = chaos::Scenario::read(Path::new(text(&json["scenario"])), None).unwrap();
    assert_eq!(loading["node"], replay.faults[1].node.unwrap().to_string());
}

#[test]
fn a_trainer_that_depends_on_its_rank_fails_traj_1_and_the_scenario_shrinks() {
    let chaos = Chaos::new(Some("depends-on-rank"));
    let scenario = "nodes = 2\nfault = [
        { kind = 'add-node', step = 3 },
        { kind = 'storage-full', step = 1, for = 0 },
        { kind = 'slow', step = 100, for = 0 },
    ]";
    chaos.write("scenario.toml", scenario);
    let json = chaos.run("--scenario=scenario.toml --shrink --elastic.min_nodes=2", &["TRAJ-1"]);
    let shrunk = chaos::Scenario::read(&folder(&json).join("shrunk.toml"), None).unwrap();
    assert!(shrunk.faults.len() < 3 && shrunk.faults[0].kind.to_string() == "add-node");
}

/// A lone node saves when it is preempted, at a step that the job does not save again.
#[test]
fn a_quarantined_checkpoint_does_not_fail_later_verifications() {
    let chaos = Chaos::new(Some("none"));
    let faults = "[{ kind = 'preempt', step = 3 }, { kind = 'damage-shard', step = 3 }]";
    chaos.write("scenario.toml", &format!("nodes = 1\npaced = true\nfault = {faults}"));
    let json = chaos.run("--scenario=scenario.toml --checkpoint.interval=100000", &[]);
    assert_eq!(effects(&json), [true; 2]);
    let checkpoints = folder(&json).join("run/checkpoint");
    assert!(
        Command::new(elastic())
            .args(["ckpt", "verify"])
            .arg(checkpoints)
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn a_job_that_reads_notices_gets_one_from_the_harness_and_none_from_its_own_source() {
    let chaos = Chaos::new(Some("none"));
    chaos.write("real-notice", "");
    let one = "--nodes=2 --faults=preempt --every=100ms --count=1 --timeout=1m";
    let json = chaos.run(&format!("{one} --elastic.preemption_notice=file:real-notice"), &[]);
    assert_eq!(json["faults"][0]["detail"], "the node exited within its notice");
    let log = fs::read_to_string(folder(&json).join("run/run.log")).expect("a log");
    assert!(log.contains("preemption-notice exists): leaving within"), "{log}");
    assert!(!log.contains("real-notice"), "{log}");
}

const ONE_KILL: &str = "--nodes=1 --faults=kill-worker --every=100ms --count=1";

#[test]
fn a_trainer_that_skips_a_sample_fails_data_1() {
    Chaos::new(Some("skips-sample")).run(ONE_KILL, &["TRAJ-1", "DATA-1"]);
}

#[test]
fn a_trainer_that_leaks_a_process_fails_live_2() {
    let json = Chaos::new(Some("leaks-process")).run(ONE_KILL, &["LIVE-2"]);
    assert!(text(&json["checks"][4]["detail"]).contains("`sleep`"));
}

#[test]
fn a_job_that_gives_up_fails_live_1() {
    let chaos = Chaos::new(Some("none"));
    let kill = "[[fault]]\nkind = 'kill-worker'\nphase = 'computing'\n";
    chaos.write("scenario.toml", &kill.repeat(8));
    chaos.run("--nodes=1 --scenario=scenario.toml --elastic.max_failures=1", &["LIVE-1"]);
}

#[test]
fn an_interrupt_leaves_no_process_not_even_a_leaked_one() {
    use nix::{sys::signal, unistd::Pid};
    let chaos = Chaos::new(Some("leaks-process"));
    let mut child = chaos.command("--nodes=2 --every=1h").spawn().unwrap();
    let run = chaos.folder.path().canonicalize().unwrap().join("outputs/chaos-1/run");
    while History::read(&run).steps.is_empty() {
        assert_eq!(child.try_wait().unwrap(), None);
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(processes(&run).len() > 2);
    signal::kill(Pid::from_raw(child.id() as i32), signal::SIGINT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert!(processes(&run).is_empty());
}

#[test]
fn a_trace_is_replayed_scaled_and_simulated_in_full() {
    let chaos = Chaos::new(Some("none"));
    let counts = [("00:00", 6), ("01:00", 5), ("01:12", 4), ("02:00", 6), ("03:00", 6)];
    let lines = counts.map(|(time, count)| format!("2021-12-10, 13:{time}, {count}\n"));
    chaos.write("trace.txt", &lines.concat());
    let json = chaos.run("--trace=trace.txt --nodes=3 --duration=3s --seed=1", &[]);
    let kinds: Vec<_> = list(&json["faults"]).map(|fault| text(&fault["kind"])).collect();
    assert_eq!((kinds, effects(&json)), (vec!["remove-node", "add-node"], vec![true; 2]));
    assert!(fs::read_to_string(text(&json["scenario"])).unwrap().contains("silent = true"));

    let simulate = "--trace=trace.txt --simulate --step-time=3s --save-time=6s --startup-time=3s \
                    --connect-time=1s --transfer-time=500ms";
    let json = chaos.run(&format!("{simulate} --intervals=100,5 --seed=1 --seeds=2"), &[]);
    let redone: Vec<_> =
        list(&json["simulations"]).filter_map(|row| row["steps_redone"].as_u64()).collect();
    assert!(redone[0] > redone[1] && redone[1] > 0 && redone[2..] == [0; 4], "{redone:?}");
    // Scaled to one node, the trace has no removal left.
    chaos.expect("--trace=trace.txt --simulate --intervals=100 --nodes=1", INCONCLUSIVE, &[]);
}

#[test]
fn live_4_a_silent_removal_is_noticed_by_its_missing_heartbeats() {
    let chaos = Chaos::new(Some("none"));
    let fault = "{ kind = 'remove-node', node = 'n2', step = 3, silent = true }";
    chaos.write("s.toml", &format!("nodes = 2\npaced = true\nfault = [{fault}]"));
    let json = chaos.run("--scenario=s.toml --reference-nodes=1", &[]);
    let history = History::read(&folder(&json).join("run"));
    let cause = text(&history.of("node_evicted").next().unwrap()["cause"]);
    assert!(cause.starts_with("no heartbeat"), "{cause}");
    let check = list(&json["checks"]).find(|check| check["promise"] == "LIVE-4").unwrap();
    assert!(text(&check["detail"]).contains("its limit"), "{check}");
}

#[test]
#[ignore = "campaign: the simulation changes layouts, and so does the engine's `sync`"]
fn campaign_traj_1_auto_changes_its_layout_in_the_engine() {
    let chaos = Chaos::new(None);
    let _pacer = chaos.pace();
    // A fault waits until its node trains, so all four do before the first removal.
    let scenario = "nodes = 4\npaced = true\nfault = [
        { kind = 'pause', node = 'n1', step = 3, for = '10ms' },
        { kind = 'pause', node = 'n2', step = 3, for = '10ms' },
        { kind = 'pause', node = 'n3', step = 3, for = '10ms' },
        { kind = 'remove-node', node = 'n4', step = 3 },
        { kind = 'remove-node', node = 'n3', step = 3 },
    ]";
    chaos.write("s.toml", scenario);
    let keys = "--parallelism.sharding=auto --training.mixed_precision_param=bfloat16";
    let json = chaos.run(&format!("--scenario=s.toml --reference-nodes=1 {keys}"), &[]);
    let log = fs::read_to_string(folder(&json).join("run/nodes/n1/events.jsonl")).unwrap();
    for layout in ["dp_replicate 2 × dp_shard 2 (auto: ", "dp_replicate 2 × dp_shard 1 (auto: "] {
        assert!(log.contains(layout), "{log}");
    }
    assert!(json["recoveries"]["checkpoint"].is_null());
}

#[test]
fn a_simulation_charges_bytes_and_memory_and_names_the_keys_that_it_ignores() {
    let chaos = Chaos::new(Some("none"));
    chaos.write("job.toml", "parallelism.sharding = 'fsdp'\noptimizer.lr = 1.0");
    chaos.write(
        "t.csv",
        "0,add,a\n0,add,b\n0,add,c\n500000,remove,b\n500000,remove,c\n900000,add,d",
    );
    let common = "--trace=t.csv --simulate --seed=1 --seeds=1 --intervals=2";
    let run = |more: &str| {
        let json = chaos.run(&format!("{common} {more}"), &[]);
        let row = &json["simulations"][0];
        (row["recoveries"]["checkpoint"].is_u64(), row["steps"].as_u64())
    };
    let copies =
        [2, 1].map(|count| run(&format!("--tiers=peer --elastic.max_peer_copies={count}")).0);
    assert_eq!(copies, [false, true]);
    let model = "--model.flavor=8B --training.local_batch_size=1 --gpu-memory=500 --gpu-speed=2";
    let [fast, slow, small] = ["--gbit=1000", "--gbit=25", "--gbit=1000 --host-memory=200"]
        .map(|cluster| run(&format!("{model} {cluster}")));
    assert!(!fast.0 && small.0 && slow.1 < fast.1, "{fast:?} {slow:?} {small:?}");
    let output = chaos.command(&format!("{common} --tiers=peer")).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("optimizer.lr"));
}

#[test]
fn gray_3_simulated_pauses_change_no_mesh() {
    let chaos = Chaos::new(Some("none"));
    let pauses = "--faults=pause:2s,pause-worker:2s --every=2m --duration=10m";
    let json = chaos.run(&format!("--simulate --nodes=3 {pauses} --seed=1 --seeds=1"), &[]);
    assert_eq!(list(&json["faults"]).count(), 4);
    assert!(list(&json["simulations"]).all(|row| row["recoveries"] == serde_json::json!({})));
}

#[test]
fn bad_input_is_refused_before_anything_starts() {
    let chaos = Chaos::new(None);
    chaos.write("bad.toml", "nodes = 2\n[[fault]]\nkind = 'flood'");
    chaos.write("bad.csv", "0,add,a\n5,remove,b\n");
    for (arguments, cause) in [
        ("--scenario=bad.toml", "bad.toml, line 3: unknown variant `flood`"),
        ("--nodes=2 --trace=bad.csv", "bad.csv, line 2: b is removed"),
        ("--nodes=2 --faults=pause@lunch", "unknown variant `lunch`"),
        ("--nodes=2 --faults=kill-worker:3s", "kill-worker takes no `for`"),
        ("--nodes=2 --faults=starve@exporting", "is for disk and bucket faults"),
        ("--nodes=2 --duration=5s", "0 faults"),
        ("--nodes=2 --elastic.min_nodes=3", "starts with 2"),
        ("--nodes=2 --report=job.toml/x.html", "cannot write job.toml/x.html"),
        ("--nodes=2 --step-time=1s", "--simulate"),
        ("--nodes=2 --simulate --faults=pause", "--duration"),
        ("--nodes=2 --simulate --faults=kill-node --duration=1h", "only pause and pause-worker"),
        ("--nodes=2 --notice=1s", "--trace"),
        ("--nodes=2 --outages=pause", "give it to --faults"),
        ("--nodes=2 --outages=disk-full:soon", "must be a time"),
        ("--nodes=2 --outages=bucket-hang", "bucket-hang needs a bucket"),
        ("--nodes=2 --faults=damage-shard --checkpoint.folder=s3://b/p", "needs a local"),
        ("--nodes=99", "50 is the limit"),
    ] {
        let output = chaos.command(arguments).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(cause), "{arguments}: {error}");
    }
    assert!(!chaos.folder.path().join("outputs").exists());
}
