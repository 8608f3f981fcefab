//! Tells the cost model the sizes and FLOPs of the matrices that Muon orthogonalizes.

use job_types::optimizer::ParamGroup;
use layouts::cost::Muon;
use settings::{Config, schema::Algorithm};

use crate::model;

/// Each cost is `[sum over all matrices, largest matrix]`. `None` with another optimizer.
pub(crate) fn muon_costs(config: &Config) -> Option<Muon> {
    let elements = muon_cost(config, |m, n| m * n)?;
    // A Newton-Schulz iteration has two matmuls with the matrix, and squares the Gram matrix.
    let flops = muon_cost(config, |m, n| 4.0 * m * m * n + 2.0 * m * m * m)?;
    Some(Muon { elements, flops: flops.map(|of| of * f64::from(config.optimizer.muon_ns_steps)) })
}

/// The sum and the maximum of `cost(shorter side, longer side)` over Muon's matrices.
fn muon_cost(config: &Config, cost: fn(f64, f64) -> f64) -> Option<[f64; 2]> {
    let outline =
        (config.optimizer.name == Algorithm::Muon).then(|| model::trained_outline(config))?;
    let (params, groups) = (outline.ok()?.parameters(), config.optimizer.groups().ok()?);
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
