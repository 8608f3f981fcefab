//! Sizes FSDP's rounds and estimates their memory. A round's micro-batches share each all-gather.
//! Those of a *wave* also share a reduce-scatter, which travels in *hops* (see [`scatter`]).

use std::cell::LazyCell;

use job_types::shares::covering;

use super::{Estimator, F32, GpuOptions, Memory, attention::SMS, peak};
use crate::{
    mesh::Mesh,
    recompute::Keeps,
    scatter::{self, Wave},
    stragglers::Workload,
};

/// A bound on the search for the round with the most partial sums.
pub(super) const SEARCHED_ROUNDS: usize = 64;

impl Estimator {
    /// The most micro-batches, up to `limit`, that a rank can run together with `spare` bytes
    /// beyond the needs of one at a time: all that it has, or a power of two. It is 1 without FSDP
    /// and in a pipeline. On CPUs, `gpu` is `None`.
    #[must_use]
    pub fn round_size(
        &self,
        mesh: Mesh,
        gpu: Option<GpuOptions>,
        workload: &Workload,
        (limit, spare): (u32, u64),
    ) -> u32 {
        self.largest_round(mesh, workload, (limit, spare), |size| match size {
            1 => self.peak(mesh, 0, gpu),
            _ => self.round_peak(mesh, gpu, workload, size),
        })
    }

    /// Returns the largest round size whose `peak` is at most `spare` bytes above `peak(1)`. It
    /// tries all of a rank's micro-batches, up to `limit`, and then smaller powers of two.
    pub(crate) fn largest_round(
        &self,
        mesh: Mesh,
        workload: &Workload,
        (limit, spare): (u32, u64),
        peak: impl Fn(u32) -> Memory,
    ) -> u32 {
        if !self.scatters(mesh) || mesh.stages > 1 {
            return 1;
        }
        let turns = replicas(mesh, workload).map(|(own, ranks)| (own.len() as u32).div_ceil(ranks));
        let most = turns.max().unwrap_or(1).min(limit).max(1);
        let smaller = (1..=most.ilog2()).rev().map(|level| 1 << level);
        // Computed lazily: the planner evaluates many layouts, and most have no rounds.
        let available = LazyCell::new(|| peak(1).total() + spare as f64);
        let fits = |size| peak(size).total() <= *available;
        [most].into_iter().chain(smaller).find(|size| *size > 1 && fits(*size)).unwrap_or(1)
    }

    /// The peak of the fullest rank in rounds of a [`Self::round_size`].
    #[must_use]
    pub fn memory_in_rounds(&self, mesh: Mesh, gpu: Option<GpuOptions>, size: u32) -> Memory {
        match gpu {
            _ if size > 1 => self.round_peak(mesh, gpu, &self.even(mesh), size),
            Some(_) => self.fullest(mesh, gpu, SMS),
            None => self.memory(mesh),
        }
    }

    /// Whether gradients are reduce-scattered during the backward pass.
    pub(super) fn scatters(&self, mesh: Mesh) -> bool {
        self.sharding.cuts_gradients() && mesh.cuts() > 1
    }

    /// The first replicas of the even workload, which stand for all in an estimate.
    pub(crate) fn sampled(&self, mesh: Mesh) -> Workload {
        let Workload { shares, idle } = self.even(mesh);
        let replicas = shares.ranks().min(peak::SEARCHED_RANKS);
        let counts = (0..replicas).map(|at| shares.of(at).len() as u32);
        Workload { shares: job_types::shares::uneven(&Vec::from_iter(counts)), idle }
    }

    pub(super) fn sampled_rounds(
        &self,
        mesh: Mesh,
        size: u32,
    ) -> impl Iterator<Item = Vec<Vec<Wave>>> {
        let (shares, total) = (self.sampled(mesh).shares, self.micro_batches);
        (0..shares.ranks()).map(move |at| scatter::rounds(shares.of(at), total, mesh.shards, size))
    }

    /// Bytes for each element of a unit that a wave's later hops send and receive, on equal nodes.
    pub(super) fn relay_bytes(&self, mesh: Mesh) -> f64 {
        let on_node = (self.node / (mesh.context * mesh.tensor)).clamp(1, mesh.shards);
        let widths = scatter::widths(mesh.shards, mesh.shards.div_ceil(on_node), on_node);
        let later: f64 = widths.into_iter().flatten().map(|width| 1.0 / f64::from(width)).sum();
        2.0 * self.sum_bytes() * later
    }

    /// Bytes for each element in a wave's first hop.
    pub(super) fn wire_bytes(&self, wave: &Wave) -> f64 {
        if wave.size > 1 { self.sum_bytes() } else { self.gradient_bytes() }
    }

    /// A backward pass frees activations as it accumulates gradients, so the peak is at the head,
    /// the last or first block, or the embedding. Pipelines have no rounds, so the stage is 0.
    fn round_peak(
        &self,
        mesh: Mesh,
        gpu: Option<GpuOptions>,
        workload: &Workload,
        size: u32,
    ) -> Memory {
        let fast = gpu.is_some_and(|gpu| gpu.fast_reduction);
        let (units, compute) = (self.units(mesh, 0), f64::from(self.compute_bytes));
        let model = &self.model;
        let [embedding, block, head] =
            [&model.embedding, &model.block, &model.head].map(|unit| unit.part(mesh.tensor));
        let cp_sums = if fast { 1.0 } else { f64::from(mesh.context) };
        let sum_bytes = self.sum_bytes();
        let shard_len = units.iter().sum::<f64>() / f64::from(mesh.cuts());
        let one_partial_sum = sum_bytes * cp_sums * shard_len;
        let (state, relay) = (self.state(mesh, 0, gpu), self.relay_bytes(mesh));
        let working = gpu.map(|gpu| self.working_bytes(mesh, gpu, SMS));
        let activations_at = self.activations(mesh, 0, 1, working);
        // After the only turn, just the transient activations remain.
        let (transient, kept) = (activations_at(1), activations_at(0) - activations_at(1));
        let recomputed = self.kept_bytes(Keeps::All, mesh, gpu.is_some());
        // Of each micro-batch, the embedding's output and what flows between two units.
        let hidden = compute * self.tokens(mesh) * model.facts.dim as f64;
        let flowing = 2.0 * hidden / f64::from(mesh.tensor);
        // On a GPU, `kept` and `working` already include these two tensors.
        let recomputed = recomputed + working.map_or(0.0, |working| working - flowing);
        let per_micro_batch = kept + if gpu.is_some() { flowing / 2.0 } else { flowing };

        let mut peaks = Vec::new();
        for (own, ranks) in replicas(mesh, workload) {
            let sums = |end| {
                let subtrees = covering(own.start..end, self.micro_batches).count();
                one_partial_sum * if fast { subtrees.min(1) } else { subtrees } as f64
            };
            // The last reduce-scatters of a round are awaited in the next backward pass.
            let (mut pending, mut sums_before) = (0.0, 0.0);
            let rounds = scatter::rounds(own.clone(), self.micro_batches, ranks, size);
            for round in rounds.iter().take(SEARCHED_ROUNDS) {
                let turns = f64::from(round.iter().map(|wave| wave.size).sum::<u32>());
                let end = round[round.len() - 1].micro_batches.end;
                // The complete sum is widened to float32.
                let sums_after = sums(end).max(if end == own.end { F32 * shard_len } else { 0.0 });
                // Bytes for each element of the unit that computes, and of the one before it.
                let (filling, in_flight) = if fast {
                    (compute + sum_bytes, sum_bytes + sum_bytes / f64::from(mesh.cuts()))
                } else {
                    let sent: f64 = round.iter().map(|wave| self.wire_bytes(wave)).sum();
                    let levels = round.iter().map(|wave| wave.size.ilog2()).max().unwrap_or(0);
                    let partial = sum_bytes * f64::from(levels.saturating_sub(1));
                    (compute + sent + partial, 2.0 * sent + relay * round.len() as f64)
                };
                let activations = turns * per_micro_batch;
                let last = (filling * embedding + in_flight * block).max(in_flight * embedding);
                let at_head = sums_before + pending + filling * head;
                let at_last_block = sums_before + in_flight * head.max(block) + filling * block;
                let at_embedding = sums_before.max(sums_after) + last;
                let at_first_block = sums_before.max(sums_after) + (in_flight + filling) * block;
                peaks.extend([
                    (at_head, activations + transient),
                    (at_last_block, activations + recomputed),
                    (at_embedding, turns * flowing),
                    (at_first_block, turns * flowing + recomputed),
                ]);
                (pending, sums_before) = (in_flight * embedding, sums_after);
            }
        }
        peak::highest_peak(state, peaks)
    }
}

/// For each replica, its micro-batches and the number of its data-parallel ranks that are not idle.
pub(super) fn replicas(
    mesh: Mesh,
    workload: &Workload,
) -> impl Iterator<Item = (std::ops::Range<u32>, u32)> {
    (0..workload.shares.ranks()).map(move |replica| {
        let first = replica as u32 * mesh.shards;
        let idle = workload.idle.range(first..first + mesh.shards).count() as u32;
        (workload.shares.of(replica), (mesh.shards - idle).max(1))
    })
}
