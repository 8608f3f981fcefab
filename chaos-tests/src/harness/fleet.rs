//! The processes and the folder of one test job.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use chaos::{Cluster, History, Process};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use super::{Digests, Patience, elastic};

/// The file with the time of the fake trainer's micro-batches.
pub const PACE_FILE: &str = "pace";

/// Nodes that a test starts by name, and that nothing restarts.
///
/// Dropping it kills the nodes and their descendants. Its folder stays if the test has failed.
#[derive(Debug)]
pub struct Fleet {
    /// The period of each wait's [`Patience`].
    pub limit: Duration,
    /// The shortest and the longest pause between the polls of a wait.
    pub poll: RangeInclusive<Duration>,
    folder: PathBuf,
    cluster: Cluster,
    /// The latest process of every node that was started.
    nodes: BTreeMap<String, Mutex<Child>>,
}

impl Fleet {
    /// Creates an empty folder, which is also the nodes' dump folder.
    #[must_use]
    pub fn new(name: &str) -> Self {
        static FLEETS: AtomicU32 = AtomicU32::new(0);
        let number = FLEETS.fetch_add(1, Ordering::Relaxed);
        let folder = std::env::temp_dir()
            .join(format!("elastic-chaos-{}", std::process::id()))
            .join(format!("{number}-{name}"));
        // A failed test may have had the same process ID.
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).expect("a folder for the fleet");
        Self {
            limit: Duration::from_secs(120),
            poll: Duration::from_millis(20)..=Duration::from_millis(200),
            cluster: Cluster::new(folder.clone()),
            folder,
            nodes: BTreeMap::new(),
        }
    }

    /// Takes a subfolder for the dump folder, without creating it.
    #[must_use]
    pub fn with_dump_folder(mut self, name: &str) -> Self {
        self.cluster = Cluster::new(self.path(name));
        self
    }

    /// The folder of all of the fleet's files.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The path of a file in the folder.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// The text of a file, which is empty if the file is missing.
    #[must_use]
    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Creates or overwrites a file.
    pub fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.path(name), contents).expect("a writable folder");
    }

    /// Sets the time of the fake trainer's next micro-batches.
    pub fn pace(&self, micro_batch: Duration) {
        self.write(PACE_FILE, micro_batch.as_micros().to_string());
    }

    /// Lets the fake trainer run at full speed.
    pub fn hurry(&self) {
        self.pace(Duration::ZERO);
    }

    /// Empties a node's console, the file `NODE.out`, and sends a command's output there.
    pub fn capture(&self, node: &str, command: &mut Command) {
        self.write(&console_file(node), "");
        self.capture_appending(node, command);
    }

    /// [`Self::capture`], but the output of the node's earlier starts stays.
    pub fn capture_appending(&self, node: &str, command: &mut Command) {
        let path = self.path(&console_file(node));
        let open = || File::options().create(true).append(true).open(&path).expect("a console");
        command.stdout(open()).stderr(open());
    }

    /// The captured output of a node.
    #[must_use]
    pub fn console(&self, node: &str) -> String {
        self.read(&console_file(node))
    }

    /// Starts a node. The command keeps its streams and its process group.
    pub fn spawn(&mut self, node: &str, command: &mut Command) {
        // The cluster and the proxy find processes by this variable.
        command.env("ELASTIC_CHAOS_RUN", self.cluster.folder());
        self.nodes.insert(node.into(), command.spawn().expect("the node starts").into());
    }

    /// Every node that was started, whether it still runs or not.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.nodes.keys().map(String::as_str)
    }

    /// Sends a signal to the process that was spawned, and not to its workers.
    pub fn signal(&self, node: &str, signal: Signal) {
        kill(Pid::from_raw(self.child(node).id().cast_signed()), signal).expect("the node runs");
    }

    /// Sends SIGKILL without waiting, so that several nodes can die at once. Workers die with
    /// their agent.
    pub fn kill(&self, node: &str) {
        self.child(node).kill().expect("a child takes a signal");
    }

    /// Kills a node, and waits until it has released its ports and locks.
    pub fn kill_and_wait(&self, node: &str) {
        self.kill(node);
        self.child(node).wait().expect("a child");
    }

    /// [`Self::kill_and_wait`] for every node.
    pub fn kill_nodes(&self) {
        self.names().for_each(|node| self.kill_and_wait(node));
    }

    /// The exit status of a node, unless it still runs.
    #[must_use]
    pub fn exit_status(&self, node: &str) -> Option<ExitStatus> {
        self.child(node).try_wait().expect("a child")
    }

    /// Waits for a node's exit, and returns its exit code and its output.
    #[track_caller]
    pub fn ended(&self, node: &str) -> (Option<i32>, String) {
        let status = self.wait_for(&format!("exit of {node}"), || self.exit_status(node));
        (status.code(), self.console(node))
    }

    /// Waits until nodes exit with `code`, and returns their output.
    #[track_caller]
    pub fn exit(&self, nodes: &[&str], code: i32) -> String {
        self.exit_with_any(nodes, &[code])
    }

    /// [`Self::exit`] with a choice of codes.
    #[track_caller]
    pub fn exit_with_any(&self, nodes: &[&str], codes: &[i32]) -> String {
        for node in nodes {
            let (code, _) = self.ended(node);
            let is_expected = code.is_some_and(|code| codes.contains(&code));
            assert!(is_expected, "{node} exited with {code:?}, not {codes:?}\n{}", self.tails());
        }
        nodes.iter().map(|node| self.console(node)).collect()
    }

    /// Polls until `seen` returns something, and panics if the job stalls before that.
    #[track_caller]
    pub fn wait_for<T>(&self, what: &str, seen: impl Fn() -> Option<T>) -> T {
        let mut patience = Patience::new(&self.folder, self.limit);
        loop {
            let polled = Instant::now();
            if let Some(found) = seen() {
                return found;
            }
            assert!(!patience.is_over(), "timed out waiting for: {what}\n{}", self.tails());
            // A poll that reads whole logs must leave the CPU to the job.
            let pause = polled.elapsed() * 10;
            std::thread::sleep(pause.clamp(*self.poll.start(), *self.poll.end()));
        }
    }

    /// Finds the agents and workers, including those that a launcher has started.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The agent of a node, if it runs.
    #[must_use]
    pub fn agent(&self, node: &str) -> Option<Process> {
        self.cluster.agent(node)
    }

    /// A worker of a node, if one runs.
    #[must_use]
    pub fn worker(&self, node: &str) -> Option<Process> {
        self.cluster.workers(node).into_iter().next()
    }

    /// A command such as `elastic status` for the job in the dump folder.
    #[must_use]
    pub fn client(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(elastic());
        command.args(arguments).arg("--dump-folder").arg(self.cluster.folder());
        command
    }

    /// The committed events and the steps of all ranks so far.
    #[must_use]
    pub fn history(&self) -> History {
        History::read(self.cluster.folder())
    }

    /// The digests in the summary file of a node that has finished.
    #[must_use]
    pub fn digests(&self, summary: &str) -> Digests {
        let summary: Value = serde_json::from_str(&self.read(summary)).expect("a summary");
        let digest = |key: &str| summary[key].as_str().expect("a digest").to_owned();
        Digests {
            weights: digest("weights_sha256"),
            state: digest("state_sha256"),
            losses: digest("loss_sha256"),
        }
    }

    fn child(&self, node: &str) -> MutexGuard<'_, Child> {
        let child = self.nodes.get(node).unwrap_or_else(|| panic!("{node} was never started"));
        child.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last lines of each node's console and agent log, for a panic's message.
    fn tails(&self) -> String {
        let agent_log = |node| self.cluster.folder().join(format!("nodes/{node}/agent.log"));
        let paths = self.names().flat_map(|node| [self.path(&console_file(node)), agent_log(node)]);
        let tail = |path: PathBuf| {
            let text = fs::read_to_string(&path).ok()?;
            let lines: Vec<&str> = text.lines().collect();
            let last = lines[lines.len().saturating_sub(12)..].join("\n  ");
            Some(format!("{}:\n  {last}\n", path.display()))
        };
        paths.filter_map(tail).collect()
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.kill_nodes();
        self.cluster.kill_everything();
        if std::thread::panicking() {
            eprintln!("the job's folder is kept: {}", self.folder.display());
        } else {
            let _ = fs::remove_dir_all(&self.folder);
        }
    }
}

fn console_file(node: &str) -> String {
    format!("{node}.out")
}
