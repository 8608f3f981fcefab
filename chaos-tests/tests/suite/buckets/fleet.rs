//! Nodes as an autoscaling group starts them: each on a disk of its own, all with one command line.

use std::{
    collections::BTreeSet,
    fs,
    process::{Command, Stdio},
    time::Duration,
};

use chaos_tests::{
    bucket::Bucket,
    harness::{self, Digests, History, Setup, code_and_output, elastic, run_command},
};
use dcp::{Folder, folder::Record};

pub(super) const TOKEN: &str = "the secret of this fleet";
pub(super) const NOTICE_FILE: &str = "--elastic.preemption_notice=file:notice";
/// Many waits send requests to the bucket.
const POLL: Duration = Duration::from_millis(200);

/// Dropping it kills every node.
pub(super) struct Fleet {
    nodes: harness::Fleet,
    pub(super) bucket: Bucket,
    pub(super) setup: Setup,
    /// Of the checkpoint folder in the bucket.
    pub(super) prefix: &'static str,
    /// The nodes that were neither killed nor waited for.
    running: BTreeSet<u32>,
}

impl Fleet {
    pub(super) fn new(setup: Setup) -> Self {
        let mut nodes = harness::Fleet::new("disks");
        nodes.poll = POLL..=POLL;
        nodes.pace(setup.fake.as_ref().map_or(Duration::ZERO, |(_, time)| *time));
        Self { nodes, bucket: Bucket::start(), setup, prefix: "run", running: BTreeSet::new() }
    }

    /// Sets the time of the fake trainer's micro-batches.
    pub(super) fn pace(&self, millis: u64) {
        self.nodes.pace(Duration::from_millis(millis));
    }

    /// Makes a command run on the machine of `node`.
    fn on_machine(&self, node: u32, mut command: Command) -> Command {
        let disk = self.nodes.path(&name(node));
        fs::create_dir_all(&disk).expect("a disk");
        command.current_dir(disk).stdin(Stdio::null()).env_remove("ELASTIC_TOKEN");
        command.envs(self.bucket.environment());
        command
    }

    pub(super) fn start(&mut self, nodes: impl IntoIterator<Item = u32>) {
        for node in nodes {
            let mut command =
                self.on_machine(node, run_command(&self.setup, self.nodes.folder(), &[]));
            command
                .args(["--token", TOKEN, "--listen=127.0.0.1:0", "--summary=summary.json"])
                .arg(format!("--checkpoint.folder={}", self.bucket.url(self.prefix)))
                // Stands in for the host name.
                .env("ELASTIC_NODE_ID", name(node));
            self.nodes.capture(&name(node), &mut command);
            self.nodes.spawn(&name(node), &mut command);
            self.running.insert(node);
        }
    }

    /// Workers die with their agent.
    pub(super) fn kill(&mut self, nodes: impl IntoIterator<Item = u32>) {
        for node in nodes {
            self.nodes.kill_and_wait(&name(node));
            self.running.remove(&node);
        }
    }

    /// Gives notice to nodes that run with [`NOTICE_FILE`].
    pub(super) fn preempt(&self, nodes: impl IntoIterator<Item = u32>, notice: Duration) {
        for node in nodes {
            let draft = self.nodes.path(&format!("n{node}/draft"));
            fs::write(&draft, notice.as_secs().to_string()).expect("a writable disk");
            fs::rename(&draft, draft.with_file_name("notice")).expect("a writable disk");
        }
    }

    /// Exit code and output of a command on a machine that runs no node.
    pub(super) fn login(&self, arguments: &[&str]) -> (i32, String) {
        let mut command = self.on_machine(0, Command::new(elastic()));
        let (code, text) = code_and_output(command.args(arguments));
        (code.expect("an exit code"), text)
    }

    pub(super) fn history(&self, node: u32) -> History {
        History::read(&self.nodes.path(&format!("n{node}/outputs")))
    }

    /// The latest step that a node has applied.
    pub(super) fn step(&self, node: u32) -> u64 {
        self.history(node).steps.last().map_or(0, |line| line.step)
    }

    pub(super) fn log(&self, node: u32) -> String {
        self.nodes.console(&name(node))
    }

    /// The output of `checkpoint.command`.
    pub(super) fn command_log(&self, node: u32) -> String {
        self.nodes.read(&format!("n{node}/outputs/nodes/n{node}/command.log"))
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
        let before: Vec<_> = self.running.iter().map(|&node| (node, self.step(node))).collect();
        self.wait("a step of every node", |fleet| {
            before.iter().all(|&(node, step)| fleet.step(node) != step).then_some(())
        });
    }

    #[track_caller]
    pub(super) fn wait<T>(&self, what: &str, seen: impl Fn(&Self) -> Option<T>) -> T {
        self.nodes.wait_for(what, || seen(self))
    }

    #[track_caller]
    pub(super) fn exit_code(&mut self, node: u32) -> i32 {
        self.running.remove(&node);
        let (code, _) = self.nodes.ended(&name(node));
        code.expect("an exit code")
    }

    /// Lets all nodes finish the job.
    #[track_caller]
    pub(super) fn finish(&mut self) -> Digests {
        self.nodes.hurry();
        let first = *self.running.first().expect("a running node");
        for node in std::mem::take(&mut self.running) {
            self.nodes.exit(&[&name(node)], 0);
        }
        self.nodes.digests(&format!("n{first}/summary.json"))
    }
}

fn name(node: u32) -> String {
    format!("n{node}")
}
