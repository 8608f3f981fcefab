//! Meshes that connect few pairs of ranks at the start, and others on first use.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Instant};

use super::{
    bootstrap::dial::{self, Deadline, Party, Streams, Wake},
    route::neighbors,
    wire::exchange::Wire,
};
use crate::collective::{Error, HostMesh, Listener};

/// Meshes of at most this many ranks are always full: one exchange is faster than several, and
/// every rank sees a failure at first hand.
const ALWAYS_FULL: usize = 16;

/// Which pairs of ranks a mesh and its subgroups connect at the start. All ranks must agree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Topology {
    /// All pairs, for tensors in host memory.
    #[default]
    Full,
    /// Above 16 ranks, about log₂ of them per rank: for tensors that travel through NCCL.
    ///
    /// Barriers and the `*_bytes` collectives need no more. Any other operation on host memory
    /// first connects the pairs that it lacks, over TCP. It then waits until those peers have made
    /// the matching call, even in a `send`, and the [`Listener`] must still exist.
    Sparse,
}

/// What a sparse mesh keeps to make further connections.
pub(crate) struct Dialer {
    pub(crate) party: Party,
    pub(crate) arrivals: Arc<Wake>,
    // `HostMesh` is unwind-safe in its public API. A thread's handle is only used to join it.
    pub(crate) listener: AssertUnwindSafe<Listener>,
}

impl Topology {
    /// The ranks that `rank` connects with at the start of a mesh of `size` ranks.
    #[must_use]
    pub fn peers(self, rank: usize, size: usize) -> Vec<usize> {
        match self.is_sparse(size) {
            true => neighbors(rank, size),
            false => (0..size).filter(|peer| *peer != rank).collect(),
        }
    }

    pub(crate) fn is_sparse(self, size: usize) -> bool {
        self == Self::Sparse && size > ALWAYS_FULL
    }
}

impl HostMesh {
    /// The number of ranks that this one has a connection with.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.wire.peers.iter().flatten().count()
    }

    /// Connects those of `peers` that have no connection yet, within an operation. A failure in
    /// `parent`, or else in this mesh, ends the wait.
    pub(crate) fn connect_peers(
        &mut self,
        peers: impl Iterator<Item = usize>,
        parent: Option<&mut Wire>,
        deadline: &mut Deadline,
    ) -> Result<(), Error> {
        let Some(Dialer { party, arrivals, listener }) = &self.dialer else { return Ok(()) };
        let is_new = |peer: &usize| self.wire.peers[*peer].is_none();
        let mut streams: Streams = peers.filter(is_new).map(|peer| (peer, None)).collect();
        if streams.is_empty() {
            return Ok(());
        }
        let abort = self.wire.abort.clone();
        let watched = Some(parent.unwrap_or(&mut self.wire));
        let result =
            dial::connect(party, arrivals, listener, &mut streams, watched, deadline, &abort);
        // Attach the streams even after an error, so that these peers learn its cause.
        for (peer, stream) in streams {
            match stream {
                Some(stream) if stream.handshake_interest().is_none() => self.attach(peer, stream),
                _ => self.wire.missing.push(self.origin.names[peer]),
            }
        }
        result
    }

    /// Connects the ranks for which `needs` is true, if the mesh is sparse.
    pub(crate) fn connect_needed(
        &mut self,
        needs: impl Fn(usize) -> bool,
        deadline: Instant,
    ) -> Result<(), Error> {
        if self.dialer.is_none() {
            return Ok(());
        }
        let peers: Vec<_> = (0..self.wire.peers.len())
            .filter(|peer| needs(*peer) && !self.wire.skipped.contains(peer))
            .collect();
        self.connect_peers(peers.into_iter(), None, &mut Deadline::at(deadline))
    }
}
