//! The live recovery tier: ranks that hold the state of the common step give it
//! to those that lack it (GN-3, HEAL-1).
//!
//! A rank receives only the elements that it lacks, from all their sources at once. It keeps its
//! old shard until the new one is complete, so a failure during the transfer loses nothing.

use std::time::Instant;

use job::plan::{Shard, Source};
use serde::{Deserialize, Serialize};
use tch::{Device, Kind};
use transport::collective::Communicator;

use super::{Progress, Tensors, cursor::Cursor, transfer::Transfer};
use crate::{Engine, Error, device::Flat, parallel::sharding::Portion};

/// Device memory that a transfer needs, in rounds: two buffers, and an int64 copy for checksums.
const TRANSFER_BUFFERS: usize = 4;

/// The state that a rank brings to a sync.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Holding {
    shard: Shard,
    progress: Progress,
    cursor: Cursor,
}

/// The progress that all ranks with state agree on.
fn common_progress(own: Option<Holding>, all: &[Option<Holding>]) -> Result<Progress, Error> {
    let first = own.iter().chain(all.iter().flatten()).next();
    let known = first.ok_or_else(|| Error::Sources("no rank has state".to_owned()))?.progress;
    for (rank, holding) in all.iter().enumerate() {
        if let Some(Holding { progress, .. }) = holding.filter(|other| other.progress != known) {
            return Err(Error::Sources(format!(
                "rank {rank} is at {progress:?}, others at {known:?}"
            )));
        }
    }
    Ok(known)
}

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
        self.check_mesh(comm)?;
        self.discard();
        let offers = self.check_sources(sources, comm.size())?;
        let (mesh, rank) = (self.place()?.mesh, comm.rank() as u32);
        let is_valid =
            !receivers.contains(&rank) || sources.iter().any(|source| source.rank == rank);
        let progress = self.progress().filter(|_| is_valid);
        let own = progress.map(|progress| Holding {
            shard: self.state.shard(),
            progress,
            cursor: self.cursor,
        });
        let mut transfer = Transfer::new(comm, self.config.device.torch(), deadline);
        let holdings = transfer.all_gather(&own)?;
        let progress = common_progress(own, &holdings)?;
        let held = |rank: u32| holdings[rank as usize].map(|holding| holding.shard);
        let changes = |rank: &u32| held(*rank) != Some(mesh.shard(*rank));
        if !(0..mesh.ranks()).any(|rank| changes(&rank)) {
            return Ok(());
        }
        let missing = |rank: u32| {
            let held = held(rank).map(|shard| self.placement.portion(shard)).unwrap_or_default();
            self.placement.portion(mesh.shard(rank)).without(&held)
        };

        let (mut sends, mut receives) = (transfer.queues(), transfer.queues());
        if sources.iter().any(|source| source.rank == rank) {
            for to in (0..mesh.ranks()).filter(changes) {
                let given = missing(to).intersection(self.state.held());
                for tensor in self.state.tensors.all() {
                    sends[to as usize].extend(tensor.select(given.ranges())?);
                }
            }
        }
        if !changes(&rank) {
            return transfer.run(sends, receives);
        }
        let (target, lacking) = (self.target(), missing(rank));
        let (mut incoming, device) = self.allocate_incoming(target, transfer.round_elements())?;
        if own.is_some() {
            incoming.copy_from(&self.state.tensors)?;
        }
        for (source, offer) in sources.iter().zip(offers) {
            let taken = lacking.intersection(&offer);
            for tensor in incoming.all() {
                receives[source.rank as usize].extend(tensor.select(taken.ranges())?);
            }
        }
        transfer.run(sends, receives)?;
        self.cursor = holdings.iter().flatten().next().map_or(self.cursor, |held| held.cursor);
        if device == self.state.device {
            self.state.replace(target, incoming, Some(progress));
        } else {
            self.state
                .rebuild(target, progress, move |tensors| Ok(tensors.copy_from(&incoming)?))?;
        }
        // The old shard's blocks have sizes that nothing will ask for again.
        Ok(self.config.device.release_cached_memory()?)
    }

    /// Memory for the new shard: beside the old one if both fit the GPU, otherwise on the host.
    fn allocate_incoming(&self, shard: Shard, round: usize) -> Result<(Tensors, Device), Error> {
        let (portion, device) = (self.placement.portion(shard), self.state.device);
        if device.is_cuda() {
            let round = round.min(3 * portion.len().max(self.state.held().len()));
            let reserve = Flat::empty(TRANSFER_BUFFERS * round, Kind::Float, device);
            match reserve.and_then(|_reserve| Tensors::zeros(&portion, device)).map_err(Error::from)
            {
                Err(error) if error.is_out_of_memory() => {
                    tracing::info!(
                        "the old and the new shard do not both fit the GPU: resharding through host memory"
                    );
                    self.config.device.release_cached_memory()?;
                }
                allocated => return Ok((allocated?, device)),
            }
        }
        Ok((Tensors::zeros(&portion, Device::Cpu)?, Device::Cpu))
    }

    /// The elements of each source.
    fn check_sources(&self, sources: &[Source], ranks: usize) -> Result<Vec<Portion>, Error> {
        let layout = sources.first().map(|source| (source.shard.of, source.shard.stages));
        let (of, stages) = layout.unwrap_or((0, 1));
        if !self.placement.divides(of, stages) {
            return Err(Error::Sources(format!("{of} shards of {stages} stages")));
        }
        for (index, source) in sources.iter().enumerate() {
            let expected = Shard { index: index as u32, of, stages };
            if source.shard != expected || source.rank as usize >= ranks {
                return Err(Error::Sources(format!("{source:?} instead of {expected:?}")));
            }
        }
        if sources.is_empty() || sources.len() != of as usize {
            return Err(Error::Sources(format!("{} of {of} shards", sources.len())));
        }
        let me = self.place()?.rank;
        let lacks =
            |source: &&Source| source.rank as usize == me && self.shard() != Some(source.shard);
        if let Some(source) = sources.iter().find(lacks) {
            let held = self.shard();
            return Err(Error::Sources(format!("{source:?} is this rank, which holds {held:?}")));
        }
        Ok(sources.iter().map(|source| self.placement.portion(source.shard)).collect())
    }
}
