//! Finds the global batch size of the earlier training, so that a job can keep it (DATA-2).

use settings::Config;

use super::{Earlier, Start, contents::Batch};

impl Start {
    /// The refusal of a job that would continue a checkpoint with a batch for its own ranks.
    pub const UNKNOWN_BATCH: &str = "the checkpoint's batch is not known: set \
        training.global_batch_size to that of the run that is continued";

    /// The global batch size of the earlier training, in sequences, if it is known.
    #[must_use]
    pub fn batch(&self, config: &Config) -> Option<u64> {
        let earlier = self.earlier()?;
        let job = earlier.job.as_ref();
        let configured = job.and_then(|job| u64::try_from(job.training.global_batch_size).ok());
        let size = u64::from(job.unwrap_or(config).micro_batch_size());
        let latest = earlier.micro_batches().map(|count| u64::from(count) * size);
        let mean = || self.mean_batch(config);
        match self {
            // A restart may have changed the batch since the checkpoint.
            Self::Resume(_) => configured.or(latest).or_else(mean),
            _ => earlier.recorded_batch(config).or_else(mean).or(configured).or(latest),
        }
    }

    fn mean_batch(&self, config: &Config) -> Option<u64> {
        let position = self.position()?;
        position.batch(config, self.skipped_before(position.step))
    }

    /// Says if a new job's [`Self::batch`] may not be that of its checkpoint's step.
    #[must_use]
    pub fn batch_warning(&self, config: &Config) -> Option<String> {
        if matches!(self, Self::Resume(_)) || self.earlier()?.recorded_batch(config).is_some() {
            return None;
        }
        let batch = self.batch(config)?;
        let source = match self.mean_batch(config) {
            Some(_) => "the mean of the steps so far",
            None => "by the earlier job's latest settings",
        };
        Some(format!(
            "continuing with {batch} sequences a step, {source}. If the checkpoint's step had \
             another batch, set training.global_batch_size"
        ))
    }

    /// The micro-batches that the job keeps while `training.global_batch_size` is unset.
    #[must_use]
    pub fn micro_batches(&self, config: &Config) -> Option<u32> {
        let earlier = self.earlier()?;
        if earlier.recorded.is_some() && matches!(self, Self::Resume(_) | Self::Adopt(_)) {
            return earlier.micro_batches();
        }
        // Initial weights fix no batch.
        if earlier.recorded.is_none() && self.position()?.step == 0 {
            return None;
        }
        let batch = u32::try_from(self.batch(config)?).ok()?;
        let size = config.micro_batch_size();
        batch.is_multiple_of(size).then_some(batch / size)
    }
}

impl Earlier {
    /// The global batch size of the checkpoint's step, if the ledger records it.
    fn recorded_batch(&self, config: &Config) -> Option<u64> {
        let Batch { micro_batches, size } = self.recorded?;
        // If the earlier job's configuration is lost, assume the current micro-batch size.
        let size =
            if self.job.is_some() { size? } else { size.unwrap_or(config.micro_batch_size()) };
        Some(u64::from(micro_batches) * u64::from(size))
    }

    fn micro_batches(&self) -> Option<u32> {
        self.recorded.map(|batch| batch.micro_batches)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use super::*;
    use crate::earlier::Position;

    fn config(local_batch_size: u32) -> Config {
        let mut config = Config::default();
        config.training.local_batch_size = local_batch_size;
        // Its tokens are not checked against its samples.
        config.sft.enable = true;
        config
    }

    #[test]
    fn data_2_a_new_job_keeps_the_sequences_of_its_checkpoint_or_warns() {
        // The earlier job's micro-batch size at the checkpoint and at its end, the samples of its
        // 100 steps, and the new job's size. Then its micro-batches, and whether it warns.
        for (sizes, samples, size, expected, warns) in [
            (Some((4, 4)), 1600, 4, Some(4), false),
            (Some((4, 4)), 1600, 2, Some(8), false),
            (Some((4, 4)), 1200, 4, Some(4), false),
            (Some((4, 4)), 1600, 3, None, false),
            (Some((4, 2)), 1200, 2, Some(8), false),
            (None, 1200, 4, Some(3), true),
            (None, 1201, 4, None, false),
        ] {
            let mut position = Position::default();
            position.step = 100;
            position.samples = Some(samples);
            let earlier = Earlier {
                job: sizes.map(|(_, latest)| config(latest)),
                recorded: sizes.map(|(size, _)| Batch { micro_batches: 4, size: Some(size) }),
                position: OnceLock::from(Some(position)),
                ..Earlier::default()
            };
            let mine = config(size);
            for start in [Start::Rollback(earlier.clone()), Start::Branch(earlier)] {
                let found = (start.micro_batches(&mine), start.batch_warning(&mine).is_some());
                assert_eq!(found, (expected, warns), "{sizes:?}, {samples} samples, size {size}");
            }
        }
    }
}
