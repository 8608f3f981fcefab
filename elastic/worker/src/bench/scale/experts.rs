//! Computes the largest training state of any rank, for DeepSeek-V3 with expert parallelism.

use anyhow::Result;

use super::{Cost, Scale};

/// DeepSeek's own expert-parallel degree.
const DEGREE: u32 = 64;
/// Float32 weights, gradients and both moments.
const BYTES_PER_ELEMENT: u64 = 16;

pub(super) fn measure(scale: &Scale) -> Result<Cost> {
    let ranks = scale.mesh.ranks();
    let degree = DEGREE.min(1 << ranks.trailing_zeros());
    let keys = [
        "--model.name=deepseek_v3".to_owned(),
        "--model.flavor=671B".to_owned(),
        // Its document masks would need a dataset.
        "--model.attn_mask_type=causal".to_owned(),
        format!("--parallelism.expert_parallel_degree={degree}"),
    ];
    let scale = Scale::new(ranks, &keys)?;
    let engine = scale.engine()?;
    let elements =
        (0..ranks).map(|rank| engine::bench::elements_of(&engine, scale.mesh.shard(rank)) as u64);
    Ok(Cost { memory: elements.max().map(|most| BYTES_PER_ELEMENT * most), ..Cost::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fullest_of_1024_ranks_has_its_even_share() {
        let cost = Scale::new(1024, &[]).and_then(|scale| measure(&scale)).expect("a mesh");
        let even = BYTES_PER_ELEMENT * 671_026_419_200 / 1024;
        assert!(cost.memory.is_some_and(|most| most.abs_diff(even) < even / 100), "{cost:?}");
    }
}
