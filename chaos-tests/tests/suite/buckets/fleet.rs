//! Nodes as an autoscaling group starts them: each on a disk of its own, all with one command line.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use chaos_tests::{
    bucket::Bucket,
    fake,
    harness::{Digests, History, Patience, Setup, dataset, elastic},
};
use dcp::{Folder, folder::Record};
use serde_json::Value;
use tempfile::TempDir;

use crate::LIMIT;

pub(super) const TOKEN: &str = "the secret of this fleet";

/// Dropping it kills every node.
pub(super) struct Fleet {
    pub(super) bucket: Bucket,
    pub(super) setup: Setup,
    /// Of the checkpoint folder in the bucket.
    pub(super) prefix: &'static str,
    root: TempDir,
    nodes: BTreeMap<u32, Child>,
}

impl Fleet {
    pub(super) fn new(setup: Setup) -> Self {
        let (bucket, root) = (Bucket::start(), tempfile::tempdir().expect("a folder"));
        let fleet = Self { bucket, setup, prefix: "run", root, nodes: BTreeMap::new() };
        fleet.pace(fleet.setup.fake.as_ref().map_or(0, |(_, time)| time.as_millis()));
        fleet
    }

    /// Sets the time of the fake trainer's micro-batches.
    pub(super) fn pace(&self, millis: u128) {
        fs::write(self.root.path().join("pace"), (millis * 1000).to_string()).expect("writable");
    }

    fn disk(&self, node: u32) -> PathBuf {
        self.root.path().join(format!("n{node}"))
    }

    fn elastic(&self, node: u32) -> Command {
        fs::create_dir_all(self.disk(node)).expect("a disk");
        let mut command = Command::new(elastic());
        command.current_dir(self.disk(node)).stdin(Stdio::null()).env_remove("ELASTIC_TOKEN");
        command.envs(self.bucket.environment());
        command
    }

    pub(super) fn start(&mut self, nodes: impl IntoIterator<Item = u32>) {
        for node in nodes {
            let (mut command, setup) = (self.elastic(node), &self.setup);
            let log = fs::File::create(self.disk(node).join("log")).expect("a log");
            command
                .args(["run", "--token", TOKEN, "--listen=127.0.0.1:0", "--summary=summary.json"])
                .arg(format!("--checkpoint.folder={}", self.bucket.url(self.prefix)))
                .arg(format!("--min-nodes={}", setup.min_nodes))
                .arg(format!("--training.dataset_path={}", dataset().display()))
                .arg(format!("--training.global_batch_size={}", setup.micro_batches))
                .arg(format!("--training.seq_len={}", setup.seq_len))
                .arg(format!("--training.steps={}", setup.steps))
                .arg(format!("--training.seed={}", setup.seed))
                .arg(format!("--checkpoint.interval={}", setup.checkpoint_interval))
                .args(["--training.local_batch_size=1", "--max-failures=200"])
                .args(&setup.arguments)
                // Stands in for the host name.
                .env("ELASTIC_NODE_ID", format!("n{node}"))
                .env(fake::PACE, self.root.path().join("pace"))
                .stdout(log.try_clone().expect("a second handle"))
                .stderr(log);
            if let Some((worker, _)) = &setup.fake {
                command.arg("--elastic.worker_bin").arg(worker);
            }
            self.nodes.insert(node, command.spawn().expect("elastic starts"));
        }
    }

    /// Workers die with their agent.
    pub(super) fn kill(&mut self, nodes: impl IntoIterator<Item = u32>) {
        for mut child in nodes.into_iter().filter_map(|node| self.nodes.remove(&node)) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Exit code and output of a command on a machine that runs no node.
    pub(super) fn login(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.elastic(0).args(arguments).output().expect("elastic starts");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.code().expect("an exit code"), text)
    }

    pub(super) fn history(&self, node: u32) -> History {
        History::read(&self.disk(node).join("outputs"))
    }

    /// The latest step that a node has applied.
    pub(super) fn step(&self, node: u32) -> u64 {
        self.history(node).steps.last().map_or(0, |line| line.step)
    }

    pub(super) fn log(&self, node: u32) -> String {
        fs::read_to_string(self.disk(node).join("log")).unwrap_or_default()
    }

    /// The output of `checkpoint.command`.
    pub(super) fn command_log(&self, node: u32) -> String {
        let path = self.disk(node).join(format!("outputs/nodes/n{node}/command.log"));
        fs::read_to_string(path).unwrap_or_default()
    }

    pub(super) fn ledger(&self) -> Vec<(u64, Record)> {
        Folder::look(self.bucket.dir(self.prefix)).records().expect("a sound ledger")
    }

    /// Waits for a checkpoint of at least this step, and returns its step.
    #[track_caller]
    pub(super) fn wait_saved(&mut self, step: u64) -> u64 {
        let folder = Folder::look(self.bucket.dir(self.prefix));
        self.wait("a checkpoint", |_| {
            dcp::folder::live(&folder.history().ok()?).into_keys().rfind(|saved| *saved >= step)
        })
    }

    /// Waits until each running node has applied one more step.
    #[track_caller]
    pub(super) fn wait_all_train(&mut self) {
        let before: Vec<_> = self.nodes.keys().map(|&node| (node, self.step(node))).collect();
        self.wait("a step of every node", |fleet| {
            before.iter().all(|&(node, step)| fleet.step(node) != step).then_some(())
        });
    }

    #[track_caller]
    pub(super) fn wait<T>(&mut self, what: &str, seen: impl Fn(&mut Self) -> Option<T>) -> T {
        let mut patience = Patience::new(self.root.path(), LIMIT);
        loop {
            if let Some(found) = seen(self) {
                return found;
            }
            assert!(!patience.is_over(), "timed out waiting for {what}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    #[track_caller]
    pub(super) fn exit_code(&mut self, node: u32) -> i32 {
        let status = self.wait("an exit", |fleet| fleet.nodes.get_mut(&node)?.try_wait().ok()?);
        self.nodes.remove(&node);
        status.code().expect("an exit code")
    }

    /// Lets all nodes finish the job.
    #[track_caller]
    pub(super) fn finish(&mut self) -> Digests {
        self.pace(0);
        let nodes: Vec<u32> = self.nodes.keys().copied().collect();
        for &node in &nodes {
            assert_eq!(self.exit_code(node), 0, "{}", self.log(node));
        }
        let summary = fs::read(self.disk(nodes[0]).join("summary.json")).expect("a summary");
        let summary: Value = serde_json::from_slice(&summary).expect("JSON");
        let [weights, state, losses] = ["weights_sha256", "state_sha256", "loss_sha256"]
            .map(|key| summary[key].as_str().expect("a digest").to_owned());
        Digests { weights, state, losses }
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.kill(self.nodes.keys().copied().collect::<Vec<_>>());
        if std::thread::panicking() {
            self.root.disable_cleanup(true);
            eprintln!("the nodes' disks are kept in {}", self.root.path().display());
        }
    }
}
