//! The memory and time that Muon needs between the backward pass and the vote.

use job::{
    estimate::{Memory, Rates, Run},
    mesh::Mesh,
    optimizer::ParamGroup,
    spec::Sharding,
};

use super::{Config, schema::Algorithm};

/// The elements that the engine packs for one round, unless a single matrix has more.
const ROUND_ELEMENTS: f64 = (64 << 20) as f64;
/// Bytes that the element-wise kernels move for each element, beyond those of AdamW.
const MOVED_BYTES: f64 = 135.0;

impl Config {
    /// `backward`, or what a rank holds while Muon computes its directions if that is more.
    pub(super) fn with_muon(&self, run: &Run, mesh: Mesh, backward: Memory) -> Memory {
        let Some((elements, largest)) = self.muon_cost(mesh, |m, n| m * n) else { return backward };
        let shard = run.offloaded_bytes(mesh) / 3.0;
        let is_released = run.sharding == Sharding::Zero3 && run.reshards;
        // The directions and a round in bfloat16, and two float32 copies of one matrix.
        let working = 2.0 * (elements + elements.min(ROUND_ELEMENTS).max(largest)) + 8.0 * largest;
        let muon = Memory {
            weights: if is_released { backward.weights.min(shard) } else { backward.weights },
            optimizer: backward.optimizer + working,
            gradients: shard,
            activations: 0.0,
        };
        if muon.total() > backward.total() { muon } else { backward }
    }

    /// Muon's seconds in a step, during which nothing else runs.
    pub(super) fn muon_seconds(&self, mesh: Mesh, peer_copies: u32, rates: &Rates) -> Option<f64> {
        let (elements, largest) = self.muon_cost(mesh, |m, n| m * n)?;
        // An iteration has two products with the matrix, and squares the Gram matrix.
        let (flops, most) = self.muon_cost(mesh, |m, n| 4.0 * m * m * n + 2.0 * m * m * m)?;
        let is_local = mesh.ranks() / mesh.copies() <= self.elastic.nproc_per_node;
        let link = if is_local { rates.nvlink } else { rates.network };
        Some(
            f64::from(self.optimizer.muon_ns_steps) * flops.max(most) / rates.matmul
                + MOVED_BYTES * elements / rates.memory
                + 4.0 * elements.max(largest) / link
                + 2.0 * elements * f64::from(peer_copies) / rates.network,
        )
    }

    /// A rank's share of the `cost` of Muon's matrices, and the largest cost of one. `cost` takes
    /// the shorter side first.
    fn muon_cost(&self, mesh: Mesh, cost: fn(f64, f64) -> f64) -> Option<(f64, f64)> {
        let outline = (self.optimizer.name == Algorithm::Muon).then(|| self.trained_outline())?;
        let (params, groups) = (outline.ok()?.parameters(), self.param_groups().ok()?);
        let names: Vec<_> = params.iter().map(|param| param.name.as_str()).collect();
        let (mut sum, mut largest) = (0.0, 0.0_f64);
        for (param, group) in params.iter().zip(ParamGroup::assign(&groups, &names).ok()?) {
            let is_weight = param.name.starts_with("layers.") && !param.name.ends_with("bias");
            if let [ref experts @ .., rows, columns] = param.shape[..]
                && is_weight
                && group.is_none_or(|group| group.muon)
            {
                let one = cost(rows.min(columns) as f64, rows.max(columns) as f64);
                sum += one * experts.iter().product::<usize>() as f64;
                largest = largest.max(one);
            }
        }
        Some((sum / f64::from(mesh.ranks() / mesh.copies()), largest))
    }
}
