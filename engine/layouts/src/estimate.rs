//! What a mesh costs, before anything runs on it: memory of a device by kind,
//! bytes of a step by link, the bubble, the checkpoint, what the tree order adds,
//! and the share of the time that is left for training when nodes fail.
//!
//! Memory of state is counted as the engine allocates it. Activations are the
//! tensors that autograd keeps of a block (counted from its operations), per
//! micro-batch in flight; small buffers are left out.

pub mod attention;
pub(crate) mod estimator;
mod gpu;
pub(crate) mod links;
mod peak;
mod rounds;
pub(crate) mod script;
pub(crate) mod time;
pub(crate) mod traffic;
pub(crate) mod wire;

pub use self::{
    estimator::Estimator,
    gpu::GpuOptions,
    time::{Rates, StepTime},
};
use job_types::shares::Shares;

/// Bytes of an f32.
const F32: f64 = 4.0;

/// Elements of weights, 32 MB, that ZeRO-3 leaves gathered where nobody needs them for now:
/// small units would come and go more often than they are worth.
pub const IDLE_WEIGHTS: usize = 8 << 20;

/// Bytes of memory, by what they hold.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Memory {
    /// Weights, with those of a unit that are gathered only for a while.
    pub weights: f64,
    /// Both moments.
    pub optimizer: f64,
    /// Summed gradient, partial sums of the tree, and one micro-batch's gradient.
    pub gradients: f64,
    /// Kept activations, and the logits of one micro-batch.
    pub activations: f64,
}

/// Bytes that a rank sends in a step.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Traffic {
    /// Gathers of weights.
    pub gather: f64,
    /// Gradients to the ranks over which they are cut, or summed.
    pub reduce: f64,
    /// Sums between replicas of shards.
    pub replicas: f64,
    /// Activations and their gradients between stages.
    pub pipeline: f64,
    /// Activations and their gradients between the ranks that share matrices.
    pub tensor: f64,
    /// Keys, values and their gradients between the ranks that share sequences.
    pub context: f64,
    /// Of all these, what goes to other nodes.
    pub to_other_nodes: f64,
}

impl Memory {
    /// All of it.
    #[must_use]
    pub fn total(&self) -> f64 {
        self.weights + self.optimizer + self.gradients + self.activations
    }
}

impl Traffic {
    /// All of it.
    #[must_use]
    pub fn total(&self) -> f64 {
        self.gather + self.reduce + self.replicas + self.pipeline + self.tensor + self.context
    }
}

/// How much the tree order sends, where gradients are summed over replicas, against
/// a ring: the mean number of pieces for the reduce half, one for the other half.
#[must_use]
pub fn tree_cost(micro_batches: u32, ranks: u32) -> f64 {
    if ranks <= 1 {
        return 1.0;
    }
    let shares = Shares::even(micro_batches, ranks);
    let pieces: usize = (0..shares.ranks()).map(|rank| shares.pieces(rank).len()).sum();
    f64::midpoint(pieces as f64 / f64::from(ranks), 1.0)
}

/// The checkpoint interval in seconds that loses least (Young 1974), for saves
/// that cost `save` seconds of training and failures every `mtbf` seconds.
#[must_use]
pub fn best_interval(save: f64, mtbf: f64) -> f64 {
    (2.0 * save * mtbf).sqrt()
}

/// The share of the time that is left for training: failures every `mtbf` seconds
/// cost `recovery` and half of `redo` seconds each, and every `interval` seconds a
/// save costs `save`.
#[must_use]
pub fn goodput(mtbf: f64, recovery: f64, redo: f64, save: f64, interval: f64) -> f64 {
    let lost = (recovery + redo / 2.0) / mtbf + save / interval;
    (1.0 - lost).clamp(0.0, 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Sharding,
        mesh::{Deal, Mesh},
        model::{Footprint, find},
        pipeline::Schedule,
        recompute::Recompute,
    };

    impl Estimator {
        fn traffic(&self, mesh: Mesh) -> Traffic {
            self.traffic_in_rounds(mesh, 1)
        }

        fn traffic_in_rounds(&self, mesh: Mesh, size: u32) -> Traffic {
            let sites = links::Sites::equal(mesh.ranks(), self.node);
            self.transfers(mesh, &sites, size, traffic::Backend::default()).traffic()
        }
    }

    fn run(sharding: Sharding) -> Estimator {
        run_of("debugmodel", sharding)
    }

    fn run_of(flavor: &str, sharding: Sharding) -> Estimator {
        let shape = find("llama3", flavor).expect("known");
        let outline = shape.outline().expect("a model");
        Estimator {
            model: Footprint::of(&outline),
            seq_len: 256,
            local_batch: 8,
            micro_batches: 16,
            compute_bytes: 4,
            sharding,
            schedule: Schedule::OneForwardOneBackward,
            chunks: 1,
            deal: Deal::default(),
            recompute: Recompute::Never,
            reshards: true,
            node: 8,
            bfloat16_sums: false,
        }
    }

    /// The sums that guides to these tools print: 16 GB over 8 ranks, 112 GB over 32.
    #[test]
    fn a_parameter_has_sixteen_bytes_of_state() {
        let of = |parameters, shards, sharding| {
            let mut run = run(sharding);
            run.model.parameters = parameters;
            run.state_bytes(Mesh { shards, sharded: sharding.is_sharded(), ..Mesh::SOLO })
        };
        assert_eq!(of(1_000_000_000, 8, Sharding::Zero3), 2e9);
        assert_eq!(of(7_000_000_000, 32, Sharding::Zero3), 3.5e9);
        assert_eq!(of(1_000_000_000, 8, Sharding::Replicated), 16e9);
        assert_eq!(of(1_000_000_000, 8, Sharding::Zero1), 9e9);
    }

    /// Ranks that share matrices are neighbours, stages are far apart.
    #[test]
    fn traffic_stays_within_a_node_where_it_can() {
        let of = |mesh| {
            let Traffic { to_other_nodes, .. } = run(Sharding::Replicated).traffic(mesh);
            to_other_nodes / run(Sharding::Replicated).traffic(mesh).total()
        };
        assert_eq!(of(Mesh { tensor: 8, ..Mesh::SOLO }), 0.0);
        assert_eq!(of(Mesh { replicas: 8, ..Mesh::SOLO }), 0.0);
        assert!(of(Mesh { tensor: 8, stages: 2, ..Mesh::SOLO }) > 0.0);
        // A rank sends 7/8 of a gradient within its node and 1/16 to the other, and as much back.
        assert!((of(Mesh { replicas: 16, ..Mesh::SOLO }) - 1.0 / 15.0).abs() < 1e-9);
    }

    #[test]
    fn the_tree_costs_what_a_ring_does_where_shares_are_aligned() {
        for ranks in [1, 2, 4, 8, 16] {
            assert_eq!(tree_cost(16, ranks), 1.0);
        }
        assert!((tree_cost(16, 3) - 5.0 / 3.0).abs() < 1e-12);
    }

    #[test]
    fn state_falls_with_the_ranks_and_a_unit_stays() {
        let mesh = |shards| Mesh { shards, sharded: true, ..Mesh::SOLO };
        // A smaller model may lie idle as a whole.
        let run = |sharding| run_of("8B", sharding);
        let of = |shards| run(Sharding::Zero3).memory(mesh(shards));
        assert_eq!(of(4).optimizer, of(1).optimizer / 4.0);
        assert!(of(8).weights < of(2).weights && of(8).gradients < of(2).gradients);
        let unit = 4.0 * 128_256.0 * 4096.0;
        assert!(of(1024).weights > unit && of(1024).weights < 3.0 * unit);
        let whole = 4.0 * run(Sharding::Zero3).model.parameters as f64;
        assert_eq!(of(1).weights, whole);
        for sharding in [Sharding::Replicated, Sharding::Zero1, Sharding::Zero2] {
            assert_eq!(run(sharding).memory(mesh(1)).weights, whole);
        }
    }

    #[test]
    fn rounds_grow_with_the_spare_memory_and_save_traffic() {
        let (mesh, gpu) =
            (Mesh { shards: 1024, sharded: true, ..Mesh::SOLO }, Some(GpuOptions::default()));
        let run = Estimator {
            seq_len: 8192,
            local_batch: 1,
            micro_batches: 16 * 1024,
            compute_bytes: 2,
            recompute: Recompute::Every(1),
            ..run_of("8B", Sharding::Zero3)
        };
        let even = |mesh| run.even(mesh);
        let size = |limit, gb: u64| run.round_size(mesh, gpu, &even(mesh), (limit, gb << 30));
        assert_eq!([0, 20, 60].map(|gb| size(u32::MAX, gb)), [1, 4, 16]);
        assert_eq!([1, 6].map(|limit| size(limit, 60)), [1, 6]);
        let memory = |size| run.memory_in_rounds(mesh, gpu, size).total();
        assert!(memory(4) <= memory(1) + (20_u64 << 30) as f64 && memory(4) > memory(2));
        let [single, together] = [1, 16].map(|size| run.traffic_in_rounds(mesh, size));
        // Each round after the first reuses the embedding.
        let embedding = 2.0 * run.model.embedding.part(1) * 1023.0 / 1024.0;
        assert_eq!(single.gather, 16.0 * together.gather - 15.0 * embedding);
        assert!(single.to_other_nodes > 15.5 * together.to_other_nodes);
        let gpipe = Estimator { schedule: Schedule::GPipe, ..run.clone() };
        assert_eq!(gpipe.traffic_in_rounds(mesh, 1).gather, single.gather);
        let pipeline = Mesh { stages: 2, ..mesh };
        assert_eq!(run.round_size(pipeline, gpu, &even(pipeline), (u32::MAX, u64::MAX)), 1);
    }

    #[test]
    fn stages_share_the_model_and_pay_at_the_boundaries() {
        let run = run(Sharding::Replicated);
        let one = Mesh::SOLO;
        let two = Mesh { stages: 2, ..one };
        assert!(run.memory(two).weights < 0.6 * run.memory(one).weights);
        assert_eq!(run.traffic(one).total(), 0.0);
        // One boundary, 16 micro-batches, activations there and gradients back.
        assert_eq!(run.traffic(two).pipeline, 16.0 * 4.0 * 8.0 * 256.0 * 256.0);
        assert_eq!(run.bubble(one), 0.0);
        assert!((run.bubble(two) - 1.0 / 17.0).abs() < 1e-12);
    }

    /// Megatron-LM's sum: matrices fall with the degree, and a block costs eight times
    /// what its tokens take, less the own part.
    #[test]
    fn shared_matrices_cost_exchanges() {
        let run = run(Sharding::Replicated);
        let two = Mesh { tensor: 2, ..Mesh::SOLO };
        let (one, half) = (run.memory(Mesh::SOLO), run.memory(two));
        assert!(half.weights < 0.51 * one.weights && half.activations < 0.6 * one.activations);
        let hidden = 4.0 * 8.0 * 256.0 * 256.0;
        assert_eq!(run.traffic(two).total(), 16.0 * (8.0 * 6.0 + 4.0) * hidden / 2.0);
    }

    #[test]
    fn shared_sequences_cost_their_keys_and_values() {
        let run = run(Sharding::Replicated);
        let two = Mesh { context: 2, ..Mesh::SOLO };
        let (one, half) = (run.memory(Mesh::SOLO), run.memory(two));
        assert_eq!((half.weights, half.activations), (one.weights, one.activations / 2.0));
        // To one other rank forward and back, and their gradients twice round.
        let pair = 2.0 * 4.0 * 8.0 * 128.0 * 256.0;
        assert_eq!(run.traffic(two).context, 16.0 * 6.0 * (2.0 + 2.0) * pair);
        assert_eq!(run.traffic(Mesh::SOLO).context, 0.0);
    }

    #[test]
    fn recomputation_and_half_precision_save_activations() {
        let plain = run(Sharding::Replicated);
        let of = |run: &Estimator| run.memory(Mesh::SOLO).activations;
        let again = |recompute| of(&Estimator { recompute, ..plain.clone() });
        assert!(again(Recompute::Every(1)) < 0.5 * of(&plain));
        assert!(again(Recompute::Cheap) < 0.9 * of(&plain));
        assert!(of(&Estimator { compute_bytes: 2, ..plain.clone() }) < of(&plain));
    }

    #[test]
    fn goodput_falls_with_failures() {
        // A failure every hour that costs 2 s, and half a step of 10 s.
        assert!((goodput(3600.0, 2.0, 10.0, 0.0, 600.0) - (1.0 - 7.0 / 3600.0)).abs() < 1e-12);
        assert_eq!(goodput(1.0, 100.0, 0.0, 0.0, 1.0), 0.0);
        assert_eq!(best_interval(2.0, 3600.0), 120.0);
    }
}
