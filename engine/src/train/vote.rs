//! The vote on a step, which the engine shares with `elastic.fit`.

use layouts::{
    mesh::Mesh,
    shares::{TreeNode, cover},
};
pub use trajectory::vote::Verdict;
pub(crate) use trajectory::vote::{Ballot, Error};

use crate::Engine;

impl Engine {
    /// The nodes of the gradient norm's tree that `rank` of `mesh` computes, for benchmarks.
    #[doc(hidden)]
    #[must_use]
    pub fn norm_nodes(&self, mesh: Mesh, rank: u32) -> Vec<TreeNode> {
        let held = self.placement.portion(mesh.shard(rank));
        let portion = self.placement.cut(&held, mesh.copy(rank), mesh.copies());
        let nodes = |range| cover(self.layout.blocks_of(range), self.layout.blocks());
        portion.ranges().iter().flat_map(nodes).collect()
    }
}
