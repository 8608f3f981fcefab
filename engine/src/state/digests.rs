//! Collectives over the whole sharded state: digests, checksums, and weights for text generation.

use std::time::Instant;

use job_types::{finish::FinalDigests, shard::Shard};
use layouts::mesh::Mesh;
use serde::{Deserialize, Serialize};
use shards::{
    checksum::StateChecksums,
    final_digests::{self, PartialHash, Request},
    policy,
};
use transport::collective::Communicator;

use super::Progress;
use crate::{Engine, Error};

/// Digests that anyone can recompute with PyTorch; see [`shards::digest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// The digest of the weights.
    pub weights_sha256: [u8; 32],
    /// The digest of the weights, the optimizer's state and the step.
    pub state_sha256: [u8; 32],
    /// The chained digest of every step's loss.
    pub loss_sha256: [u8; 32],
}

impl Engine {
    /// Gives every rank all trained weights in float32, for [`Self::generate`], until the state
    /// changes. All ranks call it together. If a collective fails, the shard itself is untouched.
    pub fn gather(&mut self, comm: &mut dyn Communicator, deadline: Instant) -> Result<(), Error> {
        let (mesh, _) = self.trim(comm)?;
        if self.shard() != Some(Shard::WHOLE) {
            let (all, ranks) = (self.placement.portion(Shard::WHOLE), comm.size());
            let (store, device) = (&self.state.store, self.config.device.torch());
            let frozen = false;
            let mut gather = store.start_gather(comm, mesh, frozen, deadline);
            self.state.unsharded = gather.run(&store.tensors.weights, &all, ranks, device)?;
        }
        Ok(())
    }

    /// The digests of the state. All ranks call it together. If the state is sharded, rank 0 hashes
    /// one chunk at a time, and the time until `deadline` is the timeout of each chunk. Fails with
    /// [`Error::Fresh`] or [`Error::Collective`].
    pub fn digests(
        &mut self,
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Digests, Error> {
        self.digests_abortable(comm, &|| false, deadline)
    }

    /// [`Self::digests`], polling `abort` between tensors. An abort is an [`Error::Model`].
    pub fn digests_abortable(
        &mut self,
        comm: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Digests, Error> {
        let (mesh, Progress { step, loss_chain, .. }) = self.trim(comm)?;
        let [weights_sha256, state_sha256] =
            self.state.store.digests(comm, (mesh, step), abort, deadline)?;
        Ok(Digests { weights_sha256, state_sha256, loss_sha256: loss_chain.bytes() })
    }

    /// A cheaper fingerprint of the state than [`Self::digests`]. All ranks call it together, and
    /// exchange a few numbers each. `abort` is polled between tensors. Fails with [`Error::Fresh`],
    /// [`Error::Collective`], or [`Error::Model`] on `abort`.
    pub fn checksums(
        &mut self,
        comm: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<StateChecksums, Error> {
        let (mesh, progress) = self.trim(comm)?;
        Ok(self.state.store.checksums(comm, (mesh, progress.step), abort, deadline)?)
    }

    /// Shrinks the state to the shard that the mesh assigns, and returns the mesh and the progress.
    pub(crate) fn trim(&mut self, comm: &dyn Communicator) -> Result<(Mesh, Progress), Error> {
        self.check_mesh(comm)?;
        let progress = self.progress().ok_or(Error::Fresh)?;
        self.settle()?;
        Ok((self.place()?.mesh, progress))
    }
}

/// The digests for the final report. All ranks call it together.
pub fn final_digests(
    engine: &mut Engine,
    request: &Request,
    partial: &mut PartialHash,
    cx: &mut policy::Context,
) -> Result<FinalDigests, Error> {
    let (mesh, progress) = engine.trim(cx.comm)?;
    let (store, place) = (&engine.state.store, (mesh, progress.step));
    Ok(final_digests::compute(store, place, None, request, partial, cx)?)
}
