//! The check for silent data corruption (SDC-1).
//!
//! Every pipeline computes the same micro-batch, and ranks compare checksums of its activations and
//! gradients, and of the shards that several of them hold. Healthy devices give equal bits.

use std::{collections::BTreeMap, time::Instant};

use job::{
    Step,
    integrity::{Checksum, Corruption, Mismatch, STATE},
};
use serde::{Deserialize, Serialize};
use tch::{Device, Kind, Tensor};
use transport::collective::{Communicator, Reduction};

use crate::{Engine, Error, device::Flat, model, state::transfer::Transfer};

/// How far a state is known to be sound. It moves between ranks with the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Checked {
    /// When a check last passed.
    pub(crate) trusted: Step,
    /// The next step has to be preceded by a check.
    pub(crate) overdue: bool,
}

impl Checked {
    pub(super) fn is_due(self, step: Step, interval: u64) -> bool {
        self.overdue || step.0.saturating_sub(self.trusted.0) >= interval
    }
}

/// Partial checksums that are still on the device, by [`Checksum::order`].
#[derive(Debug, Default)]
pub(crate) struct Checksums(BTreeMap<u32, Vec<Flat>>);

impl Checksums {
    /// Takes a result of the forward pass of virtual stage `part`.
    pub(crate) fn forward(&mut self, part: u32, result: &Tensor) -> Result<(), model::Error> {
        self.add(STATE + 1 + part, &Flat::of(result)?)
    }

    /// Takes a result of its backward pass.
    pub(crate) fn backward(&mut self, part: u32, result: &Tensor) -> Result<(), model::Error> {
        self.add(u32::MAX - part, &Flat::of(result)?)
    }

    fn add(&mut self, order: u32, values: &Flat) -> Result<(), model::Error> {
        for piece in values.pieces(values.device())? {
            self.0.entry(order).or_default().push(piece.word_sum()?);
        }
        Ok(())
    }

    fn download(self, slice: u32) -> Result<Vec<Checksum>, model::Error> {
        let total = |(order, sums): (u32, Vec<Flat>)| {
            let sums = Flat::concat(&sums, Kind::Int64, Device::Cpu)?.to_device(Device::Cpu)?;
            let value =
                sums.values::<i64>().iter().fold(0_u64, |all, sum| all.wrapping_add_signed(*sum));
            Ok(Checksum { order, slice, value })
        };
        self.0.into_iter().map(total).collect()
    }
}

impl Engine {
    /// Compares all ranks, unless they have passed a check at this step. They call it together.
    ///
    /// # Errors
    /// As [`Self::prepare`]. A mismatch aborts the generation: every rank drops its state, and
    /// [`Self::health`] has the finding.
    pub fn check_integrity(
        &mut self,
        comm: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<(), Error> {
        let step = self.open("check_integrity")?;
        if !self.checks_integrity() || self.cluster.is_none() || !self.state.checked.is_due(step, 1)
        {
            return Ok(());
        }
        let mut own = self.state_checksums(abort)?;
        let (mesh, rank, token) = (self.place()?.mesh, comm.rank(), comm.token());
        if mesh.degree() > 1 {
            let checksums =
                self.recompute(self.checked_micro_batch(step), comm, abort, deadline)?;
            comm.synchronize(deadline)?;
            own.extend(checksums.download((rank % mesh.team()) as u32)?);
        }
        let all = Transfer::new(comm, self.config.device.torch(), deadline).all_gather(&own)?;
        let nodes = self.cluster.iter().flat_map(|cluster| &cluster.hosts).map(|host| &host.node);
        let Some(mismatch) = Mismatch::find(nodes.zip(&all)) else {
            self.state.checked = Checked { trusted: step, overdue: false };
            return Ok(());
        };
        let corruption = Corruption { token, step, trusted: self.state.checked.trusted, mismatch };
        tracing::error!("{corruption}");
        (self.corruption, self.cluster) = (Some(corruption), None);
        self.state.clear();
        Err(model::Error::Aborted.into())
    }

    /// Notes that the state is being saved. If it is unchecked, a check precedes the next step, and
    /// so the deletion of older checkpoints.
    pub fn note_save(&mut self) {
        self.state.checked.overdue |= self.position() != Some(self.state.checked.trusted);
    }

    /// Fault injection: while set, one bit of each micro-batch's gradient is flipped.
    #[doc(hidden)]
    pub fn flip_gradient_bits(&mut self, flips: bool) {
        self.flips_bits = flips;
    }

    /// The micro-batch that all ranks recompute in a check at `step`.
    pub(crate) fn checked_micro_batch(&self, step: Step) -> u32 {
        (step.0 % u64::from(self.config.micro_batches())) as u32
    }

    pub(crate) fn checks_integrity(&self) -> bool {
        self.options.sdc_check_interval > 0 && self.options.reduction == Reduction::Ordered
    }

    fn state_checksums(&mut self, abort: &dyn Fn() -> bool) -> Result<Vec<Checksum>, Error> {
        let has_copies = self.cluster.as_ref().is_some_and(|cluster| !cluster.partners.is_empty());
        let mut all = Vec::new();
        if self.place()?.mesh.copies() == 1 && !has_copies {
            return Ok(all);
        }
        for (shard, tensors) in self.state.all()? {
            let mut checksums = Checksums::default();
            for buffer in
                tensors.all().into_iter().chain([&tensors.base]).flat_map(|tensor| tensor.buffers())
            {
                model::Error::poll(abort)?;
                checksums.add(STATE, buffer)?;
            }
            all.extend(checksums.download(shard.index)?);
        }
        Ok(all)
    }
}

/// A copy of `gradient` with one bit of its first element flipped.
pub(crate) fn flip_bit(gradient: &Tensor) -> Result<Tensor, model::Error> {
    let copy = gradient.f_empty_like()?;
    let mut values = Flat::of(&copy)?;
    values.copy_from(&Flat::of(gradient)?)?;
    let mut first = values.slice(0..1)?.to_device(Device::Cpu)?;
    let bytes = first.bytes_mut();
    bytes[bytes.len() / 2] ^= 1;
    values.slice(0..1)?.copy_from(&first)?;
    Ok(copy)
}
