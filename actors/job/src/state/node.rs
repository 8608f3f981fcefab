//! A node's entry in the replicated state. A *fenced* node is one that was evicted or refused.

use std::net::SocketAddr;

use job_types::{Incarnation, StoreId};

use super::Standing;
use crate::{failure::FailureKind, spec::JobSpec};

/// What the job knows of the node with one name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// The ID of its Raft store.
    pub store: StoreId,
    /// The number of its agent's latest start.
    pub incarnation: Incarnation,
    /// The random ID that the agent chose at that start.
    pub boot: u64,
    /// Where it was last seen.
    pub address: SocketAddr,
    /// Device slots.
    pub slots: u32,
    /// Its agent's process ID.
    pub pid: u32,
    /// Whether it is active, leaving, evicted or refused.
    pub standing: Standing,
    /// Whether it computes the same bits as the others.
    pub arithmetic: Arithmetic,
    /// It was repeatedly lost soon after joining, and stands by until a plan includes it again.
    pub held_back: bool,
    /// The latest eviction or refusal. It outlasts the incarnation.
    pub(crate) removal: Option<(Incarnation, FailureKind)>,
    /// The latest incarnation that had a preemption notice.
    pub(crate) preempted: Option<Incarnation>,
}

impl Node {
    /// Whether the node is a member: neither evicted nor refused.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.fenced().is_none()
    }

    /// The reason why the node was removed, and whether it was refused. `None` for a member.
    #[must_use]
    pub fn fenced(&self) -> Option<(&str, bool)> {
        self.standing.fenced()
    }

    /// Evicts or refuses its newest incarnation.
    pub(super) fn fence(&mut self, standing: Standing, kind: FailureKind) {
        self.standing = standing;
        self.removal = Some((self.incarnation, kind));
    }

    /// Whether its latest removal, of any incarnation, was of this kind.
    pub(crate) fn was_removed_for(&self, kind: FailureKind) -> bool {
        self.removal.is_some_and(|(_, removed)| removed == kind)
    }
}

/// How a node's results compare with those of the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arithmetic {
    /// No difference is known.
    Matches,
    /// Its canary digest differs, which a job without exact arithmetic allows.
    Tolerated,
    /// A failed integrity check has named it, without enough evidence to remove it (SDC-1).
    Suspect,
}

impl Arithmetic {
    /// The status of a member whose results differ. Only exact arithmetic has integrity checks.
    pub(crate) fn differing(spec: &JobSpec) -> Self {
        if spec.exact { Self::Suspect } else { Self::Tolerated }
    }
}
