//! `elastic doctor --cluster`, with one process for each node.

use std::{
    fs,
    process::{Command, Stdio},
    time::Duration,
};

use actors::breakpoint;
use chaos_tests::{
    harness::{Fleet, Pacer, elastic},
    proxy::{Condition, Network, Plane},
};
use job::activity::Phase;
use serde_json::Value;

const TOKEN: &str = "a-secret-of-the-cluster";

/// Three nodes with dump folders of their own and a shared checkpoint folder.
struct Cluster {
    fleet: Fleet,
    network: Network,
}

impl Cluster {
    fn new() -> Self {
        let fleet = new_fleet();
        let network = Network::start(3, fleet.folder()).expect("loopback addresses");
        Self { fleet, network }
    }

    fn cut(&self, plane: Plane, a: usize, b: usize) {
        self.network.set(plane, a - 1, b - 1, Condition::CUT);
        self.network.set(plane, b - 1, a - 1, Condition::CUT);
    }

    fn start(&mut self, node: usize, arguments: &[&str]) {
        let (places, name) = (self.network.places(), format!("n{node}"));
        let address = |index: usize| places[index].advertise.expect("a proxy address");
        let mut command = Command::new(elastic());
        command
            .args(["doctor", "--cluster", "--min-nodes=3", "--token", TOKEN, "--node-id", &name])
            .args(["--job.dump_folder", &name, "--elastic.tensor_transport=tcp"])
            .arg(format!("--checkpoint.folder={}/shared", self.fleet.folder().display()))
            .arg(format!("--join={}", address(0)))
            .arg(format!("--listen={}", places[node - 1].listen))
            .arg(format!("--advertise={}", address(node - 1)))
            .arg(format!("--tensor-port={}", places[node - 1].tensor_port))
            .args(arguments)
            .envs([("NCCL_DEBUG", "WARN"), ("NCCL_PLUGIN_SECRET", "hunter2"), ("NCCL_X", TOKEN)]);
        spawn(&mut self.fleet, &name, &mut command);
    }

    /// Runs the first `count` nodes, which must exit with `code`. Returns the output of each.
    #[track_caller]
    fn run(&mut self, count: usize, arguments: &[&str], code: i32) -> Vec<String> {
        (1..=count).for_each(|node| self.start(node, arguments));
        (1..=count).map(|node| finish(&self.fleet, &format!("n{node}"), code)).collect()
    }
}

fn new_fleet() -> Fleet {
    let mut fleet = Fleet::new("doctor");
    // Most of doctor's checks log no step, so a wait sees no progress.
    fleet.limit = Duration::from_secs(1200);
    fleet
}

/// Starts doctor in the fleet's folder, and captures only its standard output.
fn spawn(fleet: &mut Fleet, node: &str, command: &mut Command) {
    command.current_dir(fleet.folder()).env(breakpoint::VARIABLE, fleet.folder());
    fleet.capture(node, command);
    fleet.spawn(node, command.stderr(Stdio::inherit()));
}

#[track_caller]
fn finish(fleet: &Fleet, node: &str, code: i32) -> String {
    let output = fleet.exit(&[node], code);
    eprintln!("{output}");
    output
}

/// Keeps a short job from ending before doctor has injected its fault.
fn pace(fleet: &Fleet) -> Pacer {
    Pacer::start(fleet.path(&breakpoint::name(Phase::Computing)), Duration::from_millis(100))
}

/// The texts of the lines with this mark and check.
fn lines<'a>(output: &'a str, mark: &str, check: &str) -> Vec<&'a str> {
    let start = format!("{mark:<5}{check:<12}");
    output.lines().filter_map(|line| line.strip_prefix(&start)).collect()
}

#[test]
fn three_nodes_pass_and_write_one_report() {
    let mut cluster = Cluster::new();
    let _pacer = pace(&cluster.fleet);
    let keys = "--training.steps=20 --training.seq_len=8 --model.n_layers=1 --model.dim=32 \
                --model.hidden_dim=32";
    for output in cluster.run(3, &Vec::from_iter(keys.split(' ')), 0) {
        // A busy machine may make a link look slow.
        let links = [lines(&output, "ok", "links"), lines(&output, "note", "links")].concat();
        assert!(links[0].starts_with("3 links, from"));
        assert!(lines(&output, "ok", "training")[0].starts_with("20 steps on 3 ranks"));
        assert!(lines(&output, "ok", "recovery")[0].contains("(SIGKILL)"));
        assert!(lines(&output, "ok", "digests")[0].contains("bit-identical"));
        assert!(lines(&output, "ok", "freeze")[0].contains("froze, and the others trained again"));
    }
    let folder = cluster.fleet.folder();
    let text = fs::read_to_string(folder.join("n2/doctor-report.json")).expect("a report");
    assert!(!text.contains(TOKEN) && !text.contains("hunter2"));
    let report: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(report["passed"], true);
    for node in ["n1", "n2", "n3"] {
        let details = &report["stages"]["machines"][node]["details"];
        assert_eq!(details["environment"]["NCCL_DEBUG"], "WARN");
    }
    let outcomes = report["stages"]["freeze"].as_object().expect("the outcome of each node");
    assert_eq!(outcomes.values().filter(|outcome| outcome["frozen"].is_string()).count(), 1);
    let left = |name| fs::read_dir(folder.join(name)).expect("a folder").count();
    assert_eq!((left("n2"), left("shared/doctor")), (2, 0), "only the reports are left");
    let summary = fs::read_to_string(folder.join("n2/doctor-report.txt")).expect("a summary");
    assert!(summary.contains("NCCL_DEBUG") && summary.contains("\nok   digests "), "{summary}");
    assert!(!summary.contains(TOKEN) && !summary.contains("hunter2"), "{summary}");
}

#[test]
#[ignore = "campaign: another cluster of three nodes"]
fn campaign_every_node_names_a_broken_tensor_link() {
    let mut cluster = Cluster::new();
    cluster.cut(Plane::Tensors, 2, 3);
    for output in cluster.run(3, &[], 1) {
        let [link] = lines(&output, "FAIL", "links")[..] else { panic!("not one link") };
        assert!(link.starts_with("n2 to n3 is broken"));
    }
}

#[test]
#[ignore = "campaign: starts six nodes"]
fn campaign_a_missing_node_or_a_failed_check_fails_all_nodes() {
    let mut cluster = Cluster::new();
    // The file that a killed node leaves behind must not count.
    cluster.start(3, &[]);
    cluster.fleet.wait_for("the file of n3", || {
        assert!(cluster.fleet.exit_status("n3").is_none());
        cluster.fleet.path("shared/doctor/n3.json").exists().then_some(())
    });
    cluster.fleet.kill_and_wait("n3");
    for output in cluster.run(2, &["--timeout=1"], 1) {
        let line = lines(&output, "FAIL", "cluster")[0];
        assert!(line.starts_with("expected 3 nodes") && !line.contains("n3"));
    }
    cluster.start(3, &["--elastic.worker_bin=./missing"]);
    let outputs = cluster.run(2, &[], 1);
    finish(&cluster.fleet, "n3", 1);
    assert!(lines(&outputs[0], "FAIL", "libtorch")[0].starts_with("node n3: "));
}

#[test]
#[ignore = "campaign: waits for a join to time out"]
fn campaign_a_node_that_cannot_join_is_named() {
    let mut cluster = Cluster::new();
    cluster.cut(Plane::Control, 1, 3);
    for output in cluster.run(3, &["--timeout=15"], 1) {
        assert!(lines(&output, "FAIL", "links")[0].starts_with("n3 did not reach n1"));
    }
}

#[test]
#[ignore = "campaign: two more jobs"]
fn campaign_one_node_reports_that_the_kill_lost_its_state() {
    let mut fleet = new_fleet();
    let _pacer = pace(&fleet);
    let mut doctor = Command::new(elastic());
    doctor.args(["doctor", "--cluster", "--standalone=1", "--training.steps=20"]);
    spawn(&mut fleet, "launcher", &mut doctor);
    let output = finish(&fleet, "launcher", 0);
    assert!(lines(&output, "note", "recovery")[0].starts_with("the state was lost"));
}

/// Runs on the real NCCL over the null CUDA runtime. `fault` is a file as in `run.sh`.
fn on_null_gpus(gpus: &str, nodes: u32, fault: Option<&str>) -> String {
    let mut fleet = new_fleet();
    for name in fault.into_iter().chain(["log"]) {
        fleet.write(name, "");
    }
    let _pacer = pace(&fleet);
    let mut doctor = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/gpu/null/run.sh"));
    doctor
        .arg("--real-nccl")
        .arg(elastic())
        .args(["doctor", "--cluster", &format!("--standalone={nodes}"), "--training.steps=12"])
        // Doctor sets this key too.
        .arg("--elastic.device=cuda")
        // A probe waits a sixth of this for a dead link.
        .arg("--elastic.step_timeout_s=30")
        // Weights are drawn and hashed on the host, which here has to serve all ranks.
        .args(["--model.dim=256", "--model.n_heads=2", "--model.n_kv_heads=2"])
        .args(["--model.hidden_dim=256", "--model.n_layers=1"])
        .env("CUDA_VISIBLE_DEVICES", gpus)
        .env("NULL_CUDA_DIR", fleet.folder());
    spawn(&mut fleet, "launcher", &mut doctor);
    finish(&fleet, "launcher", i32::from(fault.is_some()))
}

#[test]
#[ignore = "campaign: waits for NCCL to time out"]
fn campaign_a_dead_nccl_link_is_named() {
    let output = on_null_gpus("0,1,2", 3, Some("mute.0-2"));
    let [link] = lines(&output, "FAIL", "links")[..] else { panic!("not one link") };
    assert!(link.starts_with("n1 to n3 is broken"));
    assert_eq!(lines(&output, "note", "P2P"), ["NCCL_P2P_DISABLE=1 does not cure it"]);
}

#[test]
#[ignore = "campaign: waits for NCCL to time out"]
fn campaign_a_peer_to_peer_hang_is_cured() {
    for (gpus, nodes) in [("0,1", 1), ("0,1", 2)] {
        let output = on_null_gpus(gpus, nodes, Some("mute.p2p"));
        assert!(lines(&output, "note", "P2P")[0].starts_with("NCCL_P2P_DISABLE=1 cures it"));
    }
}

#[test]
#[ignore = "campaign: three jobs on the null CUDA runtime"]
fn campaign_all_gpus_are_used_and_timed_against_the_plan() {
    let output = on_null_gpus("0,1,2,3", 2, None);
    assert!(output.contains("training on 4 GPUs") && output.contains("estimates for H100s"));
    assert!(lines(&output, "ok", "training")[0].starts_with("12 steps on 4 ranks"));
    assert_eq!(lines(&output, "ok", "recovery").len(), 1);
    assert_eq!(lines(&output, "ok", "freeze").len(), 1);
    assert!(lines(&output, "ok", "kernels")[0].ends_with("passed; fused kernels: passed"));
    let times = lines(&output, "ok", "NCCL times");
    assert!(times.len() == 3 && times[1].contains("; then "), "{times:?}");
}
