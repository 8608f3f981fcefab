//! What is fixed when a job is founded.

use job_types::{JobId, Step};
use layouts::Sharding;
use layouts::mesh::Parallel;
use serde::{Deserialize, Serialize};

/// The [`JobSpec::total_steps`] of a job whose script decides when it ends, and saves its own
/// checkpoints.
pub const SELF_MANAGED: Step = Step((1 << 53) - 1);

/// The frozen facts of a job: part of the founding state, the same on every
/// node for ever.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// Identity of the job.
    pub job: JobId,
    /// The full configuration as JSON, handed to every node and worker.
    pub config: String,
    /// SHA-256 over the keys that define the trajectory.
    pub config_digest: [u8; 32],
    /// Fewest nodes that train; below it the job waits.
    pub min_nodes: u32,
    /// Most nodes that train; further ones stand by.
    pub max_nodes: u32,
    /// Configured global batch in micro-batches; `None` takes
    /// [`Parallel::micro_batches`] of the first plan and freezes it (DATA-2).
    pub micro_batches: Option<u32>,
    /// The step after which the job is finished.
    pub total_steps: Step,
    /// Spread of the training state.
    pub sharding: Sharding,
    /// What is asked of the mesh.
    pub parallel: Parallel,
    /// Incidents without a committed step between them before the job fails.
    pub max_failures: u32,
    /// Nodes that leave, preempted or drained, without a committed step between them
    /// before the job fails.
    pub max_preemptions: u32,
    /// Whether all nodes have to compute the same bits (TRAJ-1): one that does not
    /// is refused; otherwise it only is recorded.
    pub exact: bool,
    /// Whether checkpoints are saved.
    pub checkpoints: bool,
    /// Committed checkpoints to keep; 0 keeps all.
    pub keep_latest_k: u32,
    /// Whether tensors that leave a machine are encrypted.
    pub encrypt_tensors: bool,
    /// The job's certificate authority, key included, as PEM: joining works
    /// after the founder is gone (CG).
    pub authority: String,
    /// What a joiner has to prove that it knows.
    pub join_secret: String,
}

#[cfg(test)]
impl JobSpec {
    /// A small job without anything special.
    pub(crate) fn plain() -> Self {
        Self {
            job: JobId(uuid::Uuid::nil()),
            config: String::new(),
            config_digest: [0; 32],
            min_nodes: 1,
            max_nodes: 16,
            micro_batches: Some(8),
            total_steps: Step(1),
            sharding: Sharding::Replicated,
            parallel: Parallel::default(),
            max_failures: 5,
            max_preemptions: 1_000,
            exact: true,
            checkpoints: true,
            keep_latest_k: 2,
            encrypt_tensors: false,
            authority: String::new(),
            join_secret: String::new(),
        }
    }
}
