//! Finds and kills the processes of one local run. An environment variable with the run's dump
//! folder identifies them, so no other process is ever signaled.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use actors::agent::{Request, Response};
use nix::{sys::signal::Signal::SIGKILL, unistd::Pid};

use crate::{Process, Role, nodes::node_index, process, record};

pub(crate) const OUTPUT: &str = "run.log";
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The nodes that share a dump folder.
#[derive(Clone, Debug)]
pub struct Cluster {
    folder: PathBuf,
}

/// Which processes of a node are killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// One worker.
    Worker,
    /// The agent.
    Agent,
    /// The agent and all workers.
    Node,
}

impl Cluster {
    /// The nodes of this dump folder, which must be absolute.
    #[must_use]
    pub fn new(folder: PathBuf) -> Self {
        Self { folder }
    }

    /// The dump folder.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Makes a command and its descendants part of the cluster. Its output goes to `run.log`.
    pub fn adopt(&self, command: &mut Command) {
        let log = || {
            let file = fs::File::options().create(true).append(true).open(self.folder.join(OUTPUT));
            file.map_or_else(|_| Stdio::inherit(), Stdio::from)
        };
        command.env(process::MARK, &self.folder).stdin(Stdio::null()).stdout(log()).stderr(log());
    }

    /// The last lines that the nodes printed.
    #[must_use]
    pub fn last_output(&self, lines: usize) -> String {
        let text = fs::read(self.folder.join(OUTPUT)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let mut all: Vec<&str> = text.lines().filter(|line| !line.contains("--token")).collect();
        all.dedup();
        all[all.len().saturating_sub(lines)..].join("\n  ")
    }

    /// Every process.
    #[must_use]
    pub fn processes(&self) -> Vec<Process> {
        process::processes(&self.folder)
    }

    /// Exited children that their parents did not wait for.
    #[must_use]
    pub fn zombies(&self) -> Vec<Pid> {
        process::zombies(&self.processes().iter().map(|process| process.pid).collect::<Vec<_>>())
    }

    /// A node's agent, followed by its workers.
    pub(crate) fn node(&self, node: &str) -> Vec<Process> {
        let (all, role) = (self.processes(), Role::Agent(node.into()));
        let Some(agent) = all.iter().find(|process| process.role == role) else {
            return Vec::new();
        };
        let workers = all.iter().filter(|p| p.role == Role::Worker && p.parent == agent.pid);
        std::iter::once(agent).chain(workers).cloned().collect()
    }

    /// The agent of a node, if it runs.
    #[must_use]
    pub fn agent(&self, node: &str) -> Option<Process> {
        self.node(node).into_iter().next()
    }

    /// The workers of a node.
    #[must_use]
    pub fn workers(&self, node: &str) -> Vec<Process> {
        self.node(node).into_iter().skip(1).collect()
    }

    /// The latest step that any rank has applied.
    #[must_use]
    pub fn step(&self) -> u64 {
        record::newest_step(&self.folder)
    }

    /// Kills a node's agent and workers, and returns how many there were.
    pub fn kill_node(&self, node: &str) -> usize {
        self.kill(&[node], Target::Node).0
    }

    /// Sends SIGKILL. Returns the number of processes killed, and the Unix time in microseconds.
    pub(crate) fn kill(&self, nodes: &[impl AsRef<str>], target: Target) -> (usize, u64) {
        let find = |node: &str| match target {
            Target::Worker => Vec::from_iter(self.workers(node).pop()),
            Target::Agent => Vec::from_iter(self.agent(node)),
            Target::Node => self.node(node),
        };
        // Find all processes before the first kill, so that no node can react to another's loss.
        let found: Vec<_> = nodes.iter().flat_map(|node| find(node.as_ref())).collect();
        let at = actors::clock::timestamp().0;
        (found.iter().filter(|process| process.signal(SIGKILL)).count(), at)
    }

    /// The nodes whose agent and worker both run, in order.
    #[must_use]
    pub fn nodes_with_worker(&self) -> Vec<String> {
        let all = self.processes();
        let has_worker = |agent| all.iter().any(|p| p.role == Role::Worker && p.parent == agent);
        let name = |process: &Process| match &process.role {
            Role::Agent(name) if has_worker(process.pid) => Some(name.clone()),
            _ => None,
        };
        let mut nodes: Vec<_> = all.iter().filter_map(name).collect();
        nodes.sort_by_key(|name| node_index(name));
        nodes
    }

    /// The Raft leader, as this node sees it.
    pub(crate) fn leader(&self, node: &str) -> Option<String> {
        let Response::Status(status) = self.ask(node, &Request::Status)? else { return None };
        Some(status.leader?.to_string())
    }

    /// Kills every process, including leaked ones. Returns whether all have exited, and so have
    /// released their locks and ports.
    pub fn kill_everything(&self) -> bool {
        self.kill_everything_after(|| ())
    }

    /// Calls `first`, then kills everything. Also waits for the processes that `first` killed.
    pub(crate) fn kill_everything_after(&self, first: impl FnOnce()) -> bool {
        let watch = |process: &Process| Some((process.pid, process.pidfd()?));
        let mut exits: BTreeMap<_, _> = self.processes().iter().filter_map(watch).collect();
        first();
        let began = Instant::now();
        loop {
            let found = self.processes();
            exits.extend(found.iter().filter_map(watch));
            exits.retain(|_, pidfd| !process::has_exited(pidfd));
            if found.iter().filter(|process| process.signal(SIGKILL)).count() + exits.len() == 0 {
                return true;
            }
            if began.elapsed() > KILL_TIMEOUT {
                return false;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    pub(crate) fn node_folder(&self, node: &str) -> PathBuf {
        self.folder.join("nodes").join(node)
    }

    pub(crate) fn ask(&self, node: &str, request: &Request) -> Option<Response> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        runtime.block_on(actors::agent::request(&self.node_folder(node), request)).ok()
    }
}
