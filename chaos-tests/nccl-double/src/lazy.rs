//! NCCL connects a peer at the first operation that needs it. That operation stays in progress,
//! outside its stream, until the peer has made its own call.

use std::{
    collections::BTreeSet,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
};

use crate::{calls::Call, counters::Counter, links::Id};

// Collectives share a ring. Sends and receives have a connection for each direction.
const RING: u8 = 0;
const SEND: u8 = 1;
const RECEIVE: u8 = 2;

/// A peer, and the kind of connection to it.
type Connection = (usize, u8);

#[derive(Debug)]
pub struct Connections {
    id: Id,
    rank: usize,
    size: usize,
    socket: UnixDatagram,
    /// This rank has asked the peer for them.
    requested: BTreeSet<Connection>,
    /// The peer has asked this rank for them.
    offered: BTreeSet<Connection>,
}

fn address(id: Id, rank: usize) -> SocketAddr {
    SocketAddr::from_abstract_name(format!("nccl-double-lazy-{id:x}-{rank}")).expect("a short name")
}

impl Connections {
    pub fn new(id: Id, rank: usize, size: usize) -> Self {
        let socket = UnixDatagram::bind_addr(&address(id, rank)).expect("a name of its own");
        socket.set_nonblocking(true).expect("a socket");
        Self { id, rank, size, socket, requested: BTreeSet::new(), offered: BTreeSet::new() }
    }

    fn needed(&self, calls: &[Call]) -> BTreeSet<Connection> {
        let (rank, size) = (self.rank, self.size);
        let needed = calls.iter().flat_map(|call| match *call {
            Call::Send { to, .. } => [(to, SEND); 2],
            Call::Receive { from, .. } => [(from, RECEIVE); 2],
            _ => [((rank + 1) % size, RING), ((rank + size - 1) % size, RING)],
        });
        needed.filter(|(peer, _)| *peer != rank).collect()
    }

    /// Whether a group needs a connection that this rank has not asked for yet.
    pub fn needs_more(&self, calls: &[Call]) -> bool {
        !self.needed(calls).is_subset(&self.requested)
    }

    /// Asks for the connections of a group, and returns whether all exist. It never blocks.
    pub fn connect(&mut self, calls: &[Call]) -> bool {
        let (rank, needed) = (self.rank, self.needed(calls));
        for &(peer, kind) in &(&needed - &self.requested) {
            let theirs = [RING, RECEIVE, SEND][usize::from(kind)];
            let request = [&[theirs][..], &rank.to_le_bytes()].concat();
            if self.socket.send_to_addr(&request, &address(self.id, peer)).is_ok() {
                self.requested.insert((peer, kind));
                Counter::NcclPeers.add((kind == SEND).into());
            }
        }
        let mut request = [0; 1 + size_of::<usize>()];
        while self.socket.recv(&mut request).is_ok() {
            let [kind, peer @ ..] = request;
            self.offered.insert((usize::from_le_bytes(peer), kind));
        }
        needed.is_subset(&self.requested) && needed.is_subset(&self.offered)
    }
}
