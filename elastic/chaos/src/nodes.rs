//! Nodes that are started one by one, as on a cluster: each `elastic run` has its
//! own place in the network. Those that die, leave or are fenced are started
//! again, as a scheduler would.

use std::{
    net::SocketAddr,
    os::unix::process::ExitStatusExt,
    process::{Child, Command, ExitStatus},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::JoinHandle,
    time::Duration,
};

use parking_lot::Mutex;

/// Where a node is.
#[derive(Clone, Debug)]
pub struct Place {
    /// Put before the command, such as one that enters a network namespace.
    pub prefix: Vec<String>,
    /// Where the agent listens.
    pub listen: SocketAddr,
    /// Where the others reach it, when elsewhere.
    pub advertise: Option<SocketAddr>,
    /// Where its worker listens.
    pub tensor_port: u16,
}

impl Place {
    /// Where the others reach it.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.advertise.unwrap_or(self.listen)
    }

    /// The network arguments of `elastic run` for node `index` of `places`.
    #[must_use]
    pub fn arguments(places: &[Self], index: usize) -> Vec<String> {
        let place = &places[index];
        let join: Vec<_> = places.iter().map(|place| place.address().to_string()).collect();
        let mut arguments = vec![
            format!("--join={}", join.join(",")),
            format!("--listen={}", place.listen),
            format!("--tensor-port={}", place.tensor_port),
        ];
        arguments.extend(place.advertise.map(|address| format!("--advertise={address}")));
        arguments
    }
}

pub(crate) fn node_name(index: usize) -> String {
    format!("n{}", index + 1)
}

/// `n2.1` is the first replacement of `n2`, and has its index.
pub(crate) fn node_index(name: &str) -> Option<usize> {
    name.strip_prefix('n')?.split('.').next()?.parse::<usize>().ok()?.checked_sub(1)
}

/// What every node is started with: the programs, in order of the nodes.
pub type Commands = Box<dyn Fn(usize) -> Command + Send>;

/// A thread that starts nodes, and starts those again that ended early.
#[derive(Debug)]
pub struct Nodes {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    nodes: Mutex<Vec<Node>>,
    stopped: AtomicBool,
}

#[derive(Debug, Default)]
struct Node {
    child: Option<Child>,
    ended: Option<i32>,
    held: bool,
}

/// Exit codes after which a node is not started again: finished, failed, refused,
/// do not requeue, interrupted.
const FINAL: [i32; 5] = [0, 1, 2, 3, 130];

const POLL: Duration = Duration::from_millis(10);

impl Nodes {
    /// Supervises `count` nodes, and starts the first `running` of them.
    #[must_use]
    pub fn start(count: usize, running: usize, commands: Commands) -> Self {
        let node = |index| Node { held: index >= running, ..Node::default() };
        let nodes = Mutex::new((0..count).map(node).collect());
        let shared = Arc::new(Shared { nodes, stopped: AtomicBool::new(false) });
        let supervisor = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            while !supervisor.stopped.load(Relaxed) {
                for (index, node) in supervisor.nodes.lock().iter_mut().enumerate() {
                    node.tend(|| commands(index));
                }
                std::thread::sleep(POLL);
            }
        });
        Self { shared, thread: Some(thread) }
    }

    /// The worst of all codes, once every node ended for good.
    pub fn ended(&self) -> Option<ExitStatus> {
        let codes: Option<Vec<i32>> =
            self.shared.nodes.lock().iter().map(|node| node.ended).collect();
        // As the kernel encodes it.
        codes?.into_iter().max().map(|code| ExitStatus::from_raw(code << 8))
    }

    /// A held node is not started. Its process, if any, runs on.
    pub(crate) fn hold(&self, index: usize, held: bool) {
        self.shared.nodes.lock()[index].held = held;
    }

    pub(crate) fn is_running(&self, index: usize) -> bool {
        self.shared.nodes.lock()[index].child.is_some()
    }

    /// The code with which a node ended for good.
    pub(crate) fn exit_code(&self, index: usize) -> Option<i32> {
        self.shared.nodes.lock()[index].ended
    }

    /// Lets such a node start again.
    pub(crate) fn requeue(&self, index: usize) {
        self.shared.nodes.lock()[index].ended = None;
    }

    /// Kills all agents, and starts none again.
    pub fn kill(&mut self) {
        self.shared.stopped.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        for node in self.shared.nodes.lock().iter_mut() {
            if let Some(mut child) = node.child.take() {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Node {
    fn tend(&mut self, command: impl FnOnce() -> Command) {
        if self.ended.is_some() {
            return;
        }
        match &mut self.child {
            None if self.held => {}
            None => match command().spawn() {
                Ok(child) => self.child = Some(child),
                Err(error) => {
                    eprintln!("elastic: cannot start a node: {error}");
                    self.ended = Some(1);
                }
            },
            Some(child) => {
                if let Ok(Some(status)) = child.try_wait() {
                    self.child = None;
                    self.ended = status.code().filter(|code| FINAL.contains(code));
                }
            }
        }
    }
}
