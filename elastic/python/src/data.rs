//! Which samples each micro-batch has (DATA-1). Python fetches them.

use std::time::Instant;

use job::codec;
use shards::transfer::all_gather;
use trajectory::permutation::Permutation;
use transport::collective::Communicator;

use crate::{
    exceptions::Task,
    strategy::Strategy,
    trainer::{Progress, Result, ScriptTrainer, failed, fatal},
};

/// For the positions of one rank's streams, or its metrics.
const POSITIONS_LIMIT: usize = 16 << 20;

/// A stream's number, and its count of samples, whether it has ended, and its source's state.
pub(crate) type Position = (u32, (u64, bool, Vec<u8>));

/// Python's `Order`.
#[derive(pyo3::FromPyObject)]
pub(crate) struct Order {
    /// Replaces `training.seed`.
    seed: Option<u64>,
    sequential: bool,
    /// If each epoch starts a new step: its steps, of which the last may be short.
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

    /// The position of the next step's first sample.
    pub(crate) fn cursor(&self) -> u64 {
        let Progress { step, samples, .. } = self.progress();
        let skips = self.config.training.skip_batches.0.iter().filter(|skip| skip.0 == step.0);
        skips.fold(samples, |sum, skip| sum.wrapping_add(skip.1.wrapping_mul(self.global_batch())))
    }

    /// Positions in an epoch, including those that its last step leaves empty.
    fn epoch_length(&self) -> u64 {
        self.order.epoch_steps.map_or(self.sizes.samples, |steps| steps * self.global_batch())
    }

    pub(crate) fn epochs_at(&self, cursor: u64) -> f64 {
        cursor as f64 / self.epoch_length().max(1) as f64
    }

    /// Of a micro-batch of the next step. At the end of an epoch there may be few or none.
    pub(crate) fn samples(&self, micro_batch: u32) -> Result<Vec<u64>> {
        self.samples_after(0, micro_batch)
    }

    fn samples_after(&self, steps: u64, micro_batch: u32) -> Result<Vec<u64>> {
        if self.order.has_sampler {
            let batch = self.cursor() / self.global_batch();
            return Ok(self.replica.sample(batch, steps, micro_batch)?);
        }
        let (size, n) = (u64::from(self.config.training.local_batch_size), self.sizes.samples);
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
            false => Permutation::new(seed, at / length, n).at(at % length),
        };
        Ok(positions.filter(|at| at % length < n).map(sample).collect())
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
        // A round needs all of its micro-batches at once.
        let round = self.config.parallelism.fsdp_max_micro_batches.unwrap_or(1) as usize;
        let upcoming = upcoming.take(own.len() + self.order.ahead.max(round.min(own.len())));
        let upcoming: Vec<_> = upcoming
            .map(|(later, index)| Ok((next + later, index, self.samples_after(later, index)?)))
            .collect::<Result<_>>()?;
        Ok(self.replica.prefetch(upcoming)?)
    }

    /// Tells a loss that scales itself how many items each micro-batch of the next step has.
    pub(crate) fn count_items(
        &mut self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        if !self.accumulates {
            return Ok(());
        }
        self.prefetch()?;
        let (step, mut own) = (self.progress().step.next().0, Vec::new());
        for index in S::micro_batches(self) {
            own.extend(self.attempt(Task::Count { step, index, samples: self.samples(index)? }));
        }
        let all = all_gather(mesh, &self.failed.is_none().then_some(own), deadline);
        let Some(all) = all.map_err(failed)?.into_iter().collect::<Option<Vec<_>>>() else {
            return self.settle(mesh, deadline);
        };
        self.scaling = self.replica.stage_counts(all.concat())?;
        Ok(())
    }

    /// Every rank learns the metrics of that loss's micro-batches. Applying the step adds them up.
    pub(crate) fn share_metrics(
        &self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        let own: Vec<u8> = self.replica.take_metrics()?;
        let all = mesh.all_gather_bytes(&own, POSITIONS_LIMIT, deadline)?;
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
        let mut all = Vec::new();
        for bytes in mesh.all_gather_bytes(&codec::encode(&own), POSITIONS_LIMIT, deadline)? {
            all.extend(codec::decode::<Vec<Position>>(&bytes).map_err(fatal)?);
        }
        Ok(self.replica.stage_positions(all)?)
    }
}
