//! Device and host memory of a rank that trains on a GPU.
//!
//! Only tensors are counted: the CUDA context, NCCL's buffers, library workspaces and
//! fragmentation come on top.

use super::{F32, Memory, Run};
use crate::{mesh::Mesh, recompute::Keeps};

/// The settings that change what a GPU holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GpuOptions {
    /// Master weights and moments stay on the host.
    pub cpu_offload: bool,
    /// Gradients accumulate in one running sum instead of in tree order.
    pub fast_reduction: bool,
}

impl Run {
    /// What the fullest GPU holds at its peak.
    #[must_use]
    pub fn gpu_memory(&self, mesh: Mesh, options: GpuOptions) -> Memory {
        let peaks = (0..mesh.stages).flat_map(|stage| self.gpu_peaks(mesh, stage, options));
        peaks.max_by(|a, b| a.total().total_cmp(&b.total())).unwrap_or_default()
    }

    /// Host bytes of a rank's master weights and both moments, with CPU offload.
    #[must_use]
    pub fn offloaded_bytes(&self, mesh: Mesh) -> f64 {
        let stages = (0..mesh.stages).map(|stage| self.units(mesh, stage).iter().sum());
        3.0 * F32 * stages.fold(0.0, f64::max) / f64::from(mesh.cuts())
    }

    /// Host bytes in which a rank stages its part of a checkpoint. Replicas split the work.
    #[must_use]
    pub fn staging_bytes(&self, mesh: Mesh) -> f64 {
        self.offloaded_bytes(mesh) / f64::from(mesh.copies())
    }

    /// Memory at the start and at the end of a backward pass, which frees activations as it
    /// allocates gradients.
    fn gpu_peaks(&self, mesh: Mesh, stage: u32, options: GpuOptions) -> [Memory; 2] {
        let units = self.units(mesh, stage);
        let (all, largest) = (units.iter().sum::<f64>(), units.iter().copied().fold(0.0, f64::max));
        let (held, compute) = (all / f64::from(mesh.cuts()), f64::from(self.compute_bytes));
        let scatters = self.sharding.cuts_gradients() && mesh.cuts() > 1;
        // Elements of one partial sum, and bytes per element of a reduction's buffers.
        let (sum, in_flight) = match (scatters, options.fast_reduction) {
            (true, false) => (held * f64::from(mesh.context), 2.0 * compute),
            (true, true) => (held, F32),
            (false, false) if mesh.degree() > 1 => (all, 2.0 * F32),
            (false, _) => (all, 0.0),
        };
        // The tree holds a partial sum for each set bit in its count of micro-batches.
        let per_turn = if scatters { mesh.shards } else { 1 };
        let sums =
            (0..self.turns(mesh)).map(|turn| (turn * per_turn).count_ones()).max().unwrap_or(0);
        let sums = if options.fast_reduction { sums.min(1) } else { sums };
        let start = Memory {
            weights: self.weights(mesh, &units, options.cpu_offload),
            optimizer: if options.cpu_offload { 0.0 } else { 2.0 * F32 * held },
            gradients: F32 * sum * f64::from(sums),
            activations: self.activations(mesh, stage),
        };
        let end = Memory {
            gradients: F32 * sum * f64::from(sums.max(1)) + (compute + in_flight) * largest,
            activations: compute * self.tokens(mesh) * self.model.kept(Keeps::All, mesh.tensor),
            ..start
        };
        [start, end]
    }
}
