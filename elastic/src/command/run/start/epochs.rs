//! The step at which a job has read its data `training.epochs` times (DATA-1).
//!
//! It follows from the position in the data, which every checkpoint holds. While the batch size
//! stays, each checkpoint gives the same answer, so nodes that start at different times agree.

use datasets::TokenFile;
use settings::Config;
use startup::{Resolved, Start};

use super::dataset;

pub(crate) fn last_step(config: &Config, epochs: f64, files: &[TokenFile], start: &Start) -> u64 {
    let count = Epochs::new(config, files, start);
    let left = (((epochs * count.samples).ceil() - count.consumed) / count.batch).ceil();
    (count.step + left) as u64
}

/// Converts between steps and passes over the data.
pub(crate) struct Epochs {
    /// The samples of an epoch, and of a step.
    samples: f64,
    batch: f64,
    /// By `step`, the job had read `consumed` samples.
    step: f64,
    consumed: f64,
}

impl Epochs {
    /// `None` unless the job has `training.epochs`.
    pub(crate) fn of(resolved: &Resolved) -> Option<Self> {
        resolved.config.training.epochs?;
        let corpus = dataset::open(&resolved.config).ok()?;
        Some(Self::new(&resolved.config, corpus.train.files(), &resolved.start()))
    }

    fn new(config: &Config, files: &[TokenFile], start: &Start) -> Self {
        let seq_len = u64::from(config.training.seq_len);
        let samples = files.iter().map(|file| file.header().count.saturating_sub(1) / seq_len);
        let datasets: Vec<u64> = files.iter().map(|file| file.fingerprint(seq_len)).collect();
        // Other trainers' checkpoints have no data position, so the count starts at step 0.
        let position = start.position().and_then(|at| Some((at.step, at.consumed(&datasets)?)));
        let (step, consumed) = position.unwrap_or_default();
        Self {
            samples: samples.sum::<u64>() as f64,
            batch: config.training.global_batch_size as f64,
            // Skipped batches move the position, but take no steps off the job.
            step: step as f64 + start.skipped_before(step) as f64,
            consumed: consumed as f64,
        }
    }

    /// The passes that are complete after `step`.
    pub(crate) fn at(&self, step: u64) -> f64 {
        (self.consumed + (step as f64 - self.step) * self.batch) / self.samples
    }
}
