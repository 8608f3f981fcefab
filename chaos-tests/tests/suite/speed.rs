//! What makes training faster changes no bit, and benchmarks clean up.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use chaos_tests::harness::{Setup, dataset, elastic};
use nix::{
    sys::signal::{Signal::SIGINT, killpg},
    unistd::Pid,
};

use crate::{LIMIT, large, quietly};

#[test]
fn traj_1_compute_threads_give_one_digest_on_any_mesh_in_the_engine() {
    let [one, three] = [(1, "NO_SHARD"), (3, "FULL_SHARD")].map(|(nodes, sharding)| {
        let mut setup = Setup {
            steps: 3,
            seq_len: 256,
            micro_batches: 4,
            min_nodes: nodes,
            ..large("threads", nodes)
        };
        setup.arguments.extend([
            "--elastic.compute_threads=3".into(),
            "--model.hidden_dim=1000".into(),
            "--model.n_layers=1".into(),
            format!("--parallelism.sharding={sharding}"),
        ]);
        quietly(setup)
    });
    assert_eq!(one, three);
}

#[test]
fn an_interrupted_benchmark_removes_its_folder_in_the_engine() {
    let temporary =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("bench-{}", std::process::id()));
    fs::create_dir_all(&temporary).expect("a folder");
    let entries = || fs::read_dir(&temporary).expect("the folder").flatten();
    let wait = |what: &str, holds: &dyn Fn() -> bool| {
        let deadline = Instant::now() + LIMIT;
        while !holds() {
            assert!(Instant::now() < deadline, "{what}");
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    let mut command = Command::new(elastic());
    command.args(["bench", "recovery", "--nodes=3", "--dataset"]).arg(dataset());
    let mut bench = command
        .env("TMPDIR", &temporary)
        .stdout(Stdio::null())
        .process_group(0)
        .spawn()
        .expect("it starts");
    wait("no job", &|| entries().any(|entry| entry.path().join("run/nodes/n3/ledger").exists()));
    killpg(Pid::from_raw(bench.id().cast_signed()), SIGINT).expect("it runs");
    assert!(!bench.wait().expect("it ends").success());
    wait("the folder stays", &|| entries().count() == 0);
    fs::remove_dir(&temporary).expect("nothing came back");
}
