//! Recovery without a checkpoint: after a mesh change, ranks send each other the shards that they
//! now need (GN-3, HEAL-1). That is a *sync*. A rank without any state is *fresh*.
//!
//! A rank receives only the elements that it lacks, from all their holders at once. It keeps its
//! old shards until all ranks have their new ones, so a failure during the transfer loses nothing.
//! New shards wait among the store's `spares`, which `settled()` returns once no update is running.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::Debug,
    time::Instant,
};

use job_types::shard::{Shard, Source};
use layouts::mesh::Mesh;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use transport::collective::Communicator;

use crate::{
    Buffer, Checked, Cluster, Error, Result, Store, Tensors,
    moves::{Move, Reshard},
    out_of_memory::is_device_full,
    placement::Portion,
    transfer::Transfer,
};

/// Round-sized device buffers that a transfer needs: send, receive, and two for int64 checksums.
const TRANSFER_BUFFERS: usize = 4;

/// The state that a rank brings to a sync.
#[derive(Clone, Serialize, Deserialize)]
struct Holding<P, X> {
    shards: Vec<Shard>,
    progress: P,
    checked: Checked,
    extra: X,
}

/// Checks that all ranks with state agree on the progress. Returns the holding of rank `own`, or
/// else the first one, with the latest integrity check of any rank.
fn common<P: Clone + Debug + PartialEq, X: Clone>(
    all: &[Option<Holding<P, X>>],
    own: usize,
) -> Result<Holding<P, X>> {
    let first = all[own].iter().chain(all.iter().flatten()).next();
    let mut common = first.ok_or_else(|| Error::Sources("no rank has state".to_owned()))?.clone();
    for (rank, holding) in all.iter().enumerate() {
        let Some(Holding { progress, checked, .. }) = holding else { continue };
        if *progress != common.progress {
            return Err(Error::Sources(format!(
                "rank {rank} is at {progress:?}, others at {:?}",
                common.progress
            )));
        }
        common.checked = common.checked.max(*checked);
    }
    Ok(common)
}

impl<B: Buffer, P: Copy + Debug + PartialEq + Serialize + DeserializeOwned> Store<B, P> {
    /// Gives every rank the shards that `mesh` assigns to it, beside its old ones. All ranks call
    /// it together. `sources` are the seal's shards, which make up one step's state, and
    /// `receivers` lack that state. Returns the trainer's `extra` state from this rank or, if it is
    /// fresh, from another. The time until `deadline` is the timeout of each round.
    ///
    /// # Errors
    /// [`Error::Sources`] before anything is sent; [`Error::Collective`] or [`Error::Corrupt`].
    /// After an error, a rank still holds its old shard, and a receiver is fresh.
    pub fn stage_sync<X: Clone + Serialize + DeserializeOwned>(
        &mut self,
        comm: &mut dyn Communicator,
        (mesh, cluster): (Mesh, Option<&Cluster>),
        (sources, receivers): (&[Source], &[u32]),
        extra: X,
        deadline: Instant,
    ) -> Result<X> {
        self.check_sources(sources, comm.rank(), comm.size())?;
        let (rank, ranks) = (comm.rank(), comm.size());
        let is_own = |source: &Source| source.rank as usize == rank;
        if receivers.contains(&(rank as u32)) && !sources.iter().any(is_own) {
            self.clear();
        }
        // However many transfers are aborted, a rank holds the shards of two meshes at most.
        let wanted: Vec<_> = (0..ranks).map(|rank| wanted(mesh, cluster, rank)).collect();
        self.spares.settled()?.retain(|(shard, _)| {
            wanted[rank].contains(shard) || shard.layout() == sources[0].shard.layout()
        });
        self.spares.free_inbox();
        self.only_saves = self.compute != B::HOST && !comm.is_stream_ordered();

        let (shards, checked) = (self.shards(), self.checked);
        let own = self.progress.map(|progress| Holding { shards, progress, checked, extra });
        let mut transfer = Transfer::new(comm, self.compute, deadline);
        let holdings = transfer.all_gather(&own)?;
        let common = common(&holdings, rank)?;
        self.checked = common.checked;
        let held = holdings.into_iter().map(|of| of.map(|of| of.shards).unwrap_or_default());
        let held: Vec<_> = held.collect();
        let reshard = Reshard { placement: &self.placement, sources, held: &held, wanted: &wanted };
        if (0..ranks).all(|rank| reshard.new_shards(rank).next().is_none()) {
            return Ok(common.extra);
        }
        let [to_send, to_receive] = reshard.moves(rank)?;

        let allocate =
            |shard| Ok((shard, self.allocate_incoming(shard, shard == wanted[rank][0])?));
        let mut incoming = reshard.new_shards(rank).map(allocate).collect::<Result<Vec<_>>>()?;
        let held = self.all()?;
        let (mut sends, mut receives) = (transfer.queues(), transfer.queues());
        for Move { peer, shard, elements } in &to_send {
            let mut old = held.iter().filter(|(of, _)| of == shard).take(1);
            old.try_for_each(|(_, old)| old.enqueue(elements, &mut sends[*peer]))?;
        }
        for Move { peer, shard, elements } in &to_receive {
            let mut new = incoming.iter().filter(|(of, _)| of == shard);
            new.try_for_each(|(_, new)| new.enqueue(elements, &mut receives[*peer]))?;
        }
        for (_, new) in &mut incoming {
            held.iter().try_for_each(|(_, old)| new.copy_from(old))?;
        }
        transfer.run(sends, receives)?;
        if own.is_none() {
            let (shard, tensors) = incoming.remove(0); // A fresh rank adopts its own shard now.
            self.replace(shard, tensors, Some(common.progress));
            // If it does not fit, the others learn of that while they have their old shards.
            self.move_to_device().inspect_err(|_| self.clear())?;
        }
        self.spares.settled()?.extend(incoming);
        Ok(common.extra)
    }

    /// Frees the old shards, and trains with the new ones from now on. A lost rank costs no state
    /// if all ranks have completed [`Self::stage_sync`] before any calls this.
    /// Fails with [`Error::Device`] if the new shard does not fit. It then stays in host memory,
    /// where it can be saved or sent, until another sync succeeds (MEM-3).
    pub fn commit_sync(
        &mut self,
        (mesh, cluster): (Mesh, Option<&mut Cluster>),
        rank: usize,
    ) -> Result<()> {
        let wanted = wanted(mesh, cluster.as_deref(), rank);
        // Such a save makes no peer copies, so those that exist may be a leaver's only ones.
        let keeps_copies = self.only_saves && self.shards().first() == wanted.first();
        if self.shards() != wanted && !keeps_copies {
            self.keep_only(&wanted)?;
            // The old shard's blocks have sizes that nothing will ask for again.
            B::release_cached_memory(self.compute)?;
        }
        self.move_to_device()?;
        if let Some(cluster) = cluster {
            cluster.protected = true;
        }
        Ok(())
    }

    fn move_to_device(&mut self) -> Result<()> {
        if !self.only_saves {
            self.tensors = self.tensors.to_device(self.device)?;
        }
        Ok(())
    }

    /// Makes the first of `wanted` the rank's own shard, wherever it is, and the others its copies.
    /// After an error, the rank still holds them all.
    fn keep_only(&mut self, wanted: &[Shard]) -> Result<()> {
        self.spares.settled()?.retain(|(shard, _)| wanted.contains(shard));
        let progress = self.progress();
        let old = self.shard();
        let held = BTreeMap::from_iter(self.all()?);
        let find = |needed| held.get(&needed).ok_or(Error::Shard { held: old, needed });
        let copy = |&shard: &Shard| Ok((shard, find(shard)?.to_device(B::HOST)?));
        let copies = wanted[1..].iter().map(copy).collect::<Result<Vec<_>>>()?;
        find(wanted[0])?;
        let spare = self.spares.settled()?.drain(..).find(|(shard, _)| *shard == wanted[0]);
        let own = spare.map_or_else(|| std::mem::take(&mut self.tensors), |(_, own)| own);
        self.replace(wanted[0], own, progress);
        self.spares.settled()?.extend(copies);
        Ok(())
    }

    /// Memory for a new shard. The rank's own goes beside the old one if both fit the GPU.
    /// The sources cover the whole layout, so the transfer writes every element.
    fn allocate_incoming(&self, shard: Shard, is_own: bool) -> Result<Tensors<B>> {
        let (portion, device) = (self.placement.portions(shard), self.device);
        let slots = self.slots.len();
        if device != B::HOST && is_own && !self.only_saves {
            let [trained, frozen] = &portion;
            let elements = (1 + slots) * trained.len().max(self.held().len()) + frozen.len();
            let round = B::piece_len(device).min(elements);
            // The reserve is held while the shard is allocated, to leave room for the transfer.
            let reserve = B::empty(TRANSFER_BUFFERS * round, B::F32, device);
            match reserve.and_then(|_reserve| Tensors::empty(&portion, slots, device)) {
                Err(error) if is_device_full(&error) => {
                    tracing::info!(
                        "the old and the new shard do not both fit the GPU: resharding through host memory"
                    );
                    B::release_cached_memory(self.compute)?;
                }
                allocated => return allocated,
            }
        }
        Tensors::empty(&portion, slots, B::HOST)
    }

    /// The sources must be all shards of one layout, in order.
    fn check_sources(&self, sources: &[Source], me: usize, ranks: usize) -> Result<()> {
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
        let lacks =
            |source: &&Source| source.rank as usize == me && !self.shards().contains(&source.shard);
        if let Some(source) = sources.iter().find(lacks) {
            let held = self.shards();
            return Err(Error::Sources(format!("{source:?} is this rank, which holds {held:?}")));
        }
        Ok(())
    }
}

/// The shards that `rank` must hold: its own first, then its peer copies.
fn wanted(mesh: Mesh, cluster: Option<&Cluster>, rank: usize) -> Vec<Shard> {
    match cluster {
        Some(cluster) => cluster.partners.shards(mesh, rank as u32).collect(),
        None => vec![mesh.shard(rank as u32)],
    }
}

impl<B: Buffer> Tensors<B> {
    fn enqueue(&self, [trained, frozen]: &[Portion; 2], queue: &mut VecDeque<B>) -> Result<()> {
        queue.extend(self.base.select(frozen.ranges())?);
        for tensor in self.all() {
            queue.extend(tensor.select(trained.ranges())?);
        }
        Ok(())
    }
}
