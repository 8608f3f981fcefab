//! The training state of one rank: its shard of the float32 master weights and of the optimizer's
//! state. No collective writes to it, so a failed generation cannot damage it.

use job_types::{
    Step,
    integrity::{Checksum, STATE},
    shard::Shard,
};
use layouts::mesh::Mesh;

use crate::{
    Buffer, Checked, Error, Result, Sharded,
    layout::{Layout, Param, Slice},
    placement::{Placement, Portion},
    save::Download,
    spares::Spares,
};

/// Elements that the host initializes or reads at a time, which bounds pinned memory.
pub const CHUNK: usize = 16 << 20;

/// A rank's shard of the state, and its copies of other shards. `P` is the trainer's progress, such
/// as its step. A store without a complete state is *fresh*.
#[derive(Debug)]
pub struct Store<B: Buffer, P> {
    pub(crate) placement: Placement,
    /// The names of [`Tensors::slots`].
    pub(crate) slots: Vec<String>,
    /// Where `tensors` are: `compute`, or the host with CPU offload.
    pub(crate) device: B::Device,
    /// Where the rank computes, and its communicator's buffers are.
    pub(crate) compute: B::Device,
    pub(crate) shard: Shard,
    /// The rank has a GPU, but its latest sync used the host's communicator. It cannot train with
    /// that, so its shard may stay in host memory.
    pub(crate) only_saves: bool,
    /// `None` while the state is incomplete (HEAL-1).
    pub(crate) progress: Option<P>,
    /// A save's download of `tensors`. Drop it before they change.
    pub(crate) download: Option<Download<B>>,
    /// The rank's own shard.
    pub tensors: Tensors<B>,
    /// Peer copies, or incoming shards during a reshard.
    pub spares: Spares<B>,
    /// When the state last passed an integrity check.
    pub checked: Checked,
}

/// The weights and the optimizer state of one shard.
#[derive(Debug)]
pub struct Tensors<B> {
    /// The master weights.
    pub weights: Sharded<B>,
    /// The tensors that the optimizer declares, each with one value for every weight.
    pub slots: Vec<Sharded<B>>,
    /// The frozen weights, packed into 32-bit words. They have a layout of their own.
    pub base: Sharded<B>,
}

impl<B> Default for Tensors<B> {
    fn default() -> Self {
        Self { weights: Sharded::default(), slots: Vec::new(), base: Sharded::default() }
    }
}

impl<B: Buffer> Tensors<B> {
    /// Zeros for the trained and the frozen elements of `portions`.
    pub fn zeros(portions: &[Portion; 2], slots: usize, device: B::Device) -> Result<Self> {
        Self::allocate(portions, slots, |portion| Sharded::zeros(portion, device))
    }

    pub(crate) fn empty(portions: &[Portion; 2], slots: usize, device: B::Device) -> Result<Self> {
        Self::allocate(portions, slots, |portion| Sharded::empty(portion, device))
    }

    fn allocate(
        [portion, base]: &[Portion; 2],
        slots: usize,
        new: impl Fn(&Portion) -> Result<Sharded<B>>,
    ) -> Result<Self> {
        let weights = new(portion)?;
        let slots = (0..slots).map(|_| new(portion)).collect::<Result<_>>()?;
        Ok(Self { weights, slots, base: new(base)? })
    }

    /// The weights, and then the slots.
    pub fn all(&self) -> impl Iterator<Item = &Sharded<B>> {
        [&self.weights].into_iter().chain(&self.slots)
    }

    pub(crate) fn to_device(&self, device: B::Device) -> Result<Self> {
        Ok(Self {
            weights: self.weights.to_device(device)?,
            slots: self.slots.iter().map(|slot| slot.to_device(device)).collect::<Result<_>>()?,
            base: self.base.to_device(device)?,
        })
    }

    /// Copies the elements that `other` has in common with this shard.
    pub(crate) fn copy_from(&mut self, other: &Self) -> Result<()> {
        self.base.copy_from(&other.base)?;
        self.weights.copy_from(&other.weights)?;
        self.slots.iter_mut().zip(&other.slots).try_for_each(|(own, other)| own.copy_from(other))
    }
}

impl<B: Buffer, P: Copy> Store<B, P> {
    /// Creates a store without state (HEAL-1). `slots` names the optimizer's tensors. The state
    /// will be on `device`, which is `compute` or the host.
    pub fn fresh(placement: Placement, slots: &[&str], [device, compute]: [B::Device; 2]) -> Self {
        Self {
            placement,
            slots: slots.iter().map(ToString::to_string).collect(),
            device,
            compute,
            shard: Shard::WHOLE,
            only_saves: false,
            progress: None,
            download: None,
            tensors: Tensors::default(),
            spares: Spares::default(),
            checked: Checked::default(),
        }
    }

    /// The rules that divide the state into shards.
    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    /// The names of [`Tensors::slots`].
    pub fn slots(&self) -> &[String] {
        &self.slots
    }

    /// Where the rank's own shard is.
    pub fn device(&self) -> B::Device {
        self.device
    }

    /// The progress of the state, or `None` while fresh.
    pub fn progress(&self) -> Option<P> {
        self.progress
    }

    /// The shard held; of no meaning while fresh.
    pub fn shard(&self) -> Shard {
        self.shard
    }

    /// The elements of [`Self::shard`], one range for each bucket.
    pub fn held(&self) -> &Portion {
        self.tensors.weights.portion()
    }

    /// The part of [`Self::held`] that `rank` is responsible for. Replicas divide their shard.
    pub fn spoken_for(&self, mesh: Mesh, rank: usize) -> Portion {
        self.placement.cut(self.held(), mesh.copy(rank as u32), mesh.copies())
    }

    /// Its own shard and the spares; none while fresh.
    pub fn shards(&self) -> Vec<Shard> {
        let all = [self.shard].into_iter().chain(self.spares.shards());
        if self.progress.is_some() { all.collect() } else { Vec::new() }
    }

    /// [`Self::shards`] with their tensors.
    pub(crate) fn all(&mut self) -> Result<Vec<(Shard, &Tensors<B>)>> {
        let spares = self.spares.settled()?.iter().map(|(shard, tensors)| (*shard, tensors));
        let all = [(self.shard, &self.tensors)].into_iter().chain(spares);
        Ok(if self.progress.is_some() { all.collect() } else { Vec::new() })
    }

    /// Drops all state, which makes the rank fresh.
    pub fn clear(&mut self) {
        self.replace(self.shard, Tensors::default(), None);
    }

    /// Changes the state in place. If that fails the rank is fresh (HEAL-1).
    pub fn advance<E>(
        &mut self,
        progress: P,
        update: impl FnOnce(&mut Tensors<B>) -> Result<(), E>,
    ) -> Result<(), E> {
        (self.progress, self.download) = (None, None);
        update(&mut self.tensors)?;
        self.progress = Some(progress);
        Ok(())
    }

    /// Shrinks the rank's shard to `needed`, which must be a subset of it.
    pub fn narrow(&mut self, needed: Shard) -> Result<()> {
        if needed == self.shard {
            return Ok(());
        }
        let portions = self.placement.portions(needed); // `[trained, frozen]`
        if !portions[0].without(self.held()).is_empty()
            || !portions[1].without(self.tensors.base.portion()).is_empty()
        {
            return Err(Error::Shard { held: self.shard, needed });
        }
        let mut tensors = Tensors::zeros(&portions, self.slots.len(), self.device)?;
        tensors.copy_from(&self.tensors)?;
        self.replace(needed, tensors, self.progress);
        Ok(())
    }

    /// Frees the state, then lets `write` fill a zeroed one that is trusted up to `step`. If that
    /// fails the rank is fresh.
    pub fn rebuild<E: From<Error>>(
        &mut self,
        shard: Shard,
        (step, progress): (Step, P),
        write: impl FnOnce(&mut Tensors<B>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.clear();
        self.checked = Checked { trusted: step, overdue: true };
        let portions = self.placement.portions(shard);
        let mut tensors = Tensors::zeros(&portions, self.slots.len(), self.device)?;
        write(&mut tensors)?;
        self.replace(shard, tensors, Some(progress));
        Ok(())
    }

    /// One checksum for each of [`Self::shards`], to compare with its other holders (SDC-1).
    pub fn shard_checksums(&mut self, abort: &dyn Fn() -> bool) -> Result<Vec<Checksum>> {
        let checksum = |(shard, tensors): (Shard, &Tensors<B>)| {
            let mut value = 0_u64;
            for buffer in tensors.all().chain([&tensors.base]).flat_map(Sharded::buffers) {
                Error::poll(abort)?;
                value = B::word_sums(&buffer.pieces()?)?
                    .into_iter()
                    .fold(value, u64::wrapping_add_signed);
            }
            Ok(Checksum { order: STATE, slice: shard.index, value })
        };
        self.all()?.into_iter().map(checksum).collect()
    }

    pub(crate) fn replace(&mut self, shard: Shard, tensors: Tensors<B>, progress: Option<P>) {
        self.download = None;
        (self.shard, self.tensors, self.progress) = (shard, tensors, progress);
        self.spares = Spares::default();
        // The state is sound even if the memory stays cached.
        _ = B::release_cached_memory(B::HOST);
    }
}

/// Splits the parameters in `portion` into chunks of at most `max_elements`, or else one row.
pub fn row_chunks<'a>(
    layout: &'a Layout,
    portion: &'a Portion,
    max_elements: usize,
) -> impl Iterator<Item = (&'a Param, Slice)> {
    portion.slices(layout).flat_map(move |(param, slice)| {
        let row = param.row_elements();
        let chunk_rows = (max_elements / row).max(1);
        slice.rows.clone().step_by(chunk_rows).map(move |first| {
            let rows = first..slice.rows.end.min(first + chunk_rows);
            let elements = param.offset + rows.start * row..param.offset + rows.end * row;
            (param, Slice { param: slice.param, rows, elements })
        })
    })
}
