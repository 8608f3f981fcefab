//! Why a member of the job does not train, and the one test of whether the job can spare it.

use job_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::state::{JobState, Node};

/// A node without a rank, as `elastic status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// Its ID.
    pub node: NodeId,
    /// One word for programs, such as `slow_link`.
    pub cause: String,
    /// The reason, for the user. It does not name the node.
    pub reason: String,
}

impl JobState {
    /// Whether these nodes, each with its worker count, can form a mesh (LIVE-1). A node counts
    /// towards `min_nodes` if it could take part in a mesh, even if it stands by.
    pub(crate) fn is_enough<'a>(&self, nodes: impl Iterator<Item = (&'a Node, u32)>) -> bool {
        // A team is the smallest part of a mesh: context-parallel times tensor-parallel ranks.
        let team_size = self.spec.parallel.team();
        let mut usable_nodes = 0;
        let mut ranks = 0;
        for (node, workers) in nodes {
            usable_nodes += u32::from(workers >= node.slots.min(team_size));
            ranks += workers;
        }
        usable_nodes >= self.spec.min_nodes.max(1)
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
