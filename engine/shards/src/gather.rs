//! Assembles whole parameters from the shards of all ranks, for digests and text generation.

use std::{ops::Range, time::Instant};

use job_types::Step;
use layouts::mesh::Mesh;
use transport::collective::Communicator;

use crate::{
    Buffer, Result, Sharded, Store,
    final_digests::{Request, sha256},
    placement::Portion,
    policy::Context,
    transfer::Transfer,
};

impl<B: Buffer, P: Copy> Store<B, P> {
    /// Returns `[weights_sha256, state_sha256]` at `step`; see [`crate::digest`]. All ranks call it
    /// together, but a rank with the whole state does not communicate. Otherwise rank 0 hashes one
    /// chunk at a time, and the time until `deadline` is the timeout of each chunk.
    pub fn digests(
        &self,
        comm: &mut dyn Communicator,
        (mesh, step): (Mesh, Step),
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<[[u8; 32]; 2]> {
        let request = Request::new(/* sha256 */ true, /* checksums */ false, &|_, _| ());
        sha256(self, (mesh, step), &request, None, &mut Context { comm, abort, deadline })
    }

    /// Prepares to gather trained tensors, or the `frozen` weights. All ranks call it together.
    pub fn start_gather<'a>(
        &self,
        comm: &'a mut dyn Communicator,
        mesh: Mesh,
        frozen: bool,
        deadline: Instant,
    ) -> Gather<'a, B> {
        let placement = if frozen { self.placement.base() } else { Some(&self.placement) };
        let owned = |rank| match (placement, mesh.copy(rank)) {
            (Some(placement), 0) => placement.portion(mesh.shard(rank)),
            _ => Portion::default(),
        };
        let transfer = Transfer::new(comm, self.compute, deadline);
        Gather { transfer, owned: (0..mesh.ranks()).map(owned).collect() }
    }
}

/// A series of gathers that all ranks make together.
pub struct Gather<'a, B: Buffer> {
    pub(crate) transfer: Transfer<'a, B>,
    /// The elements that each rank contributes. Only the first replica of a shard contributes.
    owned: Vec<Portion>,
}

impl<B: Buffer> Gather<'_, B> {
    /// Gathers the elements `wanted` of a tensor on the first `receivers` ranks.
    pub fn run(
        &mut self,
        own: &Sharded<B>,
        wanted: &Portion,
        receivers: usize,
        device: B::Device,
    ) -> Result<Option<Sharded<B>>> {
        self.run_to(own, wanted, 0..receivers, device)
    }

    /// [`Self::run`] for any range of ranks.
    pub fn run_to(
        &mut self,
        own: &Sharded<B>,
        wanted: &Portion,
        receivers: Range<usize>,
        device: B::Device,
    ) -> Result<Option<Sharded<B>>> {
        let rank = self.transfer.comm.rank();
        let (mut sends, mut receives) = (self.transfer.queues(), self.transfer.queues());
        for queue in &mut sends[receivers.clone()] {
            queue.extend(own.select(wanted.intersection(&self.owned[rank]).ranges())?);
        }
        let whole =
            receivers.contains(&rank).then(|| Sharded::zeros(wanted, device)).transpose()?;
        if let Some(whole) = &whole {
            for (queue, owned) in receives.iter_mut().zip(&self.owned) {
                queue.extend(whole.select(wanted.intersection(owned).ranges())?);
            }
        }
        self.transfer.run(sends, receives)?;
        Ok(whole)
    }
}
