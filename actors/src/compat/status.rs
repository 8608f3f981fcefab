//! Converts the status that agents send, in the format of published releases, to the current types.

use job::{NodeId, health::NodeHealth, unstable::JobState};
use serde::{Serialize, Serializer};

use crate::agent::{Status as Released, WorkerStatus};

/// The job as one agent sees it. Only the type of `job` differs from the released `Status`.
#[derive(Clone, Debug, Serialize)]
pub struct Status {
    /// The answering node.
    pub node: NodeId,
    /// The agent's process ID.
    pub pid: u32,
    /// The node that leads, if one is known.
    pub leader: Option<NodeId>,
    /// Voters of the control group by node, as far as known.
    pub voters: Vec<String>,
    /// Microseconds until this node's lease ends; negative when it has.
    pub lease_micros: i64,
    /// What the leading node waits for.
    pub waiting: Option<String>,
    /// The newest step of each worker of this node: slot, process, rank, step.
    pub workers: Vec<WorkerStatus>,
    /// The replicated state, without its secrets.
    #[serde(serialize_with = "serialize_released")]
    pub job: JobState,
    /// What this node's workers know about redundancy and slow ranks.
    pub health: NodeHealth,
}

impl From<Released> for Status {
    fn from(status: Released) -> Self {
        let Released { node, pid, leader, voters, lease_micros, waiting, workers, job, health } =
            status;
        let job = JobState::from(&job);
        Self { node, pid, leader, voters, lease_micros, waiting, workers, job, health }
    }
}

fn serialize_released<S: Serializer>(job: &JobState, serializer: S) -> Result<S::Ok, S::Error> {
    job.to_released().serialize(serializer)
}
