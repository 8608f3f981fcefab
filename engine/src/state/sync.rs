//! Recovery without a checkpoint: after a mesh change, ranks send each other the shards that they
//! now need (GN-3, HEAL-1). A rank without any state is *fresh*. `state.replace` lends out the
//! store of shards, and frees the weights that were gathered from it.

use std::time::Instant;

use job_types::shard::Source;
use transport::collective::Communicator;

use crate::{Engine, Error};

impl Engine {
    /// Gives every rank the shards that the current mesh assigns to it. All ranks call it together.
    /// `sources` are the seal's shards, which make up one step's state, each with a rank that holds
    /// it. `receivers` lack that state. If no rank lacks anything, no tensor is sent. A prepared
    /// gradient is dropped. The time until `deadline` is the timeout of each round of the transfer.
    ///
    /// # Errors
    /// [`Error::Sources`] before anything is sent; [`Error::Collective`], or [`Error::Corrupt`] if
    /// a checksum differs. A rank then still holds its old shard, and a receiver is fresh.
    pub fn sync(
        &mut self,
        comm: &mut dyn Communicator,
        sources: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<(), Error> {
        self.stage_sync(comm, sources, receivers, deadline)?;
        self.commit_sync()
    }

    /// The transfer of [`Self::sync`]. Afterwards the rank holds both its old and its new shards.
    /// Fails as [`Self::sync`] does.
    pub fn stage_sync(
        &mut self,
        comm: &mut dyn Communicator,
        sources: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<(), Error> {
        self.check_mesh(comm)?;
        self.discard();
        let target = (self.place()?.mesh, self.protection.cluster.as_ref());
        // A fresh rank also adopts another's position in the data, and its choice of CPU matmuls.
        let own = (self.cursor.clone(), self.state.compute.model().upcasts);
        let (cursor, upcasts) = self
            .state
            .replace(|store| store.stage_sync(comm, target, (sources, receivers), own, deadline))?;
        self.cursor = cursor;
        self.state.compute.choose_kernels(Some(upcasts));
        Ok(())
    }

    /// Frees the old shards, and trains with the new ones from now on. A lost rank costs no state
    /// if all ranks have completed [`Self::stage_sync`] before any calls this.
    /// Fails with [`Error::Model`] if its new shard does not fit. That then stays in host memory,
    /// and the rank can only save it or sync again.
    pub fn commit_sync(&mut self) -> Result<(), Error> {
        let mesh = self.place()?.mesh;
        let rank = self.place()?.rank;
        let cluster = self.protection.cluster.as_mut();
        Ok(self.state.replace(|store| store.commit_sync((mesh, cluster), rank))?)
    }
}
