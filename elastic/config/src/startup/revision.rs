//! `job.revision`: a job keeps the arithmetic that it began with (TRAJ-1).
//!
//! The key is outside the configuration's digest, so that nodes which leave it out can join. They
//! take the job's value, and so does a restart.

use datasets::unstable::Compaction;

use super::Start;
use crate::Config;

/// The revision of jobs that record none.
const FIRST: u32 = 1;
const CURRENT: u32 = 2;

impl Config {
    /// The revision of a job with this stored configuration.
    #[must_use]
    pub fn revision(&self) -> u32 {
        self.job.revision.unwrap_or(FIRST)
    }

    /// How padding is removed from micro-batches of examples. `None` in revision 1, which keeps it.
    #[must_use]
    pub fn compaction(&self) -> Option<Compaction> {
        (self.revision() > FIRST).then(|| {
            let seq_len = self.training.seq_len as usize;
            let sequences = self.micro_batch_size() as usize;
            let expert_groups = self.expert_batches() as usize;
            let ranks_per_stage = self.parallel().team() as usize;
            let context_degree = self.parallelism.context_parallel_degree as usize;
            Compaction::new(seq_len, sequences, expert_groups, ranks_per_stage, context_degree)
        })
    }

    /// Whether a new job records a revision. A custom worker may not know the key.
    fn has_revisions(&self) -> bool {
        !self.is_script() && self.elastic.worker_bin.is_none()
    }
}

impl Start {
    /// `config` with the revision that its job records.
    #[must_use]
    pub fn with_revision(&self, config: &Config) -> Config {
        let recorded = match self.earlier_job() {
            Some(earlier_config) => earlier_config.job.revision,
            None => config.has_revisions().then_some(CURRENT),
        };
        let mut config = config.clone();
        config.job.revision = config.job.revision.or(recorded);
        config
    }
}
