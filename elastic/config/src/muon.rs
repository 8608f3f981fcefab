//! Tells the cost model the sizes and FLOPs of the matrices that Muon orthogonalizes.

use job_types::optimizer::ParamGroup;
use layouts::cost::Muon;

use super::{Config, schema::Algorithm};

impl Config {
    /// Each cost is `[sum over all matrices, largest matrix]`. `None` with another optimizer.
    pub(super) fn muon_costs(&self) -> Option<Muon> {
        let elements = self.muon_cost(|m, n| m * n)?;
        // A Newton-Schulz iteration has two matmuls with the matrix, and squares the Gram matrix.
        let flops = self.muon_cost(|m, n| 4.0 * m * m * n + 2.0 * m * m * m)?;
        Some(Muon { elements, flops: flops.map(|of| of * f64::from(self.optimizer.muon_ns_steps)) })
    }

    /// The sum and the maximum of `cost(shorter side, longer side)` over Muon's matrices.
    fn muon_cost(&self, cost: fn(f64, f64) -> f64) -> Option<[f64; 2]> {
        let outline = (self.optimizer.name == Algorithm::Muon).then(|| self.trained_outline())?;
        let (params, groups) = (outline.ok()?.parameters(), self.param_groups().ok()?);
        let names: Vec<_> = params.iter().map(|param| param.name.as_str()).collect();
        let (mut sum, mut largest) = (0.0, 0.0_f64);
        for (param, group) in params.iter().zip(ParamGroup::assign(&groups, &names).ok()?) {
            let name = &param.name;
            let is_block_weight = name.starts_with("layers.") && !name.ends_with("bias");
            if let [ref experts @ .., rows, columns] = param.shape[..]
                && is_block_weight
                && group.is_none_or(|group| group.muon)
            {
                let one = cost(rows.min(columns) as f64, rows.max(columns) as f64);
                sum += one * experts.iter().product::<usize>() as f64;
                largest = largest.max(one);
            }
        }
        Some([sum, largest])
    }
}
