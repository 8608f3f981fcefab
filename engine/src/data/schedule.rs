//! Schedules of the batch size and the dataset weights: lists of `(start step, value)` (DATA-1).
//!
//! The mesh is planned for the largest batch. A smaller one is divided among the same ranks, of
//! which some may then have no micro-batch, so a change needs no new generation.

use job_types::Step;
use layouts::stragglers::Workload;

use crate::{Config, Engine, config::Error};

/// The value after `step` steps, unless no entry has begun yet.
pub(super) fn current<T>(schedule: &[(u64, T)], step: Step) -> Option<&T> {
    schedule.iter().rfind(|(from, _)| *from <= step.0).map(|(_, value)| value)
}

pub(crate) fn check(config: &Config) -> Result<(), Error> {
    let (local, most) = (config.training.local_batch_size, config.training.global_batch_size);
    let fits = |size: u64| (1..=most as u64).contains(&size) && size.is_multiple_of(local as u64);
    match config.batch_sizes.iter().find(|(_, size)| !fits(*size)) {
        None => Ok(()),
        Some((step, size)) => Err(Error::Invalid {
            key: "training.batch_size_schedule",
            value: format!("{step}:{size}"),
            rule: format!("must be a multiple of {local}, from there up to {most}"),
        }),
    }
}

impl Engine {
    /// The number of sequences in the step after `step`.
    pub(crate) fn batch_size(&self, step: Step) -> u64 {
        let largest = self.config.training.global_batch_size as u64;
        current(&self.config.batch_sizes, step).copied().unwrap_or(largest)
    }

    /// The number of micro-batches in the step after `step`.
    pub(crate) fn micro_batches(&self, step: Step) -> u32 {
        (self.batch_size(step) / self.config.training.local_batch_size as u64) as u32
    }

    /// The total number of sequences in the `count` steps after `step`.
    pub(crate) fn sequences(&self, step: Step, count: u64) -> u64 {
        let end = step.0.saturating_add(count);
        let changes = self.config.batch_sizes.iter().map(|(from, _)| *from);
        let changes = changes.filter(|from| (step.0..end).contains(from));
        let spans = [step.0].into_iter().chain(changes.clone()).zip(changes.chain([end]));
        let span = |(from, to): (u64, u64)| self.batch_size(Step(from)).saturating_mul(to - from);
        spans.map(span).fold(0, u64::saturating_add)
    }

    /// Reassigns the micro-batches to the ranks if their number changes after `step`.
    pub(crate) fn follow_batch_size(&mut self, step: Step) {
        let (total, sharding) = (self.micro_batches(step), self.config.sharding);
        if let Some(parallel) = self.parallel.as_mut().filter(|of| of.shares.total() != total) {
            parallel.assign(Workload::even(parallel.mesh, sharding, total));
            if let Some(cluster) = &mut self.protection.cluster {
                cluster.rebalance_again(sharding, total);
            }
        }
    }
}
