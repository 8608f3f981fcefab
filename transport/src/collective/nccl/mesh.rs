//! The collectives of a generation whose ranks have a GPU each.

use std::{
    fmt,
    ops::Range,
    sync::{Arc, mpsc::Sender},
    time::Instant,
};

use job_types::Token;
use job_types::shares::Shares;

use super::{
    aborting::Transfers,
    call_the_roll,
    comm::Comm,
    connect::Generation,
    ffi::Stream,
    launch::{Completion, Launch},
    ordered,
    registry::Registry,
    uneven,
};
use crate::collective::{
    Communicator, Cuda, Dtype, Error, HostMesh, Job, Partition, Recorder, Reduce, Reduction, View,
    ViewMut,
    api::{
        arguments::{check_output, check_pieces, check_rank, check_splits, check_tails},
        splits::bytes_of,
    },
    flight_recorder::State,
    host::wire::frame::Op,
    reduce::kernels,
};

/// The communicator of one generation for both kinds of memory, made by
/// [`Gpu::connect_with`](super::Gpu::connect_with). It and the meshes split off it may be
/// dropped in any order.
pub struct NcclMesh {
    // Dropped first, so that peers hear of it before a slow abort.
    host: HostMesh,
    comm: Arc<Comm>,
    deferred: Option<Sender<Box<dyn Send>>>,
    /// The meshes of [`Self::split_early`], until `split` asks for these partitions.
    early: Option<(Vec<Partition>, Vec<Self>)>,
    generation: Arc<Generation>,
}

impl NcclMesh {
    pub(super) fn new(host: HostMesh, comm: Arc<Comm>, generation: Arc<Generation>) -> Self {
        Self { host, comm, deferred: None, early: None, generation }
    }

    /// The last operations of this mesh and of those split off it, on both sides.
    #[must_use]
    pub fn recorder(&self) -> &Recorder {
        self.host.recorder()
    }

    /// Does the work of a later [`Communicator::split`] into these partitions.
    pub(super) fn split_early(
        &mut self,
        partitions: Vec<Partition>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let meshes = self.split_off(&partitions, deadline)?;
        self.early = Some((partitions, meshes));
        Ok(())
    }

    fn split_off(
        &mut self,
        partitions: &[Partition],
        deadline: Instant,
    ) -> Result<Vec<Self>, Error> {
        self.synchronize(deadline)?;
        let (rank, parent) = (self.rank(), Arc::clone(&self.comm));
        let generation = Arc::clone(&self.generation);
        // Outlives an error, so that the peers of these meshes learn its cause.
        let mut meshes = Vec::new();
        let comms = self.operate(Op::Split, State::Done, |host, registry, _| {
            meshes = host.split_off(partitions, deadline)?;
            if host.size() == host.origin.family.ranks {
                // Every rank of the generation has just synchronized.
                registry.free_unused(Transfers::Complete)?;
            }
            let mut comms = Vec::with_capacity(meshes.len());
            for (partition, mesh) in partitions.iter().zip(&meshes) {
                let color = partition.iter().position(|group| group.contains(&rank)).unwrap_or(0);
                comms.push(registry.create(host, Some(&parent), deadline, |nccl| {
                    parent.with(|parent| nccl.split(parent, color, mesh.rank()))
                })?);
            }
            // A slow rank uses up this deadline, and not that of the first operation.
            host.gather_all(Op::Split, &[], 0, deadline)?;
            Ok(comms)
        })?;
        let child = |(mesh, comm)| Self::new(mesh, comm, Arc::clone(&generation));
        Ok(meshes.into_iter().zip(comms).map(child).collect())
    }

    /// Runs a recorded operation. An error fails the generation, and is returned once the
    /// GPU no longer uses any buffer.
    fn operate<T>(
        &mut self,
        op: Op,
        state: State,
        run: impl FnOnce(&mut HostMesh, &Arc<Registry>, u64) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let registry = &self.generation.registry;
        let result = self.host.conduct(op, state, |host, number| {
            let result = registry.check().and_then(|()| run(host, registry, number));
            result.map_err(|error| call_the_roll(host, registry.fail(error)))
        });
        result.map_err(|error| registry.finish(error))
    }

    /// Runs an operation in host memory.
    fn on_host<T>(
        &mut self,
        run: impl FnOnce(&mut HostMesh) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if let Err(error) = self.generation.registry.check() {
            return self.operate(Op::Synchronize, State::Done, |_, _, _| Err(error));
        }
        let registry = &self.generation.registry;
        // If an error of the GPU has aborted the operation, that error is the cause.
        run(&mut self.host).map_err(|error| registry.finish(registry.fail(error)))
    }

    /// [`Self::on_host`] without some peers. A rank whose views are all empty cannot tell which
    /// kind of memory the others use, so it takes part in neither.
    fn on_host_without(
        &mut self,
        skips: impl Fn(usize) -> bool,
        run: impl FnOnce(&mut HostMesh) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.on_host(|host| {
            host.wire.skipped = (0..host.size()).filter(|peer| skips(*peer)).collect();
            let result = run(host);
            host.wire.skipped.clear();
            result
        })
    }

    /// Queues an operation on the GPU.
    fn on_device(
        &mut self,
        op: Op,
        bytes: usize,
        deadline: Instant,
        queue: impl FnOnce(&mut Launch<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let comm = &Arc::clone(&self.comm);
        let mut completion = Completion::new(&self.generation.registry);
        self.operate(op, State::Queued, |host, registry, number| {
            host.track.count(bytes as u64);
            let (context, completion) = (&registry.context, &mut completion);
            Launch {
                context,
                host,
                comm,
                completion,
                op: op.name(),
                deadline,
                follows_compute: false,
            }
            .run(number, queue)
        })?;
        if let Some(deferred) = &self.deferred {
            // Outside of started work this fails, which drops the completion.
            let _ = deferred.send(Box::new(completion));
        }
        Ok(())
    }

    /// Runs a blocking copy between the host and a view, after all queued work.
    fn stage(
        &mut self,
        view: View,
        deadline: Instant,
        copy: impl FnOnce(&Stream, Cuda) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.synchronize(deadline)?;
        self.operate(Op::Synchronize, State::Done, |_, registry, _| {
            copy(registry.idle_compute()?, registry.context.place(view)?)
        })
    }

    /// Waits until `pending` names no operation.
    fn wait_for(
        &mut self,
        deadline: Instant,
        pending: impl Fn(&Registry) -> Result<Option<&'static str>, Error>,
    ) -> Result<(), Error> {
        let Some(first) = pending(&self.generation.registry).transpose() else { return Ok(()) };
        self.operate(Op::Synchronize, State::Done, |host, registry, _| {
            let mut op = first?;
            let waited = registry.wait(host, op, deadline, || {
                Ok(pending(registry)?.inspect(|oldest| op = oldest).is_none())
            });
            waited.map_err(|error| match error {
                Error::Deadline { waiting_for, .. } => Error::Deadline { op, waiting_for },
                error => error,
            })
        })
    }

    /// Whether a reduction must avoid NCCL's arithmetic. The others do not round.
    fn is_ordered(&self, how: Reduce, dtype: Dtype) -> bool {
        self.generation.reduction == Reduction::Ordered
            && dtype.is_float()
            && matches!(how, Reduce::Sum | Reduce::Mean)
    }
}

/// Whether the views have elements, and all of them are in host memory.
fn in_host_memory<'a>(views: impl IntoIterator<Item = View<'a>>) -> bool {
    let mut views = views.into_iter().filter(|view| !view.is_empty()).peekable();
    views.peek().is_some() && views.all(|view| view.cuda().is_none())
}

fn is_empty(splits: &[Range<usize>], rank: usize) -> bool {
    splits.get(rank).is_some_and(Range::is_empty)
}

fn in_bytes(dtype: Dtype, splits: &[Range<usize>]) -> Vec<Range<usize>> {
    splits.iter().map(|split| bytes_of(dtype, split)).collect()
}

impl Communicator for NcclMesh {
    fn token(&self) -> Token {
        self.host.token()
    }

    fn rank(&self) -> usize {
        self.host.rank()
    }

    fn size(&self) -> usize {
        self.host.size()
    }

    /// Comes after all that the device was given (ST-2).
    fn all_gather_bytes(
        &mut self,
        own: &[u8],
        limit: usize,
        deadline: Instant,
    ) -> Result<Vec<Vec<u8>>, Error> {
        self.synchronize(deadline)?;
        self.on_host(|host| host.all_gather_bytes(own, limit, deadline))
    }

    fn all_to_all_bytes(
        &mut self,
        parts: &[Vec<u8>],
        limit: usize,
        deadline: Instant,
    ) -> Result<Vec<Vec<u8>>, Error> {
        self.synchronize(deadline)?;
        self.on_host(|host| host.all_to_all_bytes(parts, limit, deadline))
    }

    fn all_gather(
        &mut self,
        buffer: ViewMut,
        splits: &[Range<usize>],
        deadline: Instant,
    ) -> Result<(), Error> {
        if in_host_memory([buffer.as_view()]) {
            return self.on_host(|host| host.all_gather(buffer, splits, deadline));
        }
        let (size, dtype, buffer) = (self.size(), buffer.dtype(), buffer.as_view());
        self.on_device(Op::AllGather, buffer.size(), deadline, |launch| {
            check_splits(splits, size, buffer.len())?;
            uneven::all_gather(launch, dtype, launch.place(buffer)?, &in_bytes(dtype, splits))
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
        if in_host_memory([input, out.as_view()]) {
            return self.on_host(|host| host.reduce_scatter(how, input, splits, out, deadline));
        }
        let (rank, size, dtype) = (self.rank(), self.size(), input.dtype());
        let reduce = if self.is_ordered(how, dtype) {
            ordered::reduce_scatter
        } else {
            uneven::reduce_scatter
        };
        self.on_device(Op::ReduceScatter, input.size(), deadline, |launch| {
            kernels::check(how, dtype)?;
            check_splits(splits, size, input.len())?;
            check_output(&out, dtype, splits[rank].len())?;
            let (from, to) = (launch.place(input)?, launch.place(out.as_view())?);
            reduce(launch, how, dtype, from, &in_bytes(dtype, splits), to)
        })
    }

    fn all_reduce(&mut self, how: Reduce, buffer: ViewMut, deadline: Instant) -> Result<(), Error> {
        if in_host_memory([buffer.as_view()]) {
            return self.on_host(|host| host.all_reduce(how, buffer, deadline));
        }
        let (rank, size, dtype) = (self.rank(), self.size(), buffer.dtype());
        let (is_ordered, buffer) = (self.is_ordered(how, dtype), buffer.as_view());
        self.on_device(Op::AllReduce, buffer.size(), deadline, |launch| {
            kernels::check(how, dtype)?;
            let place = launch.place(buffer)?;
            if !is_ordered {
                return launch.group(|calls| calls.all_reduce(place, how, dtype));
            }
            let splits = uneven::grid_splits(place.bytes, size, dtype);
            let own = place.slice(splits[rank].clone());
            ordered::reduce_scatter(launch, how, dtype, place, &splits, own)?;
            uneven::all_gather(launch, dtype, place, &splits)
        })
    }

    fn reduce(
        &mut self,
        how: Reduce,
        root: usize,
        buffer: ViewMut,
        deadline: Instant,
    ) -> Result<(), Error> {
        if in_host_memory([buffer.as_view()]) {
            return self.on_host(|host| host.reduce(how, root, buffer, deadline));
        }
        let (size, dtype, buffer) = (self.size(), buffer.dtype(), buffer.as_view());
        let is_ordered = self.is_ordered(how, dtype);
        self.on_device(Op::Reduce, buffer.size(), deadline, |launch| {
            check_rank(root, size)?;
            kernels::check(how, dtype)?;
            let place = launch.place(buffer)?;
            if !is_ordered {
                return launch.group(|calls| calls.reduce(place, place, how, dtype, root));
            }
            let mut splits = vec![0..0; size];
            splits[root] = 0..place.bytes;
            ordered::reduce_scatter(launch, how, dtype, place, &splits, place)
        })
    }

    fn broadcast(&mut self, root: usize, buffer: ViewMut, deadline: Instant) -> Result<(), Error> {
        if in_host_memory([buffer.as_view()]) {
            return self.on_host(|host| host.broadcast(root, buffer, deadline));
        }
        let (size, buffer) = (self.size(), buffer.as_view());
        self.on_device(Op::Broadcast, buffer.size(), deadline, |launch| {
            check_rank(root, size)?;
            let place = launch.place(buffer)?;
            launch.group(|calls| calls.broadcast(place, root))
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
        if in_host_memory([send, receive.as_view()]) {
            return self.on_host_without(
                |peer| is_empty(send_splits, peer) && is_empty(receive_splits, peer),
                |host| host.all_to_all(send, send_splits, receive, receive_splits, deadline),
            );
        }
        let (rank, size, receive) = (self.rank(), self.size(), receive.as_view());
        self.on_device(Op::AllToAll, send.size(), deadline, |launch| {
            check_tails(send_splits, size, send.len())?;
            check_splits(receive_splits, size, receive.len())?;
            let (from, to) = (launch.place(send)?, launch.place(receive)?);
            let part = |of: usize| from.slice(bytes_of(send.dtype(), &send_splits[of]));
            let place = |of: usize| to.slice(bytes_of(receive.dtype(), &receive_splits[of]));
            if part(rank).bytes != place(rank).bytes {
                return Err(Error::refused("the part for this rank itself has two sizes"));
            }
            launch.stream()?.copy(place(rank), part(rank))?;
            launch.group(|calls| {
                (0..size).filter(|of| *of != rank).try_for_each(|of| {
                    calls.send(part(of), of)?;
                    calls.receive(place(of), of)
                })
            })
        })
    }

    fn send(&mut self, to: usize, elements: View, deadline: Instant) -> Result<(), Error> {
        if elements.host().is_ok() {
            return self.on_host(|host| host.send(to, elements, deadline));
        }
        let mut staged = vec![0_u8; elements.size()];
        self.stage(elements, deadline, |stream, place| stream.read(place, &mut staged))?;
        self.on_host(|host| host.send(to, View::of(&staged), deadline))
    }

    fn receive(&mut self, from: usize, buffer: ViewMut, deadline: Instant) -> Result<(), Error> {
        if buffer.as_view().host().is_ok() {
            return self.on_host(|host| host.receive(from, buffer, deadline));
        }
        let mut staged = vec![0_u8; buffer.as_view().size()];
        self.on_host(|host| host.receive(from, ViewMut::of(&mut staged), deadline))?;
        self.stage(buffer.as_view(), deadline, |stream, place| stream.write(place, &staged))
    }

    fn send_receive(
        &mut self,
        send: Option<(usize, View)>,
        receive: Option<(usize, ViewMut)>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let incoming = receive.as_ref().map(|(from, buffer)| (*from, buffer.as_view()));
        let views = send.into_iter().chain(incoming).map(|(_, view)| view);
        if in_host_memory(views.clone()) {
            let send = send.filter(|(_, elements)| !elements.is_empty());
            let receive = receive.filter(|(_, buffer)| !buffer.is_empty());
            return self.on_host(|host| host.send_receive(send, receive, deadline));
        }
        self.on_device(Op::Send, views.map(|view| view.size()).sum(), deadline, |launch| {
            let place = |(peer, view)| {
                launch.host.check_other(peer)?;
                Ok::<_, Error>((peer, launch.place(view)?))
            };
            let (send, receive) = (send.map(place).transpose()?, incoming.map(place).transpose()?);
            launch.group(|calls| {
                send.map_or(Ok(()), |(to, part)| calls.send(part, to))?;
                receive.map_or(Ok(()), |(from, part)| calls.receive(part, from))
            })
        })
    }

    fn reduce_scatter_tree(
        &mut self,
        shares: &Shares,
        pieces: &[View],
        splits: &[Range<usize>],
        out: ViewMut,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (rank, size) = (self.rank(), self.size());
        if in_host_memory(pieces.iter().copied().chain([out.as_view()])) {
            return self.on_host_without(
                |peer| {
                    is_empty(splits, peer)
                        && peer < shares.ranks()
                        && shares.pieces(peer).is_empty()
                },
                |host| host.reduce_scatter_tree(shares, pieces, splits, out, deadline),
            );
        }
        let bytes = pieces.iter().map(View::size).sum();
        self.on_device(Op::ReduceScatterTree, bytes, deadline, |launch| {
            let end = splits.last().map_or(0, |split| split.end);
            let length = pieces.first().map_or(end, View::len);
            check_splits(splits, size, length)?;
            check_pieces(shares, rank, size, pieces, length)?;
            check_output(&out, Dtype::F32, splits[rank].len())?;
            let to = launch.place(out.as_view())?;
            ordered::reduce_scatter_tree(launch, shares, pieces, &in_bytes(Dtype::F32, splits), to)
        })
    }

    fn all_reduce_tree(
        &mut self,
        shares: &Shares,
        pieces: &[View],
        out: ViewMut,
        deadline: Instant,
    ) -> Result<(), Error> {
        if in_host_memory([out.as_view()]) {
            return self.on_host(|host| host.all_reduce_tree(shares, pieces, out, deadline));
        }
        let (rank, size, length) = (self.rank(), self.size(), out.len());
        let bytes = pieces.iter().map(View::size).sum();
        self.on_device(Op::AllReduceTree, bytes, deadline, |launch| {
            check_pieces(shares, rank, size, pieces, length)?;
            check_output(&out, Dtype::F32, length)?;
            let to = launch.place(out.as_view())?;
            let splits = uneven::grid_splits(to.bytes, size, Dtype::F32);
            let own = to.slice(splits[rank].clone());
            ordered::reduce_scatter_tree(launch, shares, pieces, &splits, own)?;
            uneven::all_gather(launch, Dtype::F32, to, &splits)
        })
    }

    fn barrier(&mut self, deadline: Instant) -> Result<(), Error> {
        self.synchronize(deadline)?;
        self.on_host(|host| host.barrier(deadline))
    }

    fn synchronize(&mut self, deadline: Instant) -> Result<(), Error> {
        self.wait_for(deadline, Registry::pending)
    }

    fn synchronize_own(&mut self, deadline: Instant) -> Result<(), Error> {
        let comm = Arc::clone(&self.comm);
        self.wait_for(deadline, |registry| {
            registry.context.device.enter()?;
            let pending = comm.poll(&registry.context.nccl)?;
            // An abort ends operations too.
            registry.check().map(|()| pending)
        })
    }

    fn split(
        &mut self,
        partitions: &[Partition],
        deadline: Instant,
    ) -> Result<Vec<Box<dyn Communicator>>, Error> {
        let meshes = match self.early.take() {
            Some((made, meshes)) if made == partitions => meshes,
            _ => self.split_off(partitions, deadline)?,
        };
        Ok(meshes.into_iter().map(|mesh| Box::new(mesh) as _).collect())
    }

    fn is_stream_ordered(&self) -> bool {
        true
    }

    fn defer_waits(&mut self, guards: Sender<Box<dyn Send>>) {
        self.deferred = Some(guards);
    }

    fn enqueue(&mut self, job: Job) {
        job(self);
    }
}

impl fmt::Debug for NcclMesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NcclMesh({:?})", self.host)
    }
}
