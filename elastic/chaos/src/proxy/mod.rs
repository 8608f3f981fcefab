//! A network in user space between the nodes of one machine.
//!
//! Each node listens on a loopback address of its own and advertises another, its
//! *face*, where this network listens in its place. So every datagram and every
//! stream between two nodes passes here, and can be dropped, delayed, throttled,
//! cut in one direction or held half open, for control and for tensors apart.
//!
//! [`Wires`] is the other way: the kernel's own network, for root.
//!
//! What a real network does and this one does not: an address whose node is down
//! accepts a stream and then ends it, instead of refusing it. So a dead agent is
//! found by its silence, not by its reset connection.

mod owner;
mod rules;
mod tcp;
mod udp;
mod wires;

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use crate::{Place, subnet::Subnet};
use rules::Rules;
pub use rules::{Condition, Plane};
pub use wires::Wires;

/// Both planes.
pub const BOTH: [Plane; 2] = [Plane::Control, Plane::Tensors];

/// Hosts of faces begin here.
const FACES: u8 = 100;

/// The network of one run; nothing passes after it is dropped.
#[derive(Debug)]
pub struct Network(Arc<Shared>);

/// What its threads share.
#[derive(Debug)]
struct Shared {
    nodes: usize,
    folder: PathBuf,
    subnet: Subnet,
    workers: u16,
    rules: Rules,
    owners: owner::Owners,
    dropped: AtomicU64,
    streams: AtomicU64,
    /// Datagrams to or from each node that were dropped or delayed.
    affected: Vec<AtomicU64>,
    /// Counts how often each node has vanished or reappeared, so it is odd while the node is gone.
    epochs: Vec<AtomicU64>,
}

impl Network {
    /// A network of so many nodes, at most 50, for the run in `folder`.
    ///
    /// # Errors
    /// When a face cannot be bound.
    pub fn start(nodes: usize, folder: &Path) -> io::Result<Self> {
        Self::with_workers(nodes, 1, folder)
    }

    pub(crate) fn with_workers(nodes: usize, workers: u16, folder: &Path) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            nodes,
            folder: folder.to_owned(),
            subnet: Subnet::reserve()?,
            workers,
            affected: (0..nodes).map(|_| AtomicU64::new(0)).collect(),
            epochs: (0..nodes).map(|_| AtomicU64::new(0)).collect(),
            rules: Rules::default(),
            owners: owner::Owners::default(),
            dropped: AtomicU64::new(0),
            streams: AtomicU64::new(0),
        });
        let network = Self(shared);
        udp::serve(&network.0)?;
        tcp::serve(&network.0)?;
        Ok(network)
    }

    /// How to start each node, n1 first.
    #[must_use]
    pub fn places(&self) -> Vec<Place> {
        let place =
            |node| Place { advertise: Some(self.0.face(node, 0)), ..self.0.subnet.place(node) };
        (0..self.0.nodes).map(place).collect()
    }

    /// From now on traffic from one node to another fares so; nodes count from 0.
    pub fn set(&self, plane: Plane, from: usize, to: usize, condition: Condition) {
        self.0.rules.set(plane, from, to, condition);
    }

    /// Sets a condition for every direction between `these` and the others.
    pub fn between(&self, planes: &[Plane], these: &[usize], way: Way, condition: Condition) {
        for &plane in planes {
            for &inner in these {
                for outer in (0..self.0.nodes).filter(|node| !these.contains(node)) {
                    if way != Way::Inward {
                        self.set(plane, inner, outer, condition);
                    }
                    if way != Way::Outward {
                        self.set(plane, outer, inner, condition);
                    }
                }
            }
        }
    }

    /// Everything passes again; what streams held goes on its way.
    pub fn heal(&self) {
        self.0.rules.clear();
    }

    /// Datagrams that were dropped, and streams that were accepted.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.0.dropped.load(Relaxed), self.0.streams.load(Relaxed))
    }

    /// Hides the end of a node's streams from its peers, and leaves new ones unanswered.
    pub(crate) fn vanish(&self, node: usize) {
        self.0.epochs[node].fetch_or(1, Relaxed);
    }

    /// Ends [`Self::vanish`] for new streams.
    pub(crate) fn reappear(&self, node: usize) {
        let epoch = &self.0.epochs[node];
        epoch.store(epoch.load(Relaxed).next_multiple_of(2), Relaxed);
    }

    pub(crate) fn affected(&self, node: usize) -> u64 {
        self.0.affected[node].load(Relaxed)
    }
}

/// Which directions, seen from the nodes that are named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// To and from them.
    Each,
    /// Only what they send.
    Outward,
    /// Only what they receive.
    Inward,
}

impl Drop for Network {
    fn drop(&mut self) {
        self.0.rules.close();
    }
}

impl Shared {
    fn is_gone(&self, node: usize) -> bool {
        self.epochs[node].load(Relaxed) % 2 == 1
    }

    /// Where a node listens. Port 0 is its agent's, and its workers' follow.
    fn real(&self, node: usize, port: u16) -> SocketAddr {
        self.subnet.address(1 + node as u8, port)
    }

    /// Where the others reach it.
    fn face(&self, node: usize, port: u16) -> SocketAddr {
        self.subnet.address(FACES + node as u8, port)
    }
}
