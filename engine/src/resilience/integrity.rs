//! The check for silent data corruption (SDC-1).
//!
//! Every pipeline computes the same micro-batch, and ranks compare checksums of its activations and
//! gradients, and of the shards that several of them hold. Healthy devices give equal bits.

use std::{collections::BTreeMap, time::Instant};

use job_types::{
    Step,
    integrity::{Checksum, STATE},
};
use shards::{Buffer, policy::Context};
use tch::{Device, Kind, Tensor};
use transport::collective::Communicator;

use crate::{Engine, Error, device::Flat, model};

/// Partial checksums that are still on the device, by dataflow position ([`Checksum::order`]).
#[derive(Debug, Default)]
pub(crate) struct Checksums(BTreeMap<u32, Vec<Flat>>);

impl Checksums {
    /// Adds a forward result of virtual stage `part`. Positions count up, after the state's.
    pub(crate) fn forward(&mut self, part: u32, result: &Tensor) -> Result<(), model::Error> {
        self.add(STATE + 1 + part, &Flat::of(result)?)
    }

    /// Adds a backward result. Positions count down from the end, as the last stage runs first.
    pub(crate) fn backward(&mut self, part: u32, result: &Tensor) -> Result<(), model::Error> {
        self.add(u32::MAX - part, &Flat::of(result)?)
    }

    fn add(&mut self, order: u32, values: &Flat) -> Result<(), model::Error> {
        for piece in values.pieces()? {
            self.0.entry(order).or_default().push(piece.word_sum()?);
        }
        Ok(())
    }

    /// Totals each position on the host. Ranks with the same `slice` must get the same totals.
    pub(super) fn download(self, slice: u32) -> Result<Vec<Checksum>, model::Error> {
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
        self.open("check_integrity")?;
        shards::policy::check_integrity(self, &mut Context { comm, abort, deadline })
    }

    /// Notes that the state is being saved. If it is unchecked, a check becomes due before the next
    /// step, so that it runs before older checkpoints are deleted.
    pub fn note_save(&mut self) {
        let step = self.position();
        self.state.store.checked.note_save(step);
    }

    /// The micro-batch that all ranks recompute in a check at `step`.
    pub(crate) fn checked_micro_batch(&self, step: Step) -> u32 {
        (step.0 % u64::from(self.micro_batches(step))) as u32
    }

    pub(crate) fn checks_integrity(&self) -> bool {
        self.protection.check_interval > 0
    }
}

/// Fault injection: while set, one bit of each micro-batch's gradient is flipped.
pub fn flip_gradient_bits(engine: &mut Engine, flips: bool) {
    engine.flips_bits = flips;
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
