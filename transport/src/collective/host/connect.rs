//! Connects a rank to its peers through its [`Listener`], which yields a [`HostMesh`] communicator.
//! A *full* mesh connects all pairs of ranks at once, and a *sparse* one most pairs on first use.

use std::{
    panic::AssertUnwindSafe,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    bootstrap::{
        dial::{self, Deadline, Party, Streams, Wake},
        handshake::Key,
    },
    family::Family,
    mesh::Origin,
    sparse::Dialer,
    wire::{
        exchange::Wire,
        frame::Op,
        link::{self, Link},
        stream::Stream,
    },
};
use crate::collective::{AbortHandle, Communicator, Error, HostMesh, Listener, MeshSpec, Topology};

/// A full mesh's last exchange gets one more timeout for every this many ranks. Peers may still be
/// connecting then, and each of them gives up by itself once it makes no progress.
const RANKS_PER_TIMEOUT: usize = 32;

/// A mesh that is about to connect. `party` identifies this rank and its peers, and `family` is the
/// state that a mesh shares with its subgroups.
pub(crate) struct Forming<'a> {
    pub(crate) party: Party,
    pub(crate) family: Family,
    /// For a subgroup, the parent mesh's connections. A failure there ends the wait here.
    pub(crate) parent: Option<&'a mut Wire>,
    pub(crate) deadline: Deadline,
    pub(crate) abort: AbortHandle,
}

impl Listener {
    /// Connects this rank with all others of a generation, retrying absent peers until the
    /// deadline. From now on the listener refuses generations older than `spec.token`.
    /// [`Error::Deadline`] names the ranks that did not come, and [`Error::Refused`] says that the
    /// generation is over.
    pub fn connect(
        &self,
        spec: MeshSpec,
        deadline: Instant,
        abort: &AbortHandle,
    ) -> Result<HostMesh, Error> {
        self.forming(spec, Topology::Full, Deadline::at(deadline), abort)?.on(self)
    }

    /// [`Self::connect`] in a topology, with a `timeout` that starts again with each peer that
    /// connects. A sparse mesh is returned once this rank's own peers are there; a rank that is
    /// missing elsewhere fails its first operation. Fails as [`Self::connect`] does.
    pub fn connect_with(
        &self,
        spec: MeshSpec,
        topology: Topology,
        timeout: Duration,
        abort: &AbortHandle,
    ) -> Result<HostMesh, Error> {
        self.forming(spec, topology, Deadline::without_progress(timeout), abort)?.on(self)
    }

    /// [`Self::connect_with`] while an older generation still runs, which is not fenced. The mesh
    /// has its own key, so the generation can also be connected in the ordinary way, at any time.
    /// Fails as [`Self::connect`] does.
    pub fn connect_in_background(
        &self,
        spec: MeshSpec,
        topology: Topology,
        timeout: Duration,
        abort: &AbortHandle,
    ) -> Result<HostMesh, Error> {
        let mut forming =
            self.forming(spec, topology, Deadline::without_progress(timeout), abort)?;
        forming.party.key = forming.party.key.background();
        let (lent, arrivals) = self.lend(&forming.party)?;
        forming.on_lent(lent, arrivals)
    }

    fn forming(
        &self,
        MeshSpec { token, key, rank, addresses }: MeshSpec,
        topology: Topology,
        deadline: Deadline,
        abort: &AbortHandle,
    ) -> Result<Forming<'static>, Error> {
        let ranks = addresses.len();
        if rank >= ranks || u32::try_from(ranks).is_err() {
            return Err(Error::refused(format!("rank {rank} of {ranks} addresses")));
        }
        let (names, encrypted) = ((0..ranks).collect(), self.ways.encrypted);
        let party = Party { token, key: Key(key), rank, addresses, names, encrypted };
        let family = Family { ranks, topology, lingering: self.lingering(), ..Family::default() };
        Ok(Forming { party, family, parent: None, deadline, abort: abort.clone() })
    }
}

impl HostMesh {
    /// Takes over an authenticated, non-blocking connection to rank `at` of this mesh. `names` maps
    /// the ranks of a subgroup to those of the generation.
    pub(crate) fn attach(&mut self, at: usize, stream: Stream) {
        let Origin { names, family, .. } = &self.origin;
        let (token, own, peer) = (self.token(), names[self.rank()], names[at]);
        let link = Link::new(link::Party { token, own, peer, at, size: family.ranks });
        self.wire.peers[at] = Some((stream, link));
    }
}

impl Forming<'_> {
    /// Tells `listener` to accept this mesh's peers, and connects the mesh.
    pub(crate) fn on(self, listener: &Listener) -> Result<HostMesh, Error> {
        if !self.is_sparse() {
            let arrivals = listener.expect(&self.party)?;
            return self.full(listener, &arrivals);
        }
        let (lent, arrivals) = listener.lend(&self.party)?;
        // `lent` accepts the peers. Registering on `listener` only fences older generations.
        listener.expect(&self.party)?;
        listener.expect_nothing(self.party.token);
        self.sparse(lent, arrivals)
    }

    /// Connects the mesh through `lent`, its own [share](Listener::lend) of a listener's port.
    pub(crate) fn on_lent(self, lent: Listener, arrivals: Arc<Wake>) -> Result<HostMesh, Error> {
        if self.is_sparse() { self.sparse(lent, arrivals) } else { self.full(&lent, &arrivals) }
    }

    fn is_sparse(&self) -> bool {
        self.family.topology.is_sparse(self.party.addresses.len())
    }

    fn unconnected(&self, listener: &Listener) -> HostMesh {
        let Party { token, key, rank, addresses, names, .. } = self.party.clone();
        let (bind, ways, family) = (listener.local_addr().ip(), listener.ways, self.family.clone());
        let streams = addresses.iter().map(|_| None).collect();
        let origin = Origin { key, addresses, bind, names, ways, children: 0, family };
        HostMesh::new(token, rank, streams, self.abort.clone(), origin)
    }

    fn full(mut self, listener: &Listener, arrivals: &Arc<Wake>) -> Result<HostMesh, Error> {
        let Self { party, parent, deadline, abort, .. } = &mut self;
        let size = party.addresses.len();
        let peers = Topology::Full.peers(party.rank, size);
        let mut streams: Streams = peers.into_iter().map(|peer| (peer, None)).collect();
        let connected =
            dial::connect(party, arrivals, listener, &mut streams, parent.take(), deadline, abort);
        listener.expect_nothing(party.token);
        if let Err(error) = connected {
            // Keep the streams open: some peers may already consider the mesh connected.
            self.family.lingering.keep(streams.into_values().flatten());
            return Err(error);
        }
        let mut mesh = self.unconnected(listener);
        for (peer, stream) in streams.into_iter().filter_map(|(peer, to)| Some((peer, to?))) {
            mesh.attach(peer, stream);
        }
        // Ranks on the same machine switch to shared memory.
        mesh.find_neighbours(self.deadline.extended((size / RANKS_PER_TIMEOUT) as u32))?;
        Ok(mesh)
    }

    fn sparse(self, listener: Listener, arrivals: Arc<Wake>) -> Result<HostMesh, Error> {
        let mut mesh = self.unconnected(&listener);
        let Self { party, parent, mut deadline, .. } = self;
        let peers = Topology::Sparse.peers(party.rank, party.addresses.len()).into_iter();
        mesh.dialer = Some(Dialer { party, arrivals, listener: AssertUnwindSafe(listener) });
        mesh.operate(Op::Connect, |mesh| mesh.connect_peers(peers, parent, &mut deadline))?;
        Ok(mesh)
    }
}
