//! Whether a machine has memory for peer copies, and what they cost.

use common::machine;
use job::{
    NodeId,
    estimate::Run,
    mesh::Mesh,
    peers::{Host, Partners},
};

use super::{Config, schema::PeerCopies};

/// The part of host memory that estimated needs may take under `auto`.
const USABLE: f64 = 0.8;

/// Bytes for each rank that holds a copy.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyCost {
    /// Weights, moments and gradient.
    pub memory: f64,
    /// An old and a new copy, during a resharding.
    pub peak: f64,
    /// The gradient, in each step.
    pub traffic: f64,
}

impl CopyCost {
    fn of(run: &Run, mesh: Mesh, frozen: f64) -> Self {
        let state = run.offloaded_bytes(mesh);
        Self {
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
            PeerCopies::On => u32::MAX,
            PeerCopies::Auto => {
                let (run, frozen) = (self.trained_cost(mesh)?, self.frozen(mesh));
                // The rank's own new shard may pass through host memory too.
                let mut needs = CopyCost::of(&run, mesh, frozen.shard).peak
                    + run.offloaded_bytes(mesh)
                    + frozen.shard;
                needs += self.host_parts(&run, mesh).iter().map(|(_, size)| size).sum::<f64>();
                if !self.uses_gpus() {
                    needs += frozen.added_to(run.memory(mesh), 1).total();
                }
                (machine::memory().unwrap_or(0) as f64 * USABLE / needs) as u32
            }
        };
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Ok(Host { node, domain: self.elastic.failure_domain.clone(), machine, capacity })
    }

    /// The cost of peer copies on equal nodes with enough memory; `None` if there would be none.
    pub fn copy_cost(&self, run: &Run, mesh: Mesh) -> Option<CopyCost> {
        if self.elastic.peer_copies == PeerCopies::Off {
            return None;
        }
        let host = |rank: u32| {
            let node = NodeId::new(format!("n{}", rank / self.elastic.nproc_per_node)).ok()?;
            Some(Host { node, domain: None, machine: String::new(), capacity: u32::MAX })
        };
        let hosts: Vec<Host> = (0..mesh.ranks()).filter_map(host).collect();
        (!Partners::assign(mesh, &hosts).is_empty())
            .then(|| CopyCost::of(run, mesh, self.frozen(mesh).shard))
    }
}
