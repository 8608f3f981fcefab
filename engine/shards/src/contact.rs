//! Small transfers that make NCCL connect the peers that a step needs.
//!
//! NCCL allocates a peer's buffers at their first transfer, gigabytes for an all-to-all within a
//! node. In a step that would be at the peak of memory, and NCCL cannot make libtorch release its
//! cache. Each connection also lengthens the pause of a mesh change, so none is made in vain.

use std::time::Instant;

use layouts::scatter::{Teams, Transfer};
use transport::collective::{Communicator, FirstTransfer, Reduce};

use crate::{Buffer, Result, reduce_scatter::slots};

/// The first transfers of a mesh. All ranks of a communicator make the same calls.
#[derive(Debug)]
pub struct Contact<B> {
    /// Both buffers have an element for each rank of the world.
    sent: B,
    received: B,
    deadline: Instant,
    _timer: FirstTransfer,
}

impl<B: Buffer> Contact<B> {
    /// Begins the contacts of a world of so many `ranks`. [`Self::finish`] ends them.
    pub fn new(ranks: usize, device: B::Device, deadline: Instant) -> Result<Self> {
        let zeros = || B::empty(ranks, B::F32, device)?.zeroed();
        let _timer = FirstTransfer::begin();
        Ok(Self { sent: zeros()?, received: zeros()?, deadline, _timer })
    }

    /// An all-gather uses a ring, and evens out unequal shards between neighbors.
    pub fn all_gather(&mut self, comm: &mut dyn Communicator) -> Result<()> {
        let one_each = slots((0..comm.size()).map(|_| 1));
        comm.all_gather(self.received.view_mut()?, &one_each, self.deadline)?;
        self.neighbors(comm, false)
    }

    /// An ordered reduce-scatter reaches only the peers of its hops.
    pub fn reduce_scatter(&mut self, comm: &mut dyn Communicator, teams: &Teams) -> Result<()> {
        let hops = teams.full_route().hops;
        hops.iter().try_for_each(|hop| self.exchange(comm, &hop.sends, &hop.receives))
    }

    /// An ordered all-reduce gathers its result along the same hops in reverse, or on the ring.
    pub fn all_reduce(&mut self, comm: &mut dyn Communicator, teams: &Teams) -> Result<()> {
        for hop in teams.full_route().hops {
            self.exchange(comm, &hop.sends, &hop.receives)?;
            self.exchange(comm, &hop.receives, &hop.sends)?;
        }
        self.all_gather(comm)
    }

    /// The backend's own sum: an ordered one reaches every peer, and NCCL's uses the ring.
    pub fn sum(&mut self, comm: &mut dyn Communicator) -> Result<()> {
        comm.all_reduce(Reduce::Sum, self.sent.view_mut()?, self.deadline)?;
        self.neighbors(comm, false)
    }

    /// Reaches the next and the previous rank, in a ring if it `wraps`.
    pub fn neighbors(&mut self, comm: &mut dyn Communicator, wraps: bool) -> Result<()> {
        let (rank, size) = (comm.rank(), comm.size());
        let next = (wraps || rank + 1 < size).then_some((rank + 1) % size);
        let previous = (wraps || rank > 0).then_some((rank + size - 1) % size);
        for (to, from) in [(next, previous), (previous, next)] {
            let (sent, received) = (self.sent.view()?, self.received.view_mut()?);
            comm.send_receive(to.zip(Some(sent)), from.zip(Some(received)), self.deadline)?;
        }
        Ok(())
    }

    /// Waits for the transfers of all communicators of the generation.
    pub fn finish(self, comm: &mut dyn Communicator) -> Result<()> {
        Ok(comm.synchronize(self.deadline)?)
    }

    fn exchange(
        &mut self,
        comm: &mut dyn Communicator,
        sends: &[Transfer],
        receives: &[Transfer],
    ) -> Result<()> {
        let ranks = comm.size() as u32;
        let [sends, receives] = [sends, receives].map(|peers| {
            slots((0..ranks).map(|rank| peers.iter().filter(|of| of.peer == rank).count()))
        });
        let (sent, received) = (self.sent.view()?, self.received.view_mut()?);
        Ok(comm.all_to_all(sent, &sends, received, &receives, self.deadline)?)
    }
}
