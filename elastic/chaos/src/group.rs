//! The kill loop of tests and benchmarks: launch nodes, choose a victim, kill it, await recovery.

use std::{
    fs, io,
    process::{Child, Command, ExitStatus},
    time::{Duration, Instant},
};

use actors::agent::{Request, Response};
use nix::{
    sys::signal::{
        Signal::{SIGCONT, SIGSTOP},
        kill,
    },
    unistd::Pid,
};
use parking_lot::Mutex;

use crate::{Cluster, Nodes, Target, nodes::node_name, record::newest_line};

const MIN_POLL: Duration = Duration::from_millis(5);
const MAX_POLL: Duration = Duration::from_millis(50);

/// A local job that the caller drives. Errors say what did not happen. Dropping it kills all of
/// its processes.
#[derive(Debug)]
pub struct Group {
    cluster: Cluster,
    launcher: Option<Launcher>,
}

#[derive(Debug)]
enum Launcher {
    Standalone(Mutex<Child>),
    Each(Nodes),
}

/// Which node [`Group::choose`] puts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// Any node.
    Any,
    /// A node that is not the Raft leader.
    Follower,
    /// The Raft leader.
    Leader,
}

impl Group {
    /// A group that has not been launched.
    #[must_use]
    pub fn new(cluster: Cluster) -> Self {
        Self { cluster, launcher: None }
    }

    /// Its processes and folders.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Whether it was launched, and has not been ended or killed since.
    #[must_use]
    pub fn is_launched(&self) -> bool {
        self.launcher.is_some()
    }

    /// Runs `command`, which is an `elastic run`, with `--standalone`.
    pub fn launch(&mut self, mut command: Command, nodes: u32) -> io::Result<()> {
        self.cluster.adopt(command.args(["--standalone", &nodes.to_string()]));
        self.launcher = Some(Launcher::Standalone(command.spawn()?.into()));
        Ok(())
    }

    /// Takes over nodes that run without a launcher.
    pub fn supervise(&mut self, nodes: Nodes) {
        self.launcher = Some(Launcher::Each(nodes));
    }

    /// The process ID of the `--standalone` launcher.
    #[must_use]
    pub fn launcher(&self) -> Option<Pid> {
        let Some(Launcher::Standalone(child)) = &self.launcher else { return None };
        Some(Pid::from_raw(child.lock().id().cast_signed()))
    }

    /// Polls until `seen` returns something. Fails after `limit`, or if the job ends first.
    pub fn wait<T>(
        &self,
        what: &str,
        limit: Duration,
        mut seen: impl FnMut() -> Option<T>,
    ) -> Result<T, String> {
        let began = Instant::now();
        loop {
            // Check for the exit first: the awaited condition may come true just as the job ends.
            let (ended, polled) = (self.ended(), Instant::now());
            match (seen(), ended) {
                (Some(found), _) => return Ok(found),
                (_, Some(status)) => {
                    return Err(format!("the run ended with {status} before {what}"));
                }
                _ if began.elapsed() > limit => return Err(format!("no {what} within {limit:?}")),
                // Back off after a slow poll, such as one that reads whole logs, to save CPU.
                _ => std::thread::sleep((polled.elapsed() * 10).clamp(MIN_POLL, MAX_POLL)),
            }
        }
    }

    /// Waits until some rank has applied `step`. Fails as [`Self::wait`] does.
    pub fn wait_step(&self, step: u64, limit: Duration) -> Result<(), String> {
        self.wait(&format!("step {step}"), limit, || (self.cluster.step() >= step).then_some(()))
    }

    /// Waits until all `nodes` have applied several steps in the same generation, which must be
    /// greater than `after`. Returns that generation. Fails as [`Self::wait`] does.
    pub fn settle(&self, nodes: usize, after: u64, limit: Duration) -> Result<u64, String> {
        let common = || {
            let newest = |node| newest_line(&self.cluster.node_folder(&node_name(node)));
            let lines: Vec<_> = (0..nodes).map(newest).collect::<Option<_>>()?;
            let (generation, step) = lines.iter().map(|line| (line.generation, line.step)).max()?;
            let agree = lines.iter().all(|line| line.generation == generation);
            (agree && generation > after).then_some((generation, step))
        };
        let mut first = self.wait("step on all nodes", limit, common)?;
        self.wait("uninterrupted steps on all nodes", limit, || {
            let (generation, step) = common()?;
            if generation != first.0 {
                first = (generation, step);
            }
            (step >= first.1 + 3).then_some(generation)
        })
    }

    /// Waits for two or more nodes with a worker, and lists them, victim first. `turn` rotates it.
    /// Fails as [`Self::wait`] does.
    pub fn choose(
        &self,
        victim: Victim,
        turn: usize,
        limit: Duration,
    ) -> Result<Vec<String>, String> {
        self.wait("two nodes and a victim", limit, || {
            let mut nodes = Some(self.cluster.nodes_with_worker()).filter(|all| all.len() > 1)?;
            let leads = |node: &String| self.cluster.leader(node).as_ref() == Some(node);
            let first = match victim {
                Victim::Any => turn,
                Victim::Follower => nodes.iter().position(leads)? + 1 + turn % (nodes.len() - 1),
                Victim::Leader => nodes.iter().position(leads)?,
            } % nodes.len();
            nodes.rotate_left(first);
            Some(nodes)
        })
    }

    /// Sends SIGKILL, and returns when, in microseconds since the Unix epoch as in the logs. Fails
    /// if the target was not running.
    pub fn kill(&self, node: &str, target: Target) -> Result<u64, String> {
        match self.cluster.kill(&[node], target) {
            (0, _) => Err(format!("{target:?} of {node} was not running")),
            (_, at) => Ok(at),
        }
    }

    /// Kills a node and deletes its folder, before the `--standalone` launcher can restart it.
    /// Fails if the node or the launcher was not running, or the folder stays.
    pub fn lose_disk(&self, node: &str, limit: Duration) -> Result<u64, String> {
        let launcher = self.launcher().filter(|pid| kill(*pid, SIGSTOP).is_ok());
        let (launcher, folder) = (launcher.ok_or("no launcher")?, self.cluster.node_folder(node));
        let removed = || (fs::remove_dir_all(&folder).is_ok() || !folder.exists()).then_some(());
        let killed = self.kill(node, Target::Node);
        let emptied = self.wait("empty disk", limit, removed);
        _ = kill(launcher, SIGCONT);
        emptied.and(killed)
    }

    /// Waits for the job's exit status. Fails after `limit`.
    pub fn end(&mut self, limit: Duration) -> Result<ExitStatus, String> {
        let status = self.wait("end", limit, || self.ended())?;
        self.launcher = None;
        Ok(status)
    }

    /// Kills everything, the launcher first. Returns whether all processes are gone.
    pub fn kill_all(&mut self) -> bool {
        self.cluster.kill_everything_after(|| {
            // Dropping `Nodes` kills them.
            if let Some(Launcher::Standalone(child)) = self.launcher.take() {
                let mut child = child.lock();
                _ = child.kill();
                _ = child.wait();
            }
        })
    }

    fn ended(&self) -> Option<ExitStatus> {
        match self.launcher.as_ref()? {
            Launcher::Standalone(child) => child.lock().try_wait().ok()?,
            Launcher::Each(nodes) => nodes.ended(),
        }
    }
}

/// The Raft voters as a node sees them, the leader first.
#[must_use]
pub fn voters(group: &Group, node: &str) -> Option<Vec<String>> {
    let Response::Status(status) = group.cluster.ask(node, &Request::Status)? else {
        return None;
    };
    let (mut voters, leader) = (status.voters, status.leader?);
    voters.sort_by_key(|voter| voter != leader.as_str());
    Some(voters)
}

/// Sends SIGSTOP to these nodes, whose connections stay open. Returns Unix time in microseconds.
/// Fails if a node was not running.
pub fn freeze(group: &Group, nodes: &[String]) -> Result<u64, String> {
    let found: Vec<_> = nodes.iter().map(|node| group.cluster.node(node)).collect();
    let at = actors::clock::timestamp().0;
    let stopped =
        found.iter().all(|node| !node.is_empty() && node.iter().all(|it| it.signal(SIGSTOP)));
    stopped.then_some(at).ok_or_else(|| format!("one of {} was not running", nodes.join(", ")))
}

impl Drop for Group {
    fn drop(&mut self) {
        self.kill_all();
    }
}
