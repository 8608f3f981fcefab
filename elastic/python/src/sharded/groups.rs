//! The communicators of a sharded script.

use std::time::Instant;

use job::{
    mesh::Mesh,
    scatter::{Teams, Transfer},
};
use shards::{Buffer, reduce_scatter::slots};
use transport::collective::{self, Communicator, Dtype, HostMesh, Overlapped, Partition, Reduce};

use crate::block::{Block, Device};

/// Dimensions of [`Mesh::shape`].
const REPLICA: usize = 1;
const SHARD: usize = 2;

type Comm = Box<dyn Communicator>;

/// The communicators among the ranks that shard one replica of the model.
pub(super) struct Groups {
    /// Agrees on the next collective. It runs on the host, so that it does not wait for the GPU.
    pub(super) control: Comm,
    pub(super) gather: Comm,
    pub(super) reduce: Comm,
}

/// Creates the communicator for [`Groups::control`]. All ranks call it together.
pub(super) fn control(
    mesh: Mesh,
    host: &mut HostMesh,
    deadline: Instant,
) -> Result<Option<Comm>, collective::Error> {
    if mesh.shards == 1 {
        return Ok(None);
    }
    Ok(host.split(&[collective::groups(&mesh.shape(), &[SHARD])], deadline)?.pop())
}

/// The rank groups for all-gathers, reduce-scatters and all-reduces, without those of one rank.
pub(super) fn partitions(mesh: Mesh) -> Vec<Partition> {
    let needed = [SHARD, SHARD, REPLICA].into_iter().filter(|along| mesh.shape()[*along] > 1);
    needed.map(|along| collective::groups(&mesh.shape(), &[along])).collect()
}

/// The groups of this rank's replica, and the ranks that hold the same shard in all replicas. All
/// ranks call it together. `control` and `teams` are `None` if a replica has only one rank.
pub(super) fn connect(
    world: &mut dyn Communicator,
    (mesh, device): (Mesh, Device),
    (control, teams): (Option<Comm>, Option<&Teams>),
    deadline: Instant,
) -> shards::Result<(Option<Groups>, Option<Comm>)> {
    if mesh.ranks() == 1 {
        return Ok((None, None));
    }
    let mut comms = world.split(&partitions(mesh), deadline)?;
    let mut replicas = comms.pop_if(|_| mesh.replicas > 1);
    if let Some(comm) = replicas.as_mut().filter(|_| world.is_stream_ordered()) {
        // This all-reduce only makes NCCL allocate its buffers, as `warm_up` does.
        let mut zeros = Block::empty(comm.size(), Dtype::F32, device)?.zeroed()?;
        comm.all_reduce(Reduce::Sum, zeros.view_mut()?, deadline)?;
        comm.synchronize(deadline)?;
    }
    let Some(teams) = teams else { return Ok((None, replicas)) };
    let (Some(control), Ok([mut gather, mut reduce])) = (control, <[Comm; 2]>::try_from(comms))
    else {
        return Err(shards::Error::device("internal error: a communicator is missing"));
    };
    if world.is_stream_ordered() {
        warm_up([&mut *gather, &mut *reduce], teams, device, deadline)?;
    } else {
        // Host collectives block, so each communicator gets a thread to overlap with compute.
        (gather, reduce) = (Box::new(Overlapped::new(gather)?), Box::new(Overlapped::new(reduce)?));
    }
    Ok((Some(Groups { control, gather, reduce }), replicas))
}

/// Makes NCCL allocate its buffers for each peer now, before PyTorch's cache takes the memory.
fn warm_up(
    [gather, reduce]: [&mut dyn Communicator; 2],
    teams: &Teams,
    device: Device,
    deadline: Instant,
) -> shards::Result<()> {
    let (rank, size) = (gather.rank(), gather.size());
    let zeros = || Block::empty(size, Dtype::F32, device)?.zeroed();
    let (sent, mut received) = (zeros()?, zeros()?);
    gather.all_gather(received.view_mut()?, &slots((0..size).map(|_| 1)), deadline)?;
    // Unequal shards are evened out between neighbors.
    let (next, previous) = ((rank + 1 < size).then_some(rank + 1), rank.checked_sub(1));
    for (to, from) in [(next, previous), (previous, next)] {
        let send = to.zip(Some(sent.view()?));
        let receive = from.zip(Some(received.view_mut()?));
        gather.send_receive(send, receive, deadline)?;
    }
    // Gives each rank a range of the buffer, with one element for each transfer to or from it.
    let one_each = |peers: &[Transfer]| {
        slots((0..size as u32).map(|rank| peers.iter().filter(|of| of.peer == rank).count()))
    };
    for hop in teams.full_route().hops {
        let (sends, receives) = (one_each(&hop.sends), one_each(&hop.receives));
        reduce.all_to_all(sent.view()?, &sends, received.view_mut()?, &receives, deadline)?;
    }
    Ok(reduce.synchronize(deadline)?)
}
