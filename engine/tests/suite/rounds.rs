//! FSDP runs several micro-batches through each gathered unit, and adds within nodes first.

use engine::{
    Config, Digests, Engine,
    config::{Parallel, Recompute, Reduction, Sharding},
};
use job_types::NodeId;
use layouts::{estimate::Estimator, model::Footprint, peers::Host};
use settings::schema::{ComputePrecision, Reshard};
use transport::collective::Communicator;

use crate::{
    loopback::mesh,
    support::{config, dataset, deadline, place, step, token},
};

pub(crate) fn cost(config: &Config) -> Estimator {
    let training = &config.training;
    Estimator {
        model: Footprint::of(&config.model.outline().unwrap()),
        seq_len: training.seq_len as u32,
        local_batch: training.local_batch_size as u32,
        micro_batches: config.micro_batches(),
        compute_bytes: 4,
        sharding: config.sharding,
        schedule: config.parallelism.schedule,
        chunks: 1,
        deal: config.parallelism.deal.clone(),
        recompute: training.activation_checkpoint,
        reshards: true,
        node: 1,
        bfloat16_sums: false,
    }
}

/// Puts `on_node` ranks on each node, and lets them run `most` micro-batches together.
pub(crate) fn arrange(engine: &mut Engine, comm: &mut dyn Communicator, on_node: usize, most: u32) {
    let node = NodeId::new(format!("n{}", comm.rank() / on_node)).unwrap();
    let host = Host { node, domain: None, machine: String::new(), capacity: 0 };
    engine.locate(comm, &host, deadline()).unwrap();
    engine.group_micro_batches(comm, cost(engine.config()), (most, u64::MAX), deadline()).unwrap();
}

fn fsdp(folder: &std::path::Path, dtype: ComputePrecision, micro_batches: usize) -> Config {
    dataset(folder, 20_000);
    let mut config = Config { sharding: Sharding::Zero3, ..config(folder) };
    config.parallelism.reshard_after_forward = Reshard::Always;
    let training = &mut config.training;
    (training.seq_len, training.local_batch_size) = (8, 1);
    (training.global_batch_size, training.dtype) = (micro_batches, dtype);
    config
}

/// One step, as rank 0 saw it.
struct Stepped {
    digests: Digests,
    grad_norm: f64,
    /// Bytes that reached it, and those of them from other nodes.
    received: [usize; 2],
}

fn train(
    config: &Config,
    reduction: Reduction,
    [ranks, on_node]: [usize; 2],
    most: u32,
) -> Stepped {
    let mut all = mesh(token(1), ranks, |comm| {
        let mut engine = Engine::new(Config { reduction, ..config.clone() }).unwrap();
        place(&mut engine, comm);
        arrange(&mut engine, comm, on_node, most);
        engine.initialize();
        let grad_norm = step(&mut engine, comm).grad_norm;
        let from = comm.ended.from.lock().unwrap().clone();
        let since = |first| from.iter().filter(|of| *of.0 >= first).map(|of| of.1).sum();
        let digests = engine.digests(comm, deadline()).unwrap();
        Stepped { digests, grad_norm, received: [0, on_node].map(since) }
    });
    all.remove(0)
}

#[test]
fn traj_1_rounds_and_hops_change_no_bit() {
    let folder = tempfile::tempdir().unwrap();
    for (dtype, micro_batches, [context, tensor, shards], ranks, most) in [
        (ComputePrecision::Bfloat16, 23, [1, 1, 0], [3, 1], 99),
        (ComputePrecision::Float32, 23, [1, 1, 0], [6, 4], 2),
        (ComputePrecision::Bfloat16, 21, [1, 1, 3], [6, 2], 4),
        (ComputePrecision::Float32, 13, [2, 1, 0], [6, 4], 99),
        (ComputePrecision::Float32, 7, [1, 2, 0], [6, 4], 99),
        // Three hops.
        (ComputePrecision::Float32, 73, [1, 1, 0], [66, 2], 99),
    ] {
        let mut config = fsdp(folder.path(), dtype, micro_batches);
        config.parallelism.mesh = Parallel { context, tensor, shards, ..Parallel::default() };
        let mut plain = Config { sharding: Sharding::Replicated, ..config.clone() };
        plain.parallelism.mesh.shards = 0;
        let expected = train(&plain, Reduction::Ordered, [(context * tensor) as usize, 1], 1);
        config.training.activation_checkpoint = Recompute::Every(2);
        let found = train(&config, Reduction::Ordered, ranks, most);
        assert_eq!(found.digests, expected.digests, "{micro_batches} on {ranks:?}");
    }
}

#[test]
fn fast_reductions_sum_every_micro_batch_of_a_round() {
    let folder = tempfile::tempdir().unwrap();
    let config = fsdp(folder.path(), ComputePrecision::Float32, 19);
    let expected = train(&config, Reduction::Ordered, [1, 1], 1).grad_norm;
    for most in [1, 3] {
        let found = train(&config, Reduction::Fast, [3, 2], most).grad_norm;
        assert!((found / expected - 1.0).abs() < 1e-5, "{most}: {found}, not {expected}");
    }
}

#[test]
fn eight_micro_batches_send_at_most_twice_the_bytes_of_one() {
    let folder = tempfile::tempdir().unwrap();
    for sharding in [Sharding::Zero2, Sharding::Zero3] {
        let bytes = |each: usize, most| {
            let config =
                Config { sharding, ..fsdp(folder.path(), ComputePrecision::Bfloat16, 4 * each) };
            train(&config, Reduction::Ordered, [4, 1], most).received[0]
        };
        let (one, together, singly) = (bytes(1, 8), bytes(8, 8), bytes(8, 1));
        assert!(together <= 2 * one && singly > 3 * one, "{sharding:?}: {one} {together} {singly}");
    }
}

#[test]
fn a_node_adds_its_gradients_before_it_sends_them() {
    let folder = tempfile::tempdir().unwrap();
    let config =
        Config { sharding: Sharding::Zero2, ..fsdp(folder.path(), ComputePrecision::Float32, 8) };
    let far = train(&config, Reduction::Ordered, [8, 4], 1).received[1];
    // The other node's half of the weights, and one sum of an eighth instead of four gradients.
    let model = 4.0 * cost(&config).model.parameters as f64;
    assert!(far as f64 <= 0.75 * model, "{far} of {model}");
}

#[test]
fn the_rank_with_the_least_memory_limits_the_rounds_of_all() {
    let folder = tempfile::tempdir().unwrap();
    let config = fsdp(folder.path(), ComputePrecision::Float32, 16);
    let sizes = |spare: [u64; 2]| {
        mesh(token(1), 2, |comm| {
            let mut engine = Engine::new(config.clone()).unwrap();
            place(&mut engine, comm);
            let limit = (u32::MAX, spare[comm.rank()]);
            engine.group_micro_batches(comm, cost(&config), limit, deadline()).unwrap();
            engine.round_size()
        })
    };
    assert_eq!(sizes([1 << 30, 1 << 30]), [8, 8]);
    assert_eq!(sizes([1 << 30, 0]), [1, 1]);
}
