//! A job on the real NCCL.

use std::{thread, time::Duration};

use chaos_tests::harness::{Run, Setup};
use gpu_tests::real_nccl::Nccl;
use serde_json::Value;

use crate::support::LIMIT;

/// Values of `gpus_per_host`.
pub(super) const NVLINK: usize = 8;
pub(super) const SOCKETS: usize = 1;

/// A tiny Llama with FULL_SHARD and one GPU on each node. It writes no checkpoint before its end,
/// and continues without one node. `keys` are further `key=value` words.
pub(super) fn setup(nccl: &Nccl, nodes: u32, gpus_per_host: usize, keys: &str) -> Setup {
    const KEYS: &str = "elastic.device=cuda parallelism.sharding=FULL_SHARD model.dim=64 \
        model.n_layers=1 model.n_heads=2 model.n_kv_heads=2 model.hidden_dim=64 \
        training.mixed_precision_param=float32";
    let is_unset = |key: &&str| !keys.contains(key.split_inclusive('=').next().expect("a key"));
    let keys = KEYS.split_whitespace().filter(is_unset).chain(keys.split_whitespace());
    let mut environment = nccl.environment(gpus_per_host);
    // Steps that take no time would keep the CPUs busy while a test waits.
    environment.push(("NULL_CUDA_TIME", "200".into()));
    Setup {
        name: "real-nccl",
        nodes,
        min_nodes: 1.max(nodes - 1),
        steps: 1_000_000,
        micro_batches: nodes,
        seq_len: 16,
        seed: 42,
        checkpoint_interval: 1_000_000,
        fake: None,
        arguments: keys.map(|key| format!("--{key}")).collect(),
        environment,
    }
}

/// [`Run::wait`] with fewer polls: these waits last for seconds, and each poll reads whole logs.
#[track_caller]
pub(super) fn wait<T>(run: &mut Run, what: &str, seen: impl Fn(&Run) -> Option<T>) -> T {
    run.wait(what, LIMIT, |run| {
        let found = seen(run);
        if found.is_none() {
            thread::sleep(Duration::from_millis(500));
        }
        found
    })
}

/// Waits until exactly `nodes` nodes have trained in the current generation, which must be later
/// than `after`. Returns that generation.
#[track_caller]
pub(super) fn wait_for_mesh(run: &mut Run, nodes: usize, after: u64) -> u64 {
    wait(run, &format!("{nodes} nodes that train"), |run| {
        let history = run.history();
        let generation = history.generation();
        let planned = history.of("planned").last()?["mesh"].as_array()?.len();
        let steps = history.steps.iter().filter(|line| line.generation == generation);
        (generation > after && planned == nodes && steps.count() > 2 * nodes).then_some(generation)
    })
}

/// Asserts that the job has recovered since its first step, and always from live state.
#[track_caller]
pub(super) fn assert_continued_from_memory(run: &Run) {
    let history = run.history();
    let first = history.steps.iter().map(|line| line.generation).min();
    let later = history.of("sealed").filter(|seal| seal["generation"].as_u64() > first);
    let seals: Vec<_> = later.collect();
    let is_live = |seal: &&Value| seal["tier"] == "live";
    assert!(!seals.is_empty() && seals.iter().all(is_live), "{seals:?}\n{}", run.report());
}
