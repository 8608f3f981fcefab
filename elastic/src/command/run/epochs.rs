//! The step at which a job has read its data `training.epochs` times (DATA-1).
//!
//! It follows from the position in the data, which every checkpoint holds. While the batch size
//! stays, each checkpoint gives the same answer, so nodes that start at different times agree.

use config::{Config, Start};
use datasets::TokenFile;

pub(super) fn last_step(config: &Config, epochs: f64, files: &[TokenFile], start: &Start) -> u64 {
    let training = &config.training;
    let seq_len = u64::from(training.seq_len);
    let samples = files.iter().map(|file| file.header().count.saturating_sub(1) / seq_len);
    let wanted = (epochs * samples.sum::<u64>() as f64).ceil();
    let datasets: Vec<u64> = files.iter().map(|file| file.fingerprint(seq_len)).collect();
    // Other trainers' checkpoints have no data position, so the count starts at step 0.
    let position = start.position().and_then(|at| Some((at.step, at.consumed(&datasets)?)));
    let (step, consumed) = position.unwrap_or_default();
    let left = ((wanted - consumed as f64) / training.global_batch_size as f64).ceil();
    // Skipped batches move the position, but take no steps off the job.
    (step as f64 + left + start.skipped_before(step) as f64) as u64
}
