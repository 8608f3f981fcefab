//! Device and host memory of a rank that trains on a GPU.
//!
//! Only tensors are counted: the CUDA context, NCCL's buffers, library workspaces and
//! fragmentation come on top.

use serde::{Deserialize, Serialize};

use super::{Estimator, F32, Memory};
use crate::mesh::Mesh;

/// The settings that change what a GPU holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuOptions {
    /// Master weights and moments stay on the host.
    pub cpu_offload: bool,
    /// Gradients accumulate in one running sum instead of in tree order.
    pub fast_reduction: bool,
}

impl Estimator {
    /// A lower bound on the highest GPU peak. It assumes one SM, for the least attention workspace.
    #[must_use]
    pub fn least_gpu_memory(&self, mesh: Mesh, options: GpuOptions) -> Memory {
        let mut least = self.clone();
        // Ranks that are short of memory all-reduce as if they were on one node.
        if !self.scatters(mesh) {
            least.node = mesh.ranks();
        }
        least.fullest(mesh, Some(options), 1)
    }

    /// Host bytes of a rank's master weights and both moments, with CPU offload.
    #[must_use]
    pub fn offloaded_bytes(&self, mesh: Mesh) -> f64 {
        3.0 * F32 * (0..mesh.stages).map(|stage| self.held(mesh, stage)).fold(0.0, f64::max)
    }

    /// Bytes of a rank's shard in float32: of its master weights, or of their gradient.
    pub(crate) fn float32_shard_bytes(&self, mesh: Mesh) -> f64 {
        self.offloaded_bytes(mesh) / 3.0
    }

    /// Host bytes in which a rank stages its part of a checkpoint. Replicas split the work.
    #[must_use]
    pub fn staging_bytes(&self, mesh: Mesh) -> f64 {
        self.offloaded_bytes(mesh) / f64::from(mesh.copies())
    }
}
