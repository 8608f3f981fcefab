//! The live recovery tier: ranks that hold the state of the common step give it to those that
//! lack it (GN-3, HEAL-1).

use std::time::Instant;

use job_types::shard::Source;
use transport::collective::Communicator;

use crate::{Engine, Error};

impl Engine {
    /// All ranks of the generation entered call it together, with the sources
    /// of the seal: shards that together are the whole state of one step, each
    /// at a rank that holds it. Afterwards every rank has what its place needs.
    /// `receivers` are the ranks that lack it; when nobody lacks anything, nothing
    /// more is sent than that. A prepared gradient is dropped. The time until `deadline` is the
    /// limit for each round of the transfer.
    ///
    /// # Errors
    /// [`Error::Sources`] before anything is sent; [`Error::Collective`], or
    /// [`Error::Corrupt`] when a checksum differs. A rank that held its shard
    /// before still holds it then, a receiver is fresh.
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
    ///
    /// # Errors
    /// As [`Self::sync`].
    pub fn stage_sync(
        &mut self,
        comm: &mut dyn Communicator,
        sources: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<(), Error> {
        self.check_mesh(comm)?;
        self.discard();
        let place = (self.place()?.mesh, self.protection.cluster.as_ref());
        let own = (self.cursor.clone(), self.state.compute.model().upcasts);
        let (cursor, upcasts) = self
            .state
            .replace(|store| store.stage_sync(comm, place, (sources, receivers), own, deadline))?;
        self.cursor = cursor;
        self.state.compute.choose_kernels(Some(upcasts));
        Ok(())
    }

    /// Frees the old shards, and trains with the new ones from now on. A lost rank costs no state
    /// if all ranks have completed [`Self::stage_sync`] before any calls this.
    ///
    /// # Errors
    /// [`Error::Model`] when the new shard does not fit the device. The rank is fresh then.
    pub fn commit_sync(&mut self) -> Result<(), Error> {
        let (mesh, rank) = (self.place()?.mesh, self.place()?.rank);
        Ok(self
            .state
            .replace(|store| store.commit_sync((mesh, self.protection.cluster.as_mut()), rank))?)
    }
}
