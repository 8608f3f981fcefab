//! The processes and folders of one run. No other process is ever signaled.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use actors::agent::{Request, Response};
use nix::{sys::signal::Signal::SIGKILL, unistd::Pid};

use crate::{Process, Role, process, record};

const OUTPUT: &str = "run.log";
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The nodes that share a dump folder.
#[derive(Clone, Debug)]
pub struct Cluster {
    folder: PathBuf,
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
        let processes = self.node(node);
        processes.iter().for_each(|process| _ = process.signal(SIGKILL));
        processes.len()
    }

    /// Kills every process, including leaked ones. Returns whether all are gone.
    pub fn kill_everything(&self) -> bool {
        let began = Instant::now();
        while self.processes().iter().filter(|process| process.signal(SIGKILL)).count() > 0 {
            if began.elapsed() > KILL_TIMEOUT {
                return false;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        true
    }

    pub(crate) fn node_folder(&self, node: &str) -> PathBuf {
        self.folder.join("nodes").join(node)
    }

    pub(crate) fn ask(&self, node: &str, request: &Request) -> Option<Response> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        runtime.block_on(actors::agent::request(&self.node_folder(node), request)).ok()
    }
}
