//! A job whose nodes are started with whole command lines, for tests of what a command does to
//! the job that is already in its folder.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    ops::Deref,
    process::{Command, Stdio},
};

use chaos_tests::{
    fake,
    harness::{Fleet, PACE_FILE, code_and_output, dataset, elastic, program},
};
use dcp::{Dir, Folder, folder::live};
use nix::sys::signal::Signal::SIGTERM;
use serde_json::Value;

use crate::{STEPS, membership::addresses};

pub(crate) const TOKEN: &str = "a-token-that-the-user-chose";

pub(crate) struct Job {
    fleet: Fleet,
    addresses: BTreeMap<String, SocketAddr>,
}

impl Job {
    /// The fake trainer, on the trajectory of [`crate::quiet`].
    pub(crate) fn fake() -> Self {
        let job = Self::new(&format!(
            "training.steps = {STEPS}\ntraining.global_batch_size = 8\ncheckpoint.interval = 20\n\
             elastic.worker_bin = {:?}",
            program("fake-worker")
        ));
        job.write("pace", "10000");
        job
    }

    /// The real engine with a tiny model.
    pub(crate) fn real() -> Self {
        Self::new(
            "model = { dim = 16, n_layers = 1, n_heads = 2, n_kv_heads = 2, hidden_dim = 32 }\n\
             training.steps = 20\ntraining.global_batch_size = 4\ncheckpoint.interval = 5\n\
             lr_scheduler.total_steps = 1000",
        )
    }

    pub(crate) fn new(keys: &str) -> Self {
        let fleet = Fleet::new("job").with_dump_folder("outputs");
        let job = Self { fleet, addresses: BTreeMap::new() };
        let common = "training.local_batch_size = 1\ntraining.seq_len = 64";
        job.write("job.toml", format!("{keys}\n{common}\ntraining.dataset_path = {:?}", dataset()));
        job
    }

    /// Makes the dataset `name` of a text.
    pub(crate) fn prepare(&self, name: &str, text: &str) {
        self.write("text", text);
        let mut command = self.elastic(&format!("data prepare text --out {name}"));
        assert!(command.output().expect("elastic starts").status.success());
    }

    pub(crate) fn elastic(&self, arguments: &str) -> Command {
        let mut command = Command::new(elastic());
        command.args(arguments.split_whitespace()).current_dir(self.folder()).stdin(Stdio::null());
        command
    }

    /// Runs a command until it exits with `code`, and returns its output.
    #[track_caller]
    pub(crate) fn output(&self, arguments: &str, code: i32) -> String {
        let (found, text) = code_and_output(&mut self.elastic(arguments));
        assert_eq!(found, Some(code), "{arguments}:\n{text}");
        text
    }

    fn address(&mut self, node: &str) -> SocketAddr {
        *self.addresses.entry(node.into()).or_insert_with(|| addresses(1)[0])
    }

    /// The command of a node that names the node `first` in `--join`.
    pub(crate) fn command(&mut self, node: &str, first: &str, flags: &str) -> Command {
        let (listen, join) = (self.address(node), self.address(first));
        let mut command = self.elastic(&format!(
            "run job.toml --node-id {node} --listen {listen} --join {join} --summary {node}.json \
             {flags}"
        ));
        command.env(fake::PACE, self.path(PACE_FILE)).env("ELASTIC_TOKEN", TOKEN);
        self.capture(node, &mut command);
        command
    }

    pub(crate) fn spawn(&mut self, node: &str, command: &mut Command) {
        self.fleet.spawn(node, command);
    }

    /// Starts nodes that join through `first`.
    pub(crate) fn start(&mut self, nodes: &[&str], first: &str, flags: &str) {
        for node in nodes {
            let mut command = self.command(node, first, flags);
            self.spawn(node, &mut command);
        }
    }

    /// Runs nodes until they exit with `code`, and returns their output.
    #[track_caller]
    pub(crate) fn run(&mut self, nodes: &[&str], flags: &str, code: i32) -> String {
        self.hurry();
        self.start(nodes, nodes[0], flags);
        self.exit(nodes, code)
    }

    pub(crate) fn terminate(&self, node: &str) {
        self.signal(node, SIGTERM);
    }

    /// Stops the job once these nodes train, and returns the step that it saved.
    #[track_caller]
    pub(crate) fn stop(&mut self, nodes: &[&str]) -> u64 {
        self.trains(nodes);
        assert!(self.elastic("stop").output().expect("elastic starts").status.success());
        self.exit(nodes, 130);
        self.checkpoints().pop().expect("a checkpoint")
    }

    /// Waits for further steps of each node.
    #[track_caller]
    pub(crate) fn trains(&mut self, nodes: &[&str]) {
        for node in nodes {
            let file = format!("outputs/nodes/{node}/metrics.jsonl");
            let before = self.read(&file).len();
            self.wait("step", |job| json_lines(job.read(&file).get(before..)?).get(1).map(drop));
        }
    }

    #[track_caller]
    pub(crate) fn wait<T>(&self, what: &str, seen: impl Fn(&Self) -> Option<T>) -> T {
        self.wait_for(what, || seen(self))
    }

    /// The lines of a node's `metrics.jsonl`.
    pub(crate) fn steps(&self, node: &str) -> Vec<Value> {
        json_lines(&self.read(&format!("outputs/nodes/{node}/metrics.jsonl")))
    }

    /// The samples that were read, by era, step and micro-batch.
    pub(crate) fn samples(&self) -> BTreeMap<[u64; 3], u64> {
        let ledgers = self.names().map(|node| self.path(&format!("outputs/nodes/{node}/ledger")));
        let files = ledgers.flat_map(fs::read_dir).flatten().flatten();
        let text: String = files.flat_map(|file| fs::read_to_string(file.path())).collect();
        let number = |value: &Value| value.as_u64().expect("a number");
        let entry = |line: Value| {
            (
                ["era", "step", "micro_batch"].map(|key| number(&line[key])),
                number(&line["samples"][0]),
            )
        };
        json_lines(&text).into_iter().map(entry).collect()
    }

    pub(crate) fn ledger(&self) -> Folder {
        Folder::look(Dir::at(&self.path("outputs/checkpoint")).expect("a path"))
    }

    pub(crate) fn checkpoints(&self) -> Vec<u64> {
        live(&self.ledger().records().expect("a ledger")).into_keys().collect()
    }

    /// The digest of the state with which a node finished.
    pub(crate) fn digest(&self, node: &str) -> String {
        let summary: Value =
            serde_json::from_str(&self.read(&format!("{node}.json"))).expect("JSON");
        summary["state_sha256"].as_str().expect("a finished job").into()
    }
}

impl Deref for Job {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        &self.fleet
    }
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().flat_map(serde_json::from_str).collect()
}

#[track_caller]
pub(crate) fn assert_says(output: &str, words: &str) {
    assert!(output.contains(words), "no {words:?} in:\n{output}");
}
