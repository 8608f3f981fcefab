//! Why a member of the job does not train, and the one test of whether the job can spare it.

use serde::{Deserialize, Serialize};

use crate::{
    NodeId,
    unstable::{JobState, Node},
};

/// A node without a rank, as `elastic status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Standby {
    /// Its ID.
    pub node: NodeId,
    /// One word for programs, such as `slow_link`.
    pub cause: String,
    /// The reason, for the user. It does not name the node.
    pub reason: String,
}

impl JobState {
    /// Whether these nodes, with so many workers each, are enough to train (LIVE-1). A node counts
    /// towards `min_nodes` if it could take part in a mesh, even if it stands by.
    pub(crate) fn is_enough<'a>(&self, nodes: impl Iterator<Item = (&'a Node, u32)>) -> bool {
        let team_size = self.spec.parallel.team();
        let mut counted = 0;
        let mut ranks = 0;
        for (node, workers) in nodes {
            counted += u32::from(workers >= node.slots.min(team_size));
            ranks += workers;
        }
        counted >= self.spec.min_nodes.max(1)
            && self.spec.parallel.fit(self.spec.sharding, ranks, self.micro_batches).is_some()
    }

    /// In the leader's status: the nodes that do not train.
    #[must_use]
    pub fn standbys(&self) -> &[Standby] {
        &self.standbys
    }

    /// Sets the standbys in the copy of the state that an agent reports. They are not replicated.
    pub fn report_standbys(&mut self, standbys: Vec<Standby>) {
        self.standbys = standbys;
    }
}
