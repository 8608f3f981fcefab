//! A training run's settings, and how its state is spread over a mesh. `mesh.cuts()` is the number
//! of shards of that state, and `unit.part(n)` a unit's elements on one of n tensor-parallel ranks.

use serde::{Deserialize, Serialize};

use super::{F32, Memory};
use crate::{
    Sharding,
    mesh::{Deal, Mesh},
    model::{Dimension, Elements, Footprint},
    pipeline::Schedule,
    recompute::{Keeps, Recompute},
};

/// The inputs of all estimates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Estimator {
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
    /// How blocks are partitioned among pipeline stages.
    pub deal: Deal,
    /// Which blocks use activation checkpointing.
    pub recompute: Recompute,
    /// Whether ZeRO-3 frees gathered weights between forward and backward.
    pub reshards: bool,
    /// The number of ranks per node. They are consecutive in the mesh.
    pub node: u32,
    /// `training.mixed_precision_reduce = "bfloat16"`
    pub bfloat16_sums: bool,
}

/// Consecutive units of the model that one pipeline stage runs.
pub(super) struct Chunk {
    pub(super) has_embedding: bool,
    pub(super) has_head: bool,
    pub(super) blocks: Vec<Keeps>,
}

impl Estimator {
    /// Bytes of an element of a partial sum.
    #[must_use]
    pub fn sum_bytes(&self) -> f64 {
        if self.bfloat16_sums { 2.0 } else { F32 }
    }

    /// Bytes in which an element of one micro-batch's gradient is sent.
    pub(super) fn gradient_bytes(&self) -> f64 {
        self.sum_bytes().min(self.compute_bytes.into())
    }

    /// Memory of the device that needs most.
    #[must_use]
    pub fn memory(&self, mesh: Mesh) -> Memory {
        self.memory_of_ranks(mesh, 1)
    }

    /// The total memory of the `ranks` ranks that need most.
    #[must_use]
    pub fn memory_of_ranks(&self, mesh: Mesh, ranks: u32) -> Memory {
        let mut stages: Vec<Memory> =
            (0..mesh.stages).map(|stage| self.peak(mesh, stage, None)).collect();
        stages.sort_by(|a, b| b.total().total_cmp(&a.total()));
        let (per_stage, mut left) = (mesh.ranks() / mesh.stages, ranks);
        stages.into_iter().fold(Memory::default(), |sum, stage| {
            let ranks = left.min(per_stage);
            left -= ranks;
            let add = |sum: f64, one: f64| sum + one * f64::from(ranks);
            Memory {
                weights: add(sum.weights, stage.weights),
                optimizer: add(sum.optimizer, stage.optimizer),
                gradients: add(sum.gradients, stage.gradients),
                activations: add(sum.activations, stage.activations),
            }
        })
    }

    /// Bytes of a checkpoint: weights and both moments in f32.
    #[must_use]
    pub fn checkpoint_bytes(&self) -> f64 {
        3.0 * F32 * self.model.parameters as f64
    }

    /// Bytes of weights, gradients and both moments on a rank, as guides count them: 4, 4 and 8
    /// for a parameter, each divided as the sharding says.
    #[must_use]
    pub fn state_bytes(&self, mesh: Mesh) -> f64 {
        let (model, tensor) = (&self.model, f64::from(mesh.tensor));
        // Without FSDP, expert parallelism replicates everything but the experts.
        let replicates = self.divides_only_experts() && !self.shards_dense(mesh);
        let copies = if replicates { tensor - 1.0 } else { 0.0 };
        let dense = model.embedding.copied + model.layers * model.block.copied + model.head.copied;
        let own =
            (model.parameters as f64 + copies * dense as f64) / f64::from(mesh.stages) / tensor;
        let shard = |is_sharded| if is_sharded { own / f64::from(mesh.cuts()) } else { own };
        F32 * shard(self.sharding == Sharding::Zero3)
            + F32 * shard(self.sharding.cuts_gradients())
            + 2.0 * F32 * shard(self.sharding.is_sharded())
    }

    /// Whether a lost rank's state is always held by another one, so that nothing
    /// is read from a checkpoint and at most one step is redone.
    #[must_use]
    pub fn survives_live(&self, mesh: Mesh) -> bool {
        mesh.copies() > 1
    }

    /// The turns of a step: its micro-batches per data-parallel rank, rounded up.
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
        let facts = &self.model.facts;
        facts.divides.len() == 1 && facts.divided(Dimension::Experts).is_some()
    }

    /// Whether the state of non-expert parameters is sharded over the expert-parallel ranks too.
    pub(super) fn shards_dense(&self, mesh: Mesh) -> bool {
        mesh.tensor > 1 && self.sharding.cuts_gradients() && self.divides_only_experts()
    }

    /// The number of elements whose master weights and moments a rank of `stage` holds.
    pub(crate) fn held(&self, mesh: Mesh, stage: u32) -> f64 {
        let copies = if self.shards_dense(mesh) { f64::from(mesh.tensor) } else { 1.0 };
        let part =
            |unit: &Elements| unit.part(mesh.tensor) - unit.copied as f64 * (1.0 - 1.0 / copies);
        self.units_by(mesh, stage, part).iter().sum::<f64>() / f64::from(mesh.cuts())
    }

    /// For each unit of a stage, its elements on one tensor-parallel rank.
    pub(super) fn units(&self, mesh: Mesh, stage: u32) -> Vec<f64> {
        self.units_by(mesh, stage, |unit| unit.part(mesh.tensor))
    }

    fn units_by(&self, mesh: Mesh, stage: u32, size: impl Fn(&Elements) -> f64) -> Vec<f64> {
        let Footprint { embedding, block, head, .. } = &self.model;
        let [embedding, block, head] = [embedding, block, head].map(size);
        let mut units = Vec::new();
        for chunk in self.chunks_of(mesh, stage) {
            units.extend(chunk.has_embedding.then_some(embedding));
            units.extend(std::iter::repeat_n(block, chunk.blocks.len()));
            units.extend(chunk.has_head.then_some(head));
        }
        units
    }

    /// A stage's chunks of the model, with the activations that each of their blocks keeps.
    pub(super) fn chunks_of(&self, mesh: Mesh, stage: u32) -> Vec<Chunk> {
        let chunks = if mesh.stages == 1 { 1 } else { self.chunks };
        let parts = mesh.stages * chunks;
        let split = self.deal.blocks(self.model.layers as u32, parts);
        let keeps = self.recompute.blocks(&self.model, mesh.tensor);
        let part = |chunk| {
            let part = chunk * mesh.stages + stage;
            let blocks = &split[part as usize];
            let blocks = keeps[blocks.start as usize..blocks.end as usize].to_vec();
            Chunk { has_embedding: part == 0, has_head: part + 1 == parts, blocks }
        };
        (0..chunks).map(part).collect()
    }

    /// Tokens of a micro-batch that a rank computes with.
    pub(crate) fn tokens(&self, mesh: Mesh) -> f64 {
        f64::from(self.local_batch) * f64::from(self.seq_len) / f64::from(mesh.context)
    }
}
