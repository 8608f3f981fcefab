//! Why a worker, a node or a job ended.
//!
//! A [`FailureKind`] travels beside each message, from where the failure arises to where it is
//! decided on. The message is for the user only.

#[cfg(test)]
mod tests;
pub(crate) mod worker_errors;

use job_types::{Incarnation, NodeId, divergence::Divergence};
use serde::{Deserialize, Serialize};

use crate::{
    state::{JobState, Phase},
    vocabulary::Event,
};

/// The class of a failure, on which decisions and exit codes depend. It is stored both by index and
/// by name, so variants are only appended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// Gets no special treatment. A worker's failure of this kind evicts its node.
    #[default]
    Other,
    /// The loss or gradient stayed non-finite. Fails the job (DIV-1).
    Diverged(Divergence),
    /// The user's script is at fault. Fails the job.
    Script,
    /// Samples cannot be read or recorded. The training state is intact, and the node hands it
    /// over before it exits (STOP-1).
    Data,
    /// An integrity check outvoted the node. Its machine stays refused (SDC-1).
    Quarantined,
    /// The node computes another canary digest than the job (CG).
    CanaryMismatch,
    /// The node's tensor connections kept breaking (LS-2).
    BrokenLinks,
    /// The node left as it was asked to.
    Left,
    /// The node exited because the job stopped (RES-1).
    JobStopped,
    /// A worker died or hung by itself. Counts against `elastic.max_node_failures`.
    Crashed,
    /// The node failed its health check, and is excluded until one passes.
    Unhealthy,
    /// The node's health check gave no result. It is excluded until one passes.
    Unchecked,
    /// The node stopped responding, and may still be alive (GRAY-1).
    Silent,
    /// A GPU had an error that a later health check would not find again. The node is excluded.
    GpuFault,
}

impl FailureKind {
    /// The non-finite steps, if training diverged.
    #[must_use]
    pub fn divergence(self) -> Option<Divergence> {
        match self {
            Self::Diverged(divergence) => Some(divergence),
            _ => None,
        }
    }

    /// Whether a worker's failure is the job's, and not that of its node.
    pub(crate) fn fails_job(self) -> bool {
        matches!(self, Self::Diverged(_) | Self::Script)
    }
}

impl Event {
    /// The kind of an eviction, a refusal or a job failure that led to `state`.
    #[must_use]
    pub fn failure_kind(&self, state: &JobState) -> Option<FailureKind> {
        match self {
            Self::NodeEvicted { node, incarnation, .. }
            | Self::NodeRefused { node, incarnation, .. } => {
                Some(state.removal_of(node, *incarnation))
            }
            Self::JobFailed { .. } => Some(state.failure.unwrap_or_default()),
            _ => None,
        }
    }
}

impl JobState {
    /// Why the job failed, if it has.
    #[must_use]
    pub fn failure(&self) -> Option<FailureKind> {
        matches!(self.phase, Phase::Failed { .. }).then(|| self.failure.unwrap_or_default())
    }

    /// Why the newest incarnation of a node was evicted or refused, if it was.
    #[must_use]
    pub fn removal(&self, name: &NodeId) -> Option<FailureKind> {
        let node = self.nodes.get(name)?;
        (!node.is_live()).then(|| self.removal_of(name, node.incarnation))
    }

    fn removal_of(&self, name: &NodeId, incarnation: Incarnation) -> FailureKind {
        match self.nodes.get(name).and_then(|node| node.removal) {
            Some((removed, kind)) if removed == incarnation => kind,
            _ => FailureKind::Other,
        }
    }

    pub(crate) fn is_quarantined(&self, name: &NodeId) -> bool {
        self.removal(name) == Some(FailureKind::Quarantined)
    }
}
