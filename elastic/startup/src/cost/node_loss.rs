//! Warns when losing one node would cost much more than that node's share of the speed.

use settings::Config;

/// A job is warned if it would lose this fraction of its speed beyond the lost node's share.
const TOLERATED: f64 = 0.1;
/// Jobs with fewer nodes are not warned: one node is a large share anyway.
const MIN_GPU_NODES: u32 = 4;
const MIN_CPU_NODES: u32 = 16;

/// What losing one of `nodes` nodes with `ranks` ranks in all would cost a job of so many
/// `micro_batches`, and which batch sizes avoid that; `None` if it is near the node's share.
pub fn node_loss_warning(
    config: &Config,
    nodes: u32,
    ranks: u32,
    micro_batches: u32,
) -> Option<String> {
    let min_nodes = if config.uses_gpus() { MIN_GPU_NODES } else { MIN_CPU_NODES };
    if config.is_script() || nodes < min_nodes {
        return None;
    }
    let fit = |ranks, count| config.parallel().fit(config.sharding(), ranks, Some(count));
    // For `count` micro-batches: the loss of speed, the lost ranks' share, and the busiest
    // rank's micro-batches (turns) before and after. A pipeline adds `stages - 1` idle turns.
    let loss = |count: u32| {
        let (before, after) = (fit(ranks, count)?, fit(ranks - ranks.div_ceil(nodes), count)?);
        let turns = [before, after].map(|mesh| count.div_ceil(mesh.degree()));
        let [old, new] = turns.map(|turns| f64::from(turns) + f64::from(before.stages - 1));
        let share = 1.0 - f64::from(after.ranks()) / f64::from(before.ranks());
        (after.stages == before.stages).then_some((1.0 - old / new, share, turns))
    };
    let is_costly = |count| loss(count).is_some_and(|(lost, share, _)| lost > share + TOLERATED);
    let (lost, _, [before, after]) = loss(micro_batches).filter(|_| is_costly(micro_batches))?;

    // A candidate is a local batch size and a multiplier for the number of micro-batches. Those
    // that keep the global batch come first, and then those that make it 2 to 16 times larger.
    let local = config.training.local_batch_size;
    let smaller = (1..local).rev().filter(|size| local.is_multiple_of(*size));
    let smaller = smaller.map(|size| (size, local / size));
    let larger = (1..=4).map(|level| (1, local.saturating_mul(1 << level)));
    let (size, count) = smaller
        .chain(larger)
        .filter_map(|(size, factor)| Some((size, micro_batches.checked_mul(factor)?)))
        .find(|(_, count)| !is_costly(*count))?;
    let global = u64::from(count) * u64::from(size) * u64::from(config.expert_batches());
    // Each sequence needs an example.
    let examples = match config.sft.examples_per_step {
        Some(given) if u64::from(given) < global => {
            format!("sft.examples_per_step = {global}, ")
        }
        _ => String::new(),
    };
    Some(format!(
        "losing one of {nodes} nodes would cost {:.0} % of the speed: the busiest rank would \
         compute {after} of a step's {micro_batches} micro-batches instead of {before}. Start \
         the job with {examples}\
         training.local_batch_size = {size} and training.global_batch_size = {global}, which \
         changes its results, or run spare nodes",
        100.0 * lost,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load;

    fn warning(keys: &str, nodes: u32, micro_batches: u32) -> Option<String> {
        let keys: Vec<_> = keys.split_whitespace().map(|key| format!("--{key}")).collect();
        node_loss_warning(&load(None, &keys).unwrap(), nodes, 8 * nodes, micro_batches)
    }

    #[test]
    fn a_larger_batch_is_advised_with_the_examples_that_it_needs() {
        let keys = "sft.enable=true sft.examples_per_step=128 training.local_batch_size=1";
        let said = warning(keys, 16, 128).unwrap();
        let number_after = |key: &str| said.split_once(key)?.1.split(',').next();
        let examples = number_after("sft.examples_per_step = ");
        assert!(examples.is_some() && examples == number_after("global_batch_size = "), "{said}");
    }

    #[test]
    fn a_costly_loss_is_named_with_batch_sizes_that_avoid_it() {
        let tp8 = |local| {
            format!(
                "elastic.device=cuda parallelism.tensor_parallel_degree=8 model.flavor=70B training.local_batch_size={local}"
            )
        };
        assert_eq!(
            warning(&tp8(32), 128, 128).unwrap(),
            "losing one of 128 nodes would cost 50 % of the speed: the busiest rank would compute 2 \
             of a step's 128 micro-batches instead of 1. Start the job with \
             training.local_batch_size = 2 and training.global_batch_size = 4096, which changes \
             its results, or run spare nodes"
        );
        let larger = warning(&tp8(2), 128, 128).unwrap();
        assert!(larger.contains("size = 1 and training.global_batch_size = 2048"), "{larger}");
        assert_eq!(warning(&tp8(1), 128, 2048), None);
        assert_eq!(warning(&tp8(2), 129, 128), None, "a spare node");
    }

    #[test]
    fn small_jobs_are_not_warned() {
        assert_eq!(warning("elastic.device=cuda", 3, 24), None);
        assert_eq!(warning("elastic.device=cpu", 8, 64), None);
        assert!(warning("elastic.device=cpu", 16, 128).is_some());
    }
}
