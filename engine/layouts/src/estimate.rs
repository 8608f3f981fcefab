//! What a mesh costs, before anything runs on it: memory of a device by kind,
//! bytes of a step by link, the bubble, the checkpoint, what the tree order adds,
//! and the share of the time that is left for training when nodes fail.
//!
//! Memory of state is counted as the engine allocates it. Activations are the
//! tensors that autograd keeps of a block (counted from its operations), per
//! micro-batch in flight; small buffers are left out.

#[doc(hidden)]
pub mod attention;
mod gpu;
pub(crate) mod links;
mod peak;
mod released;
mod rounds;
#[allow(missing_docs, reason = "only reachable through `unstable`")]
pub(crate) mod script;
pub(crate) mod time;
pub(crate) mod traffic;
pub(crate) mod wire;

use serde::{Deserialize, Serialize};

pub use self::{
    gpu::GpuOptions,
    time::{Rates, StepTime, Workload},
};
use crate::{
    Sharding,
    mesh::{Deal, Mesh},
    model::{Elements, Footprint, Moe},
    pipeline::Schedule,
    recompute::{Keeps, Recompute},
    shares::Shares,
};

/// Bytes of an f32.
const F32: f64 = 4.0;

/// Elements of weights, 32 MB, that ZeRO-3 leaves gathered where nobody needs them for now:
/// small units would come and go more often than they are worth.
pub const IDLE_WEIGHTS: usize = 8 << 20;

/// A run, as far as its cost depends on it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// The model.
    pub model: Footprint,
    /// Tokens of a sequence.
    pub seq_len: u32,
    /// Sequences of a micro-batch.
    pub local_batch: u32,
    /// Micro-batches M of a step.
    pub micro_batches: u32,
    /// Bytes of an element of forward and backward: 4, or 2 in bfloat16.
    pub compute_bytes: u32,
    /// How state is spread.
    pub sharding: Sharding,
    /// Order of a pipeline's passes.
    pub schedule: Schedule,
    /// Chunks of the model on each rank of a pipeline.
    pub chunks: u32,
    /// How blocks are dealt to stages.
    pub deal: Deal,
    /// Which blocks compute activations again.
    pub recompute: Recompute,
    /// Whether ZeRO-3 gives weights up between forward and backward.
    pub reshards: bool,
    /// Ranks of a node, which are neighbours in the mesh.
    pub node: u32,
}

/// A [`Run`] with the settings that its released fields have no room for.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Estimator {
    pub run: Run,
    /// `training.mixed_precision_reduce = "bfloat16"`
    pub bfloat16_sums: bool,
}

impl From<Run> for Estimator {
    fn from(run: Run) -> Self {
        Self { run, bfloat16_sums: false }
    }
}

impl std::ops::Deref for Estimator {
    type Target = Run;

    fn deref(&self) -> &Run {
        &self.run
    }
}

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

impl Estimator {
    /// Bytes of an element of a partial sum.
    #[must_use]
    pub fn sum_bytes(&self) -> f64 {
        if self.bfloat16_sums { 2.0 } else { F32 }
    }

    /// Bytes in which an element of one micro-batch's gradient is sent.
    fn gradient_bytes(&self) -> f64 {
        self.sum_bytes().min(self.compute_bytes.into())
    }

    /// Memory of the device that needs most.
    #[must_use]
    pub fn memory(&self, mesh: Mesh) -> Memory {
        self.memory_of_ranks(mesh, 1)
    }

    /// Memory of so many ranks together, those that need most.
    #[must_use]
    pub fn memory_of_ranks(&self, mesh: Mesh, ranks: u32) -> Memory {
        let mut stages: Vec<Memory> =
            (0..mesh.stages).map(|stage| self.peak(mesh, stage, None)).collect();
        stages.sort_by(|a, b| b.total().total_cmp(&a.total()));
        let (each, mut left) = (mesh.ranks() / mesh.stages, ranks);
        stages.into_iter().fold(Memory::default(), |sum, stage| {
            let ranks = left.min(each);
            left -= ranks;
            let of = |sum: f64, one: f64| sum + one * f64::from(ranks);
            Memory {
                weights: of(sum.weights, stage.weights),
                optimizer: of(sum.optimizer, stage.optimizer),
                gradients: of(sum.gradients, stage.gradients),
                activations: of(sum.activations, stage.activations),
            }
        })
    }
}

impl Run {
    /// Bytes of a checkpoint: weights and both moments in f32.
    #[must_use]
    pub fn checkpoint_bytes(&self) -> f64 {
        3.0 * F32 * self.model.parameters as f64
    }

    /// Bytes of weights, gradients and both moments on a rank, as guides count them: 4, 4 and 8
    /// for a parameter, each divided as the sharding says.
    #[must_use]
    pub fn state_bytes(&self, mesh: Mesh) -> f64 {
        let (model, lanes) = (&self.model, f64::from(mesh.tensor));
        // Without FSDP, expert parallelism replicates everything but the experts.
        let copies =
            if self.divides_only_experts() && !self.shards_dense(mesh) { lanes - 1.0 } else { 0.0 };
        let dense = model.embedding.copied + model.layers * model.block.copied + model.head.copied;
        let own =
            (model.parameters as f64 + copies * dense as f64) / f64::from(mesh.stages) / lanes;
        let cut = |is_cut| if is_cut { own / f64::from(mesh.cuts()) } else { own };
        F32 * cut(self.sharding == Sharding::Zero3)
            + F32 * cut(self.sharding.cuts_gradients())
            + 2.0 * F32 * cut(self.sharding.is_sharded())
    }

    /// Whether a lost rank's state is always held by another one, so that nothing
    /// is read from a checkpoint and at most one step is redone.
    #[must_use]
    pub fn survives_live(&self, mesh: Mesh) -> bool {
        mesh.copies() > 1
    }

    /// Passes of a pipeline in a step, a replica's ranks taking turns or not.
    #[must_use]
    pub fn turns(&self, mesh: Mesh) -> u32 {
        self.micro_batches.div_ceil(mesh.degree().max(1))
    }

    /// The share of the time in which ranks of a pipeline wait for each other.
    #[must_use]
    pub fn bubble(&self, mesh: Mesh) -> f64 {
        if mesh.stages == 1 {
            return 0.0;
        }
        self.schedule.timeline(mesh.stages, self.chunks, self.turns(mesh)).bubble()
    }

    /// Whether the mesh's tensor dimension is that of expert parallelism.
    fn divides_only_experts(&self) -> bool {
        matches!(&self.model.facts.divides[..], [(what, _)] if what == Moe::DIVIDED)
    }

    /// Whether the state of the parameters outside the experts is sharded over that dimension too.
    fn shards_dense(&self, mesh: Mesh) -> bool {
        mesh.tensor > 1 && self.sharding.cuts_gradients() && self.divides_only_experts()
    }

    /// Elements of a stage of which a rank has the master weights and moments.
    pub(crate) fn held(&self, mesh: Mesh, stage: u32) -> f64 {
        let copies = if self.shards_dense(mesh) { f64::from(mesh.tensor) } else { 1.0 };
        let part =
            |unit: &Elements| unit.part(mesh.tensor) - unit.copied as f64 * (1.0 - 1.0 / copies);
        self.units_by(mesh, stage, part).iter().sum::<f64>() / f64::from(mesh.cuts())
    }

    /// Elements of each unit of a stage that a rank has a part of.
    fn units(&self, mesh: Mesh, stage: u32) -> Vec<f64> {
        self.units_by(mesh, stage, |unit| unit.part(mesh.tensor))
    }

    fn units_by(&self, mesh: Mesh, stage: u32, size: impl Fn(&Elements) -> f64) -> Vec<f64> {
        let Footprint { embedding, block, head, .. } = &self.model;
        let [embedding, block, head] = [embedding, block, head].map(size);
        let mut units = Vec::new();
        for (part, parts, blocks) in self.parts(mesh, stage) {
            if part == 0 {
                units.push(embedding);
            }
            units.extend(std::iter::repeat_n(block, blocks.len()));
            if part + 1 == parts {
                units.push(head);
            }
        }
        units
    }

    /// Parts of the model on a stage: which, of how many, and what their blocks keep.
    fn parts(&self, mesh: Mesh, stage: u32) -> Vec<(u32, u32, Vec<Keeps>)> {
        let chunks = if mesh.stages == 1 { 1 } else { self.chunks };
        let parts = mesh.stages * chunks;
        let split = self.deal.blocks(self.model.layers as u32, parts);
        let keeps = self.recompute.blocks(&self.model, mesh.tensor);
        let part = |chunk| {
            let part = chunk * mesh.stages + stage;
            let blocks = &split[part as usize];
            (part, parts, keeps[blocks.start as usize..blocks.end as usize].to_vec())
        };
        (0..chunks).map(part).collect()
    }

    /// Tokens of a micro-batch that a rank computes with.
    pub(crate) fn tokens(&self, mesh: Mesh) -> f64 {
        f64::from(self.local_batch) * f64::from(self.seq_len) / f64::from(mesh.context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::find;

    fn run(sharding: Sharding) -> Run {
        run_of("debugmodel", sharding)
    }

    fn run_of(flavor: &str, sharding: Sharding) -> Run {
        let shape = find("llama3", flavor).expect("known");
        let outline = shape.outline().expect("a model");
        Run {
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
        let run = Run {
            seq_len: 8192,
            local_batch: 1,
            micro_batches: 16 * 1024,
            compute_bytes: 2,
            recompute: Recompute::Every(1),
            ..run_of("8B", Sharding::Zero3)
        };
        let size = |limit, gb: u64| run.round_size(mesh, gpu, &run.even(mesh), (limit, gb << 30));
        assert_eq!([0, 20, 60].map(|gb| size(u32::MAX, gb)), [1, 4, 16]);
        assert_eq!([1, 6].map(|limit| size(limit, 60)), [1, 6]);
        let memory = |size| run.memory_in_rounds(mesh, gpu, size).total();
        assert!(memory(4) <= memory(1) + (20_u64 << 30) as f64 && memory(4) > memory(2));
        let [single, together] = [1, 16].map(|size| run.traffic_in_rounds(mesh, size));
        // Each round after the first reuses the embedding.
        let embedding = 2.0 * run.model.embedding.part(1) * 1023.0 / 1024.0;
        assert_eq!(single.gather, 16.0 * together.gather - 15.0 * embedding);
        assert!(single.to_other_nodes > 15.5 * together.to_other_nodes);
        let gpipe = Run { schedule: Schedule::GPipe, ..run.clone() };
        assert_eq!(gpipe.traffic_in_rounds(mesh, 1).gather, single.gather);
        let pipeline = Mesh { stages: 2, ..mesh };
        assert_eq!(run.round_size(pipeline, gpu, &run.even(pipeline), (u32::MAX, u64::MAX)), 1);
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
        let of = |run: &Run| run.memory(Mesh::SOLO).activations;
        let again = |recompute| of(&Run { recompute, ..plain.clone() });
        assert!(again(Recompute::Every(1)) < 0.5 * of(&plain));
        assert!(again(Recompute::Cheap) < 0.9 * of(&plain));
        assert!(of(&Run { compute_bytes: 2, ..plain.clone() }) < of(&plain));
    }

    #[test]
    fn goodput_falls_with_failures() {
        // A failure every hour that costs 2 s, and half a step of 10 s.
        assert!((goodput(3600.0, 2.0, 10.0, 0.0, 600.0) - (1.0 - 7.0 / 3600.0)).abs() < 1e-12);
        assert_eq!(goodput(1.0, 100.0, 0.0, 0.0, 1.0), 0.0);
        assert_eq!(best_interval(2.0, 3600.0), 120.0);
    }
}
