//! Why a worker, a node or a job ended.
//!
//! A [`FailureKind`] travels beside each message, from where the failure arises to where it is
//! decided on. The message is for the user only. [`legacy`] is the one place that parses it.

#[cfg(test)]
mod tests;
pub(crate) mod worker_errors;

use serde::{Deserialize, Serialize};

use crate::{
    NodeId,
    divergence::Divergence,
    state::Phase,
    unstable::{Event, JobState},
};

pub use crate::compat::legacy;

/// The class of a failure, on which decisions and exit codes depend. It is stored both by index and
/// by name, so variants are only appended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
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
    #[doc(hidden)]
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
            Self::NodeEvicted { node, incarnation, cause, .. }
            | Self::NodeRefused { node, incarnation, cause, .. } => {
                Some(state.removal_of(node, *incarnation, cause))
            }
            Self::JobFailed { why, .. } => Some(state.failure_of(why)),
            _ => None,
        }
    }
}

impl JobState {
    /// Why the job failed, if it has.
    #[must_use]
    pub fn failure(&self) -> Option<FailureKind> {
        let Phase::Failed { why, .. } = &self.phase else { return None };
        Some(self.failure_of(why))
    }

    /// Why the newest incarnation of a node was evicted or refused, if it was.
    #[must_use]
    pub fn removal(&self, name: &NodeId) -> Option<FailureKind> {
        let node = self.nodes.get(name)?;
        Some(self.removal_of(name, node.incarnation, node.fenced()?.0))
    }

    pub(crate) fn is_quarantined(&self, name: &NodeId) -> bool {
        self.removal(name) == Some(FailureKind::Quarantined)
    }
}
