//! The communicators of a sharded script.

use std::time::Instant;

use layouts::{mesh::Mesh, scatter::Teams};
use shards::Contact;
use transport::collective::{self, Communicator, HostMesh, Overlapped, Partition};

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
    replica_teams: &Teams,
    deadline: Instant,
) -> shards::Result<(Option<Groups>, Option<Comm>)> {
    if mesh.ranks() == 1 {
        return Ok((None, None));
    }
    let mut comms = world.split(&partitions(mesh), deadline)?;
    let mut replicas = comms.pop_if(|_| mesh.replicas > 1);
    if world.is_stream_ordered() {
        let mut contact = Contact::<Block>::new(world.size(), device, deadline)?;
        if let Some(comm) = &mut replicas {
            contact.all_reduce(&mut **comm, replica_teams)?;
        }
        if let (Some(teams), [gather, reduce]) = (teams, &mut comms[..]) {
            contact.all_gather(&mut **gather)?;
            contact.reduce_scatter(&mut **reduce, teams)?;
        }
        contact.finish(world)?;
    }
    if teams.is_none() {
        return Ok((None, replicas));
    }
    let (Some(control), Ok([mut gather, mut reduce])) = (control, <[Comm; 2]>::try_from(comms))
    else {
        return Err(shards::Error::device("internal error: a communicator is missing"));
    };
    if !world.is_stream_ordered() {
        // Host collectives block, so each communicator gets a thread to overlap with compute.
        (gather, reduce) = (Box::new(Overlapped::new(gather)?), Box::new(Overlapped::new(reduce)?));
    }
    Ok((Some(Groups { control, gather, reduce }), replicas))
}
