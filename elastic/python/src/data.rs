//! Which samples each micro-batch has (DATA-1). Python fetches them.

use std::time::Instant;

use shards::transfer::all_gather;
use trajectory::permutation::Permutation;
use transport::collective::Communicator;

use crate::{
    control::gather,
    exceptions::Task,
    failure::failed,
    strategy::Strategy,
    trainer::{Progress, Result, ScriptTrainer},
};

/// The most bytes of stream positions or metrics that one rank may send in a step.
const MAX_SHARED_BYTES: usize = 16 << 20;

/// A stream's position in Python: `(stream number, (samples read, has ended, source state))`.
pub(crate) type Position = (u32, (u64, bool, Vec<u8>));

/// Python's `Order`.
#[derive(pyo3::FromPyObject)]
pub(crate) struct Order {
    /// Replaces `training.seed`.
    seed: Option<u64>,
    sequential: bool,
    /// The steps of an epoch, if each epoch starts a new step. The last step may be short.
    epoch_steps: Option<u64>,
    /// Python keeps the positions, and samples are only counted here.
    is_stream: bool,
    /// Micro-batches that loader workers may have ready.
    ahead: usize,
    /// The script's own sampler chooses the samples.
    has_sampler: bool,
}

impl<S: Strategy> ScriptTrainer<S> {
    pub(crate) fn global_batch(&self) -> u64 {
        u64::from(self.shares.total()) * u64::from(self.config.training.local_batch_size)
    }

    /// The position of the next step's first sample, after the batches that this step skips.
    pub(crate) fn cursor(&self) -> u64 {
        let Progress { step, samples, .. } = self.progress();
        let skips = self.config.training.skip_batches.0.iter().filter(|(at, _)| *at == step.0);
        let skipped_samples = skips.map(|(_, batches)| batches.wrapping_mul(self.global_batch()));
        skipped_samples.fold(samples, u64::wrapping_add)
    }

    /// Positions in an epoch, including those that its last step leaves empty.
    fn epoch_length(&self) -> u64 {
        self.order.epoch_steps.map_or(self.sizes.samples, |steps| steps * self.global_batch())
    }

    pub(crate) fn epochs_at(&self, cursor: u64) -> f64 {
        cursor as f64 / self.epoch_length().max(1) as f64
    }

    /// The sample indexes of a micro-batch of the next step. An epoch may end with few or none.
    pub(crate) fn samples(&self, micro_batch: u32) -> Result<Vec<u64>> {
        self.samples_after(0, micro_batch)
    }

    /// Like [`Self::samples`], for the step that comes `steps` after the next one.
    fn samples_after(&self, steps: u64, micro_batch: u32) -> Result<Vec<u64>> {
        if self.order.has_sampler {
            let batch = self.cursor() / self.global_batch();
            return Ok(self.replica.sample(batch, steps, micro_batch)?);
        }
        let size = u64::from(self.config.training.local_batch_size);
        let offset = steps * self.global_batch() + u64::from(micro_batch) * size;
        let first = self.cursor().wrapping_add(offset);
        let positions = (0..size).map(|row| first.wrapping_add(row));
        if self.order.is_stream {
            return Ok(positions.collect());
        }
        let seed = self.order.seed.unwrap_or(self.config.training.seed);
        let length = self.epoch_length();
        let sample = |at: u64| match self.order.sequential {
            true => at % length,
            false => Permutation::new(seed, at / length, self.sizes.samples).at(at % length),
        };
        Ok(positions.filter(|at| at % length < self.sizes.samples).map(sample).collect())
    }

    /// Tells the loader workers this rank's micro-batches, of the next step and some after it.
    pub(crate) fn prefetch(&self) -> Result<()> {
        let own = S::micro_batches(self);
        if self.order.ahead == 0 || own.is_empty() || self.failed.is_some() {
            return Ok(());
        }
        let next = self.progress().step.next().0;
        let steps = 0..=self.config.training.steps.saturating_sub(next);
        let upcoming = steps.flat_map(|later| own.iter().map(move |&index| (later, index)));
        // Beyond the next step, look at least one round ahead: it needs its micro-batches at once.
        let round = self.config.parallelism.fsdp_max_micro_batches.unwrap_or(1) as usize;
        let lookahead = self.order.ahead.max(round.min(own.len()));
        let upcoming: Vec<_> = upcoming
            .take(own.len() + lookahead)
            .map(|(later, index)| Ok((next + later, index, self.samples_after(later, index)?)))
            .collect::<Result<_>>()?;
        let (first, length) = (self.cursor(), self.epoch_length().max(1));
        let last = first.wrapping_add(self.global_batch() - 1);
        Ok(self.replica.prefetch(upcoming, (first / length, last / length))?)
    }

    /// Counts the items of the next step on all ranks, if the loss `accumulates`: such a loss
    /// divides by that count itself, as transformers' does by `num_items_in_batch`.
    pub(crate) fn count_items(
        &mut self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        if !self.accumulates {
            return Ok(());
        }
        self.prefetch()?;
        let step = self.progress().step.next().0;
        let mut own = Vec::new();
        for index in S::micro_batches(self) {
            own.extend(self.attempt(Task::Count { step, index, samples: self.samples(index)? }));
        }
        let all = all_gather(mesh, &self.failed.is_none().then_some(own), deadline);
        let Some(all) = all.map_err(failed)?.into_iter().collect::<Option<Vec<_>>>() else {
            // A rank's script has raised an exception. All ranks now agree on what to do about it.
            return self.settle(mesh, deadline);
        };
        self.scaling = self.replica.stage_counts(all.concat())?;
        Ok(())
    }

    /// Every rank learns the metrics of a loss that `accumulates`. Applying the step adds them up.
    pub(crate) fn share_metrics(
        &self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        let own: Vec<u8> = self.replica.take_metrics()?;
        let all = mesh.all_gather_bytes(&own, MAX_SHARED_BYTES, deadline)?;
        Ok(self.replica.stage_metrics(all)?)
    }

    /// Every rank learns where this step leaves each stream. Applying the step commits that.
    pub(crate) fn share_positions(
        &self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        if !self.order.is_stream {
            return Ok(());
        }
        let own: Vec<Position> = self.replica.stream_positions(S::micro_batches(self))?;
        let all = gather(&own, MAX_SHARED_BYTES, mesh, deadline)?;
        Ok(self.replica.stage_positions(all.into_iter().flatten().collect())?)
    }
}
