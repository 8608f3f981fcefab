//! Whether a machine has memory for peer copies, and what they cost.

use common::machine;
use job::{
    NodeId,
    estimate::Run,
    mesh::Mesh,
    peers::{Host, Partners, Policy},
};

use super::{Config, schema::PeerCopies};

/// Bytes for each rank that holds copies.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyCost {
    /// The copies that it holds.
    pub copies: u32,
    /// Weights, moments and gradient.
    pub memory: f64,
    /// The old and the new copies, during a resharding.
    pub peak: f64,
    /// The gradient, in each step.
    pub traffic: f64,
}

impl CopyCost {
    fn of(run: &Run, mesh: Mesh, frozen: f64, copies: u32) -> Self {
        let [state, frozen] =
            [run.offloaded_bytes(mesh), frozen].map(|one| one * f64::from(copies));
        Self {
            copies,
            memory: state * 4.0 / 3.0 + frozen,
            peak: (state + frozen) * 2.0,
            traffic: state / 3.0,
        }
    }
}

impl Config {
    /// Describes this machine to the other ranks of `mesh`.
    ///
    /// # Errors
    /// When the model cannot be described.
    pub fn host(&self, node: NodeId, mesh: Mesh) -> Result<Host, String> {
        let capacity = match self.elastic.peer_copies {
            PeerCopies::Off => 0,
            _ => self.cost_model(mesh)?.copy_capacity(mesh, machine::memory().unwrap_or(0)),
        };
        let machine = machine_name();
        Ok(Host { node, domain: self.elastic.failure_domain.clone(), machine, capacity })
    }

    /// How many copies this job keeps.
    pub fn peer_policy(&self) -> Policy {
        let mut policy = Policy::new(self.elastic.max_peer_copies, Vec::new());
        policy.required = self.elastic.peer_copies == PeerCopies::On;
        policy
    }

    /// The cost of peer copies on equal nodes with enough memory; `None` if there would be none.
    pub fn copy_cost(&self, run: &Run, mesh: Mesh) -> Option<CopyCost> {
        Some(CopyCost::of(run, mesh, self.frozen(mesh).shard, self.planned_copies(mesh)?))
    }

    /// The most copies that a rank holds on such nodes.
    #[doc(hidden)]
    pub fn planned_copies(&self, mesh: Mesh) -> Option<u32> {
        if self.elastic.peer_copies == PeerCopies::Off {
            return None;
        }
        let host = |rank: u32| {
            let node = NodeId::new(format!("n{}", rank / self.elastic.nproc_per_node)).ok()?;
            Some(Host { node, domain: None, machine: String::new(), capacity: u32::MAX })
        };
        let hosts: Vec<Host> = (0..mesh.ranks()).filter_map(host).collect();
        let partners = Partners::place(mesh, &hosts, &self.peer_policy());
        let copies = (0..mesh.ranks()).map(|rank| partners.shards(mesh, rank).count() - 1).max()?;
        (copies > 0).then_some(copies as u32)
    }
}

pub(super) fn machine_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
