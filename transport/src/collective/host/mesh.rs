//! The collectives of a mesh whose ranks are connected pair by pair over TCP.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    ops::Range,
    time::{Duration, Instant},
};

use job_types::Token;
use job_types::shares::Shares;

use super::{
    bootstrap::{handshake::Key, listener::Ways},
    family::Family,
    reduce::{Combine, Fold, Pieces, TreeSum, segments},
    route::Router,
    shm::barrier::Local,
    sparse::Dialer,
    wire::{
        exchange::Wire,
        frame::Op,
        outgoing::Outgoing,
        sink::{Gathered, Sink, Slots, expect},
        stream::Stream,
    },
};
use crate::collective::{
    AbortHandle, Communicator, Dtype, Error, Job, Partition, Reduce, Solo, View, ViewMut,
    api::{
        arguments::{
            check_limit, check_output, check_parts, check_pieces, check_rank, check_splits,
            check_tails,
        },
        splits::{bytes_of, cut, evenly},
    },
    flight_recorder::{Recorder, Track},
    reduce::kernels,
};

/// Sums of at most this many bytes go to every rank in one exchange instead of
/// two: below it, latency costs more than bytes.
pub(crate) const SMALL: usize = 16 << 10;

/// The communicator of one generation over TCP, made by
/// [`crate::collective::Listener::connect`].
///
/// Dropping it after its last operation tells the peers that this rank has
/// finished; a process that dies says nothing, which is how they tell.
pub struct HostMesh {
    token: Token,
    rank: usize,
    pub(crate) wire: Wire,
    pub(crate) track: Track,
    // The first error, which is the answer to every later call.
    pub(super) root: Option<Error>,
    // Set while an operation runs, and left set by a panic.
    pub(super) running: bool,
    arrived: Vec<u64>,
    pub(crate) origin: Origin,
    // Where all ranks are on one machine.
    pub(crate) local: Option<Local>,
    // Where the mesh is sparse.
    pub(crate) dialer: Option<Dialer>,
}

/// What a mesh was made from, for the meshes that are split off it.
pub(crate) struct Origin {
    pub(crate) key: Key,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) bind: IpAddr,
    /// The ranks as the generation's mesh numbers them, in errors.
    pub(crate) names: Vec<usize>,
    pub(crate) ways: Ways,
    /// Meshes split off so far.
    pub(crate) children: u64,
    pub(crate) family: Family,
}

impl HostMesh {
    /// Streams are authenticated, non-blocking, and by rank; none to itself.
    pub(crate) fn new(
        token: Token,
        rank: usize,
        streams: Vec<Option<Stream>>,
        abort: AbortHandle,
        origin: Origin,
    ) -> Self {
        let (names, family) = (origin.names.clone(), &origin.family);
        let peers = streams.iter().map(|_| None).collect();
        let track = family.recorder.track(family.split_off.then_some(&names[..]));
        let mut mesh = Self {
            token,
            rank,
            wire: Wire {
                peers,
                abort,
                names,
                segment: None,
                spins: false,
                kind: 0,
                missing: Vec::new(),
                skipped: Vec::new(),
            },
            track,
            root: None,
            running: false,
            arrived: Vec::new(),
            origin,
            local: None,
            dialer: None,
        };
        for (peer, stream) in streams.into_iter().enumerate() {
            stream.into_iter().for_each(|stream| mesh.attach(peer, stream));
        }
        mesh
    }

    /// The last operations of this mesh and of those split off it.
    #[must_use]
    pub fn recorder(&self) -> &Recorder {
        &self.origin.family.recorder
    }

    /// Ends as a killed process does: without a word.
    #[cfg(test)]
    pub(crate) fn die(mut self) {
        self.running = true;
    }

    /// Whether this rank shares memory with that one.
    #[must_use]
    pub fn shares_memory_with(&self, rank: usize) -> bool {
        let peer = self.wire.peers.get(rank).and_then(Option::as_ref);
        peer.is_some_and(|(_, link)| link.has_rings())
    }

    /// The connections, to be cut from outside.
    #[cfg(test)]
    pub(crate) fn streams(&self) -> Vec<std::net::TcpStream> {
        let streams = self.wire.peers.iter().flatten();
        streams.map(|(stream, _)| stream.socket().try_clone().unwrap()).collect()
    }

    fn count(&self, op: Op, bytes: u64) {
        self.track.count(bytes);
        let is_bytes = matches!(op, Op::AllGatherBytes | Op::AllToAllBytes);
        if !is_bytes && !matches!(op, Op::Barrier | Op::Synchronize | Op::Connect | Op::Split) {
            self.recorder().count_host_tensor(bytes);
        }
    }

    pub(crate) fn exchange<S: Sink>(
        &mut self,
        op: Op,
        outgoing: Vec<Outgoing>,
        sink: &mut S,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.count(op, outgoing.iter().map(|out| out.bytes() as u64).sum());
        self.connect_needed(|peer| !outgoing[peer].is_done() || sink.expects(peer), deadline)?;
        self.wire.exchange(op, outgoing, sink, deadline)
    }

    pub(crate) fn nothing<'a>(&self) -> Vec<Outgoing<'a>> {
        (0..self.size()).map(|_| Outgoing::nothing()).collect()
    }

    /// A frame for every peer.
    pub(crate) fn to_all<'a>(&self, parts: impl Fn(usize) -> Vec<&'a [u8]>) -> Vec<Outgoing<'a>> {
        (0..self.size())
            .map(|rank| match rank == self.rank {
                true => Outgoing::nothing(),
                false => Outgoing::frame(parts(rank)),
            })
            .collect()
    }

    /// Another rank than this one.
    pub(crate) fn check_other(&self, rank: usize) -> Result<(), Error> {
        check_rank(rank, self.size())?;
        if rank == self.rank {
            return Err(Error::refused(format!("rank {rank} is this rank itself")));
        }
        Ok(())
    }

    /// Every rank's bytes, within an operation.
    pub(crate) fn gather_all(
        &mut self,
        op: Op,
        own: &[u8],
        limit: usize,
        deadline: Instant,
    ) -> Result<Vec<Vec<u8>>, Error> {
        check_limit(own.len(), limit)?;
        if self.dialer.is_some() {
            let router = Router::to_everyone(self.rank, self.size(), own);
            return self.route(op, router, limit, deadline);
        }
        let outgoing = self.to_all(|_| vec![own]);
        let mut gathered = Gathered::new(self.size(), self.rank, own, limit);
        self.exchange(op, outgoing, &mut gathered, deadline)?;
        Ok(gathered.parts)
    }

    /// Sends and receives in one exchange, so that a ring works with messages of any size.
    fn transfer(
        &mut self,
        send: Option<(usize, View)>,
        receive: Option<(usize, ViewMut)>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (mut outgoing, mut slots) = (self.nothing(), Slots::none(self.size()));
        if let Some((to, elements)) = send {
            self.check_other(to)?;
            outgoing[to] = Outgoing::frame(vec![elements.host()?]);
        }
        if let Some((from, buffer)) = receive {
            self.check_other(from)?;
            let buffer = buffer.host()?;
            match self.wire.peers[from].as_mut().and_then(|(_, link)| link.parcels().pop()) {
                None => slots.set(from, buffer),
                Some(parcel) => {
                    let rank = self.origin.names[from];
                    expect(parcel.len() as u64, buffer.len())
                        .map_err(|detail| Error::Protocol { rank, detail })?;
                    buffer.copy_from_slice(&parcel);
                    if send.is_none() {
                        return Ok(());
                    }
                }
            }
        }
        self.exchange(Op::Send, outgoing, &mut slots, deadline)
    }

    /// Every rank's split of the buffer, from the rank that owns it.
    fn fill(
        &mut self,
        op: Op,
        buffer: &mut [u8],
        splits: &[Range<usize>],
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut slots = Slots::none(self.size());
        let mut own: &[u8] = &[];
        for (rank, split) in cut(buffer, splits).into_iter().enumerate() {
            if rank == self.rank {
                own = split;
            } else {
                slots.set(rank, split);
            }
        }
        let outgoing = self.to_all(|_| vec![own]);
        self.exchange(op, outgoing, &mut slots, deadline)
    }

    /// Sends each rank its split of all pieces and combines what comes for this
    /// one's. Splits may overlap; they and the pieces are in bytes.
    fn reduce_pieces(
        &mut self,
        op: Op,
        pieces: &[&[u8]],
        counts: impl Iterator<Item = usize>,
        splits: &[Range<usize>],
        combine: impl Combine,
        deadline: Instant,
    ) -> Result<(), Error> {
        let outgoing = self.to_all(|rank| {
            let segments = segments(splits[rank].clone());
            segments
                .flat_map(|segment| pieces.iter().map(move |piece| &piece[segment.clone()]))
                .collect()
        });
        let own = pieces.iter().map(|piece| &piece[splits[self.rank].clone()]).collect();
        let mut arrived = std::mem::take(&mut self.arrived);
        let mut sink = Pieces::new(combine, self.rank, own, counts, &mut arrived);
        let result = self.exchange(op, outgoing, &mut sink, deadline);
        self.arrived = arrived;
        result
    }

    /// The tree sum of each rank's split, at that rank.
    fn reduce_tree(
        &mut self,
        op: Op,
        shares: &Shares,
        pieces: &[View],
        splits: &[Range<usize>],
        out: &mut [f32],
        deadline: Instant,
    ) -> Result<(), Error> {
        let pieces: Vec<_> = pieces.iter().map(|piece| piece.host()).collect::<Result<_, _>>()?;
        let splits: Vec<_> = splits.iter().map(|split| bytes_of(Dtype::F32, split)).collect();
        let counts = (0..shares.ranks()).map(|rank| shares.pieces(rank).len());
        let sum = TreeSum::new(shares, out)?;
        self.reduce_pieces(op, &pieces, counts, &splits, sum, deadline)
    }

    /// Each rank's split of the ranks' buffers reduced, where it lies at that rank.
    fn reduce_in_place(
        &mut self,
        op: Op,
        how: Reduce,
        dtype: Dtype,
        buffer: &mut [u8],
        splits: &[Range<usize>],
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut outgoing = self.nothing();
        let mut own: &mut [u8] = &mut [];
        for (rank, split) in cut(buffer, splits).into_iter().enumerate() {
            if rank == self.rank {
                own = split;
            } else {
                outgoing[rank] = Outgoing::frame(vec![split]);
            }
        }
        let counts = (0..self.size()).map(|rank| usize::from(rank != self.rank));
        let fold = Fold { how, dtype, out: own, own: Some(self.rank) };
        let mut arrived = std::mem::take(&mut self.arrived);
        let mut sink = Pieces::new(fold, self.rank, Vec::new(), counts, &mut arrived);
        let result = self.exchange(op, outgoing, &mut sink, deadline);
        self.arrived = arrived;
        result
    }

    /// Each rank's split reduced, at that rank.
    fn reduce_fold(
        &mut self,
        op: Op,
        input: &[u8],
        splits: &[Range<usize>],
        fold: Fold,
        deadline: Instant,
    ) -> Result<(), Error> {
        let counts = std::iter::repeat_n(1, self.size());
        self.reduce_pieces(op, &[input], counts, splits, fold, deadline)
    }
}

impl Communicator for HostMesh {
    fn token(&self) -> Token {
        self.token
    }

    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.wire.peers.len()
    }

    fn all_gather_bytes(
        &mut self,
        own: &[u8],
        limit: usize,
        deadline: Instant,
    ) -> Result<Vec<Vec<u8>>, Error> {
        const OP: Op = Op::AllGatherBytes;
        self.operate(OP, |mesh| mesh.gather_all(OP, own, limit, deadline))
    }

    fn all_to_all_bytes(
        &mut self,
        parts: &[Vec<u8>],
        limit: usize,
        deadline: Instant,
    ) -> Result<Vec<Vec<u8>>, Error> {
        self.operate(Op::AllToAllBytes, |mesh| {
            check_parts(parts, mesh.size(), limit)?;
            let router = Router::to_each(mesh.rank, mesh.size(), parts);
            mesh.route(Op::AllToAllBytes, router, limit, deadline)
        })
    }

    fn all_gather(
        &mut self,
        buffer: ViewMut,
        splits: &[Range<usize>],
        deadline: Instant,
    ) -> Result<(), Error> {
        self.operate(Op::AllGather, |mesh| {
            check_splits(splits, mesh.size(), buffer.len())?;
            let dtype = buffer.dtype();
            let splits: Vec<_> = splits.iter().map(|split| bytes_of(dtype, split)).collect();
            mesh.fill(Op::AllGather, buffer.host()?, &splits, deadline)
        })
    }

    fn reduce_scatter(
        &mut self,
        how: Reduce,
        input: View,
        splits: &[Range<usize>],
        out: ViewMut,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.operate(Op::ReduceScatter, |mesh| {
            let dtype = input.dtype();
            kernels::check(how, dtype)?;
            mesh.wire.kind = kernels::code(how, dtype);
            check_splits(splits, mesh.size(), input.len())?;
            check_output(&out, dtype, splits[mesh.rank].len())?;
            let splits: Vec<_> = splits.iter().map(|split| bytes_of(dtype, split)).collect();
            let fold = Fold { how, dtype, out: out.host()?, own: None };
            mesh.reduce_fold(Op::ReduceScatter, input.host()?, &splits, fold, deadline)
        })
    }

    fn all_reduce(&mut self, how: Reduce, buffer: ViewMut, deadline: Instant) -> Result<(), Error> {
        const OP: Op = Op::AllReduce;
        self.operate(OP, |mesh| {
            let (size, dtype) = (mesh.size(), buffer.dtype());
            kernels::check(how, dtype)?;
            mesh.wire.kind = kernels::code(how, dtype);
            let buffer = buffer.host()?;
            if let Some(local) = &mut mesh.local {
                let bytes = Local::sends(buffer.len(), size);
                mesh.track.count(bytes);
                mesh.origin.family.recorder.count_host_tensor(bytes);
                return local.reduce(&mut mesh.wire, (OP, how, dtype), buffer, deadline);
            }
            if buffer.len() <= SMALL {
                let input = buffer.to_vec();
                let splits = vec![0..buffer.len(); size];
                let fold = Fold { how, dtype, out: buffer, own: None };
                return mesh.reduce_fold(OP, &input, &splits, fold, deadline);
            }
            let splits = evenly(buffer.len() / dtype.size(), size, None);
            let splits: Vec<_> = splits.iter().map(|split| bytes_of(dtype, split)).collect();
            mesh.reduce_in_place(OP, how, dtype, buffer, &splits, deadline)?;
            mesh.fill(OP, buffer, &splits, deadline)
        })
    }

    fn broadcast(&mut self, root: usize, buffer: ViewMut, deadline: Instant) -> Result<(), Error> {
        self.operate(Op::Broadcast, |mesh| {
            check_rank(root, mesh.size())?;
            mesh.broadcast_from(root, buffer.host()?, deadline)
        })
    }

    fn all_to_all(
        &mut self,
        send: View,
        send_splits: &[Range<usize>],
        receive: ViewMut,
        receive_splits: &[Range<usize>],
        deadline: Instant,
    ) -> Result<(), Error> {
        self.operate(Op::AllToAll, |mesh| {
            let (size, own) = (mesh.size(), mesh.rank);
            check_tails(send_splits, size, send.len())?;
            check_splits(receive_splits, size, receive.len())?;
            if send_splits[own].len() != receive_splits[own].len() {
                return Err(Error::refused("the part for this rank itself has two sizes"));
            }
            let (to, from) = (send.dtype(), receive.dtype());
            let (send, receive) = (send.host()?, receive.host()?);
            let parts: Vec<_> =
                send_splits.iter().map(|split| &send[bytes_of(to, split)]).collect();
            let splits: Vec<_> = receive_splits.iter().map(|split| bytes_of(from, split)).collect();
            let mut slots = Slots::none(size);
            for (rank, slot) in cut(receive, &splits).into_iter().enumerate() {
                if rank == own {
                    slot.copy_from_slice(parts[rank]);
                } else {
                    slots.set(rank, slot);
                }
            }
            let outgoing = mesh.to_all(|rank| vec![parts[rank]]);
            mesh.exchange(Op::AllToAll, outgoing, &mut slots, deadline)
        })
    }

    fn send(&mut self, to: usize, elements: View, deadline: Instant) -> Result<(), Error> {
        self.send_receive(Some((to, elements)), None, deadline)
    }

    fn receive(&mut self, from: usize, buffer: ViewMut, deadline: Instant) -> Result<(), Error> {
        self.send_receive(None, Some((from, buffer)), deadline)
    }

    fn send_receive(
        &mut self,
        send: Option<(usize, View)>,
        receive: Option<(usize, ViewMut)>,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.operate(Op::Send, |mesh| mesh.transfer(send, receive, deadline))
    }

    fn reduce_scatter_tree(
        &mut self,
        shares: &Shares,
        pieces: &[View],
        splits: &[Range<usize>],
        out: ViewMut,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.operate(Op::ReduceScatterTree, |mesh| {
            // A rank without a share has no piece to know the whole length by.
            let end = splits.last().map_or(0, |split| split.end);
            let length = pieces.first().map_or(end, |piece| piece.len());
            check_splits(splits, mesh.size(), length)?;
            check_pieces(shares, mesh.rank, mesh.size(), pieces, length)?;
            check_output(&out, Dtype::F32, splits[mesh.rank].len())?;
            mesh.reduce_tree(Op::ReduceScatterTree, shares, pieces, splits, out.typed()?, deadline)
        })
    }

    fn all_reduce_tree(
        &mut self,
        shares: &Shares,
        pieces: &[View],
        out: ViewMut,
        deadline: Instant,
    ) -> Result<(), Error> {
        const OP: Op = Op::AllReduceTree;
        self.operate(OP, |mesh| {
            let (size, length) = (mesh.size(), out.len());
            check_pieces(shares, mesh.rank, size, pieces, length)?;
            let out = out.typed::<f32>()?;
            if size_of_val(out) <= SMALL {
                let splits = vec![0..length; size];
                return mesh.reduce_tree(OP, shares, pieces, &splits, out, deadline);
            }
            if let Some(local) = mesh.local.as_mut().filter(|_| Local::can_stage(shares)) {
                let pieces: Vec<_> =
                    pieces.iter().map(|piece| piece.host()).collect::<Result<_, _>>()?;
                let bytes = (size_of_val(out) * (pieces.len() + 1) * (size - 1) / size) as u64;
                mesh.track.count(bytes);
                mesh.origin.family.recorder.count_host_tensor(bytes);
                return local.reduce_tree(&mut mesh.wire, shares, &pieces, out, deadline);
            }
            let splits = evenly(length, size, None);
            let own = splits[mesh.rank].clone();
            mesh.reduce_tree(OP, shares, pieces, &splits, &mut out[own], deadline)?;
            let splits: Vec<_> = splits.iter().map(|split| bytes_of(Dtype::F32, split)).collect();
            mesh.fill(OP, bytemuck::cast_slice_mut(out), &splits, deadline)
        })
    }

    fn barrier(&mut self, deadline: Instant) -> Result<(), Error> {
        const OP: Op = Op::Barrier;
        self.operate(OP, |mesh| mesh.gather_all(OP, &[], 0, deadline)).map(drop)
    }

    fn split(
        &mut self,
        partitions: &[Partition],
        deadline: Instant,
    ) -> Result<Vec<Box<dyn Communicator>>, Error> {
        let children = self.operate(Op::Split, |mesh| mesh.split_off(partitions, deadline))?;
        // Alone there is nothing to move.
        let child = |mesh: Self| match mesh.size() {
            1 => Box::new(Solo::new(mesh.token)) as Box<dyn Communicator>,
            _ => Box::new(mesh),
        };
        Ok(children.into_iter().map(child).collect())
    }

    fn make_way(&mut self) {
        if let Some(local) = &mut self.local {
            local.awake = Duration::ZERO;
        }
    }

    fn enqueue(&mut self, job: Job) {
        job(self);
    }
}

impl fmt::Debug for HostMesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { token, rank, root, .. } = self;
        write!(f, "HostMesh({token}, rank {rank} of {}, root {root:?})", self.size())
    }
}
