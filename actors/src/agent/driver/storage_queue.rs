//! Decides when the core's storage tasks start. On a file system they start at once. A bucket
//! bills every request, limits the writes to one object, and may hold requests up for minutes.

use std::{collections::VecDeque, net::SocketAddr, sync::Arc, thread, time::Duration};

use dcp::Folder;
use job::deadlines::BUCKET_INTERVAL;
use job_types::NodeId;
use parking_lot::Mutex;

use crate::{
    agent::{
        core::{AgentCore, io::Input},
        folder::{
            meeting,
            storage::{SharedFolder, Task, TaskResult},
        },
    },
    clock,
};

/// How often a follower with a lease reads a bucket's ledger. The follower cannot miss a newer era:
/// the leader would find that era and stop renewing leases (LG-3).
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(60);
/// A follower's first reads are not delayed, so that it soon learns if it has the leader's bucket.
const FIRST_READS: u32 = 3;
/// How often the nodes' addresses are listed. A listing costs ten times as much as a read.
const PEERS_INTERVAL: Duration = Duration::from_secs(3);
/// The leader repeats its address, because a former leader's write may have arrived late.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct StorageQueue {
    folder: Arc<Folder>,
    tasks: VecDeque<Task>,
    reads: u32,
    read_at: Duration,
    heartbeat_at: Duration,
    /// The Raft term in which this node last wrote its address as the leader's, and when.
    announced: (u64, Duration),
    pruner: meeting::Pruner,
    /// The last listing of addresses, and when it expires: never, while a new listing is running.
    peers: Arc<Mutex<(Vec<SocketAddr>, Duration)>>,
}

type Work = Box<dyn FnOnce() -> Input + Send>;

impl StorageQueue {
    pub(super) fn new(folder: Arc<Folder>) -> Self {
        Self {
            folder,
            tasks: VecDeque::new(),
            reads: 0,
            read_at: Duration::ZERO,
            heartbeat_at: Duration::ZERO,
            announced: (0, Duration::ZERO),
            pruner: meeting::Pruner::new(),
            peers: Arc::default(),
        }
    }

    pub(super) fn push(&mut self, task: Task) {
        self.tasks.push_back(task);
    }

    /// The blocking work of the next task that is due.
    pub(super) fn pop(&mut self, agent: &AgentCore) -> Option<Work> {
        let now = clock::now();
        let due = self.tasks.iter().position(|task| self.is_due(task, agent, now))?;
        let (task, folder) = (self.tasks.remove(due)?, Arc::clone(&self.folder));
        Some(match task {
            Task::Pulse(_) if agent.leads() => self.write_heartbeat(task, agent, now),
            Task::Look { from, .. } if folder.is_bucket() => self.read_ledger(from, agent, now),
            _ => Box::new(move || Input::Storage(task.run(&*folder))),
        })
    }

    fn is_due(&self, task: &Task, agent: &AgentCore, now: Duration) -> bool {
        match task {
            _ if !self.folder.is_bucket() => true,
            Task::Pulse(_) => now >= self.heartbeat_at + BUCKET_INTERVAL,
            Task::Look { .. } if agent.leads() || now >= agent.lease_until() => true,
            Task::Look { .. } => {
                self.reads < FIRST_READS || now >= self.read_at + FOLLOWER_INTERVAL
            }
            _ => true,
        }
    }

    fn write_heartbeat(&mut self, task: Task, agent: &AgentCore, now: Duration) -> Work {
        self.heartbeat_at = now;
        self.pruner.poll(&self.folder, agent.job(), now);
        let (term, at) = self.announced;
        let announces = term != agent.raft().term || now >= at + ANNOUNCE_INTERVAL;
        if announces {
            self.announced = (agent.raft().term, now);
        }
        let (folder, address) = (Arc::clone(&self.folder), agent.me().address);
        Box::new(move || {
            let result = Input::Storage(task.run(&*folder));
            if announces && let Err(error) = meeting::announce_leader(&folder, address) {
                tracing::warn!(%error, "cannot record the leader's address");
            }
            result
        })
    }

    /// Reads a bucket's ledger from record `from` on. A node without a lease also gets the other
    /// nodes' addresses: without `--join`, the bucket is its only source of them.
    fn read_ledger(&mut self, from: u64, agent: &AgentCore, now: Duration) -> Work {
        let has_lease = now < agent.lease_until();
        self.read_at = now;
        self.reads = self.reads.saturating_add(has_lease.into());
        let (folder, cache) = (Arc::clone(&self.folder), Arc::clone(&self.peers));
        if !has_lease {
            self.list_peers(agent.me().node.clone(), now);
        }
        Box::new(move || {
            let mut result = Task::Look { from, peers_of: None }.run(&*folder);
            if !has_lease && let TaskResult::Looked { peers, .. } = &mut result {
                peers.clone_from(&cache.lock().0);
            }
            Input::Storage(result)
        })
    }

    /// Renews the listing on its own thread, so that no ledger read waits for its three requests.
    fn list_peers(&self, node: NodeId, now: Duration) {
        let mut listing = self.peers.lock();
        let (_, expires_at) = &mut *listing;
        if now < *expires_at {
            return;
        }
        let folder = Arc::clone(&self.folder);
        let cache = Arc::clone(&self.peers);
        let list = move || {
            let peers = folder.peers_of(&node);
            *cache.lock() = (peers, clock::now() + PEERS_INTERVAL);
        };
        if thread::Builder::new().name("list peers".into()).spawn(list).is_ok() {
            *expires_at = Duration::MAX;
        }
    }
}
