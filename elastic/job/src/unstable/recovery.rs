//! Which of a job's checkpoints are recovery checkpoints (CKPT-3).

use crate::state::JobState;

/// The staging names of the job's recovery checkpoints.
#[must_use]
pub fn marks(job: &JobState) -> &[String] {
    &job.ext().recovery
}

/// Replaces the [`marks`].
pub fn set_marks(job: &mut JobState, stages: Vec<String>) {
    job.ext_mut().recovery = stages;
}
