//! Estimates the peak memory of a rank's tensors, on CPUs or GPUs, with one micro-batch at a time.
//!
//! A backward pass frees activations as it allocates gradients, so the peak is at one of its ends.
//! A rank computes one micro-batch per *turn*. Gradients are added in a fixed tree, so it holds a
//! *partial sum* for each subtree in the `covering` of its micro-batches so far.

use job_types::shares::covering;

use super::{Estimator, F32, GpuOptions, IDLE_WEIGHTS, Memory, attention::SMS};
use crate::{Sharding, mesh::Mesh, pipeline::Schedule, recompute::Keeps, stragglers::Workload};

/// Bounds on the search for the rank and turn with the most partial sums.
pub(super) const SEARCHED_RANKS: usize = 16;
const SEARCHED_TURNS: u32 = 256;

/// How ranks accumulate gradients under a [`Workload`], which decides their memory.
struct Accumulation {
    /// The most turns of any rank.
    turns: u32,
    /// For each turn of each rank: its index, and the partial gradient sums held before it.
    sums: Vec<(u32, f64)>,
}

impl Estimator {
    /// What a rank of a stage holds at its peak; on a CPU if `gpu` is `None`.
    pub(super) fn peak(&self, mesh: Mesh, stage: u32, gpu: Option<GpuOptions>) -> Memory {
        let accumulation = self.accumulation(mesh, &self.even(mesh), SEARCHED_RANKS);
        self.peak_of(mesh, stage, (gpu, SMS), &accumulation)
    }

    /// The largest peak of any stage, on GPUs with `sms` streaming multiprocessors.
    pub(super) fn fullest(&self, mesh: Mesh, gpu: Option<GpuOptions>, sms: i64) -> Memory {
        let accumulation = self.accumulation(mesh, &self.even(mesh), SEARCHED_RANKS);
        let peaks =
            (0..mesh.stages).map(|stage| self.peak_of(mesh, stage, (gpu, sms), &accumulation));
        peaks.max_by(|a, b| a.total().total_cmp(&b.total())).unwrap_or_default()
    }

    /// The bytes by which `workload` raises the peak of the fullest rank over that of equal
    /// shares; on CPUs if `gpu` is `None`.
    #[must_use]
    pub fn extra_memory(&self, mesh: Mesh, gpu: Option<GpuOptions>, workload: &Workload) -> f64 {
        let [uneven, even] = [workload, &self.even(mesh)].map(|workload| {
            let accumulation = self.accumulation(mesh, workload, usize::MAX);
            let peaks = (0..mesh.stages)
                .map(|stage| self.peak_of(mesh, stage, (gpu, SMS), &accumulation).total());
            peaks.fold(0.0, f64::max)
        });
        (uneven - even).max(0.0)
    }

    fn peak_of(
        &self,
        mesh: Mesh,
        stage: u32,
        (gpu, sms): (Option<GpuOptions>, i64),
        accumulation: &Accumulation,
    ) -> Memory {
        let GpuOptions { fast_reduction, .. } = gpu.unwrap_or_default();
        let units = self.units(mesh, stage);
        let all = units.iter().sum::<f64>();
        let largest = units.iter().copied().fold(0.0, f64::max);
        // A rank accumulates its whole gradient shard, even if it holds the state of only a part.
        let shard = all / f64::from(mesh.cuts());
        let held = self.held(mesh, stage);
        let compute = f64::from(self.compute_bytes);
        let scatters = self.scatters(mesh);
        let sum_bytes = self.sum_bytes();
        let has_two_hops = mesh.ranks() > self.node && self.node > mesh.context * mesh.tensor;
        // Elements of one partial sum, and bytes per element of a reduction's buffers.
        let (sum, in_flight) = match (scatters, fast_reduction) {
            (true, false) => (
                shard * f64::from(mesh.context),
                2.0 * self.gradient_bytes() + self.relay_bytes(mesh),
            ),
            (true, true) => (shard, sum_bytes + sum_bytes / f64::from(mesh.cuts())),
            // A sum within each node first receives a whole bucket, beside the result.
            (false, false) if mesh.degree() > 1 && has_two_hops => (all, 2.0 * sum_bytes),
            (false, _) if mesh.degree() > 1 => (all, F32),
            (false, _) => (all, 0.0),
        };
        let state = self.state(mesh, stage, gpu);
        let working = gpu.map(|gpu| self.working_bytes(mesh, gpu, sms));
        let activations = self.activations(mesh, stage, accumulation.turns, working);
        let first_block = self.kept_bytes(Keeps::All, mesh, gpu.is_some()) + working.unwrap_or(0.0);
        let block = self.model.block.part(mesh.tensor);
        // While the first block works, it and the embedding have no float32 gradients yet.
        let missing = block + if stage == 0 { self.model.embedding.part(mesh.tensor) } else { 0.0 };
        let missing = working.map_or(0.0, |_| missing * held / all.max(1.0));
        let candidates = accumulation.sums.iter().flat_map(|&(turn, sums)| {
            let accumulated = sum_bytes * sum * if fast_reduction { sums.min(1.0) } else { sums };
            // The last reduce-scatter of a micro-batch is awaited in the next backward pass.
            let pending = units.first().filter(|_| scatters && turn > 0).unwrap_or(&0.0);
            let end = |held: f64, unit| accumulated.max(F32 * held) + (compute + in_flight) * unit;
            // The pass ends with a block, and then with the embedding, which has no activations.
            [
                (accumulated + in_flight * pending, activations(turn)),
                (end(held - missing, block), first_block),
                (end(held, largest), 0.0),
            ]
        });
        highest_peak(state, candidates)
    }

    pub(crate) fn even(&self, mesh: Mesh) -> Workload {
        Workload::even(mesh, self.sharding, self.micro_batches)
    }

    /// The weights and moments of a stage.
    pub(super) fn state(&self, mesh: Mesh, stage: u32, gpu: Option<GpuOptions>) -> Memory {
        let cpu_offload = gpu.is_some_and(|gpu| gpu.cpu_offload);
        let held = self.held(mesh, stage);
        Memory {
            weights: self.weights(mesh, &self.units(mesh, stage), held, cpu_offload),
            optimizer: if cpu_offload { 0.0 } else { 2.0 * F32 * held },
            ..Memory::default()
        }
    }

    /// Counts the turns and partial sums of the first `owners` shares of a workload.
    fn accumulation(&self, mesh: Mesh, workload: &Workload, owners: usize) -> Accumulation {
        let Workload { shares, idle } = workload;
        // Under FSDP a rank accumulates its shard of the micro-batches of its whole replica.
        let pipelines = mesh.degree() / shares.ranks() as u32;
        let mut accumulation = Accumulation { turns: 0, sums: Vec::new() };
        for owner in (0..shares.ranks()).take(owners) {
            let (own, first) = (shares.of(owner), owner as u32 * pipelines);
            let active = (pipelines as usize - idle.range(first..first + pipelines).count()).max(1);
            accumulation.turns = accumulation.turns.max(own.len().div_ceil(active) as u32);
            let turns = (0..SEARCHED_TURNS).zip(own.clone().step_by(active));
            let sums = |next| covering(own.start..next, shares.total()).count() as f64;
            accumulation.sums.extend(turns.map(|(turn, next)| (turn, sums(next))));
        }
        accumulation
    }

    /// Bytes of the master weights on the device, and of their copies in the compute dtype.
    fn weights(&self, mesh: Mesh, units: &[f64], held: f64, cpu_offload: bool) -> f64 {
        let (all, compute) = (units.iter().sum::<f64>(), f64::from(self.compute_bytes));
        let is_sharded = mesh.cuts() > 1 || self.shards_dense(mesh);
        let gathered = if self.sharding == Sharding::Zero3 && self.reshards {
            // A unit, the prefetched one, and those that are idle.
            let pair = units.windows(2).map(|pair| pair[0] + pair[1]).reduce(f64::max);
            all.min(pair.unwrap_or(all) + IDLE_WEIGHTS as f64)
        } else {
            all
        };
        match (cpu_offload, is_sharded) {
            // The rank's shard is uploaded once a step, in the compute dtype.
            (true, true) => compute * (held + gathered),
            (true, false) => compute * gathered,
            // The model computes with the master weights themselves.
            (false, false) if compute == F32 => F32 * all,
            (false, _) => F32 * held + compute * gathered,
        }
    }

    /// Bytes that a block saves of one micro-batch for its backward pass.
    pub(super) fn kept_bytes(&self, keeps: Keeps, mesh: Mesh, on_gpu: bool) -> f64 {
        let (facts, compute) = (&self.model.facts, f64::from(self.compute_bytes));
        let mut elements = self.model.kept(keeps, mesh.tensor);
        // CUDA's float32 attention has no grouped heads, so keys and values are repeated.
        if on_gpu && compute == F32 && mesh.context == 1 && keeps != Keeps::Input {
            let repeated = 2 * facts.queries.saturating_sub(facts.keys);
            elements += repeated as f64 / f64::from(mesh.tensor);
        }
        if on_gpu && compute < F32 && keeps != Keeps::Input {
            elements -= self.silu_elements() as f64 / f64::from(mesh.tensor);
        }
        compute * self.tokens(mesh) * elements
    }

    /// The most that a block's backward pass on a GPU holds beyond the block's activations. That is
    /// in the feed-forward layer, or in attention once some activations are freed.
    pub(super) fn working_bytes(&self, mesh: Mesh, gpu: GpuOptions, sms: i64) -> f64 {
        let (facts, compute) = (&self.model.facts, f64::from(self.compute_bytes));
        // The `cheap` activations are the outputs of two norms and of the feed-forward's gate.
        let ffn_width = (facts.cheap.copied + facts.cheap.divided).saturating_sub(2 * facts.dim);
        let [dim, queries, keys, ffn_width, silu] =
            [facts.dim, facts.queries, facts.keys, ffn_width, self.silu_elements()]
                .map(|elements| elements as f64 / f64::from(mesh.tensor));
        let workspace = match (gpu.fast_reduction || compute == F32, mesh.context) {
            (true, 1) => 3.0 * queries + 2.0 * keys,
            (false, 1) => self.attention_workspace(mesh, sms),
            // Context parallelism sums the gradients of its calls in float32.
            (one_split, _) => {
                let sms = if one_split { 1 } else { sms };
                self.attention_workspace(mesh, sms) + 4.0 * (queries + keys)
            }
        };
        // With the gradient of its output, and without the feed-forward's input and product.
        let attention = workspace + queries - facts.dim as f64 - (2.0 * ffn_width - silu);
        // The block's output and its gradient, and the pipeline's send and receive buffers.
        let flowing = dim * if mesh.stages > 1 { 6.0 } else { 2.0 };
        compute * self.tokens(mesh) * (flowing + attention.max(ffn_width + silu))
    }

    /// Elements of `silu(gate)` in a block, which the fused SwiGLU does not keep.
    fn silu_elements(&self) -> usize {
        let facts = &self.model.facts;
        let [kept, cheap] = [facts.kept, facts.cheap].map(|of| of.copied + of.divided);
        // Besides its norms and attention, a block with SwiGLU keeps four tensors of this width.
        let ffn_width = cheap.saturating_sub(2 * facts.dim);
        let is_gated = kept >= 4 * facts.dim + 2 * (facts.queries + facts.keys) + 4 * ffn_width;
        if is_gated { ffn_width } else { 0 }
    }

    /// Returns a function from a turn to the bytes of activations at the start of its backward
    /// pass. `working` is [`Self::working_bytes`] on a GPU, and `None` on a CPU.
    pub(super) fn activations(
        &self,
        mesh: Mesh,
        stage: u32,
        turns: u32,
        working: Option<f64>,
    ) -> impl Fn(u32) -> f64 {
        let (chunks, on_gpu) = (self.chunks_of(mesh, stage), working.is_some());
        let kept = |keeps: &Keeps| self.kept_bytes(*keeps, mesh, on_gpu);
        let blocks = || chunks.iter().flat_map(|chunk| &chunk.blocks);
        let recomputed = blocks().map(|keeps| kept(&Keeps::All) - kept(keeps)).fold(0.0, f64::max);
        let in_flight = match (mesh.stages, self.schedule) {
            (1, _) => 1,
            (_, Schedule::GPipe) => turns * self.chunks,
            // The micro-batches in flight reach their maximum within four turns per stage.
            (stages, schedule) => {
                let turns = turns.min(4 * stages);
                schedule.timeline(stages, self.chunks, turns).kept(stage)
            }
        };
        let in_flight = f64::from(in_flight) / chunks.len() as f64;
        let has_head = chunks.iter().any(|chunk| chunk.has_head);
        let vocabulary = self.model.facts.vocab_size as f64 / f64::from(mesh.tensor);
        // The log-probabilities, their gradient and that of the logits, in float32. The
        // vocabulary-parallel loss has two such tensors, and one in the compute dtype.
        let compute = f64::from(self.compute_bytes);
        let per_logit = if on_gpu && compute < F32 && vocabulary % 8.0 == 0.0 {
            // The fused loss has only the logits, their gradient and that of the head.
            compute * (2.0 + self.model.facts.dim as f64 / self.tokens(mesh))
        } else {
            2.0 * F32 + if mesh.tensor > 1 { compute } else { F32 }
        };
        // The head's input, and the norm's output and its gradient for all tokens.
        let normed = self.model.facts.dim as f64 * (2.0 + 1.0 / f64::from(mesh.tensor));
        let per_token = per_logit * vocabulary + if on_gpu { compute * normed } else { 0.0 };
        let loss = if has_head { per_token * self.tokens(mesh) } else { 0.0 };
        let recomputed = recomputed + working.unwrap_or(0.0);
        let each = blocks().map(kept).sum::<f64>();
        // A pipeline drains in its last turns. The loss is freed before a block is recomputed.
        move |turn| in_flight.min(turns.saturating_sub(turn).into()) * each + recomputed.max(loss)
    }
}

/// Completes `state` with the candidate, as bytes of (gradients, activations), that needs most.
pub(super) fn highest_peak(state: Memory, peaks: impl IntoIterator<Item = (f64, f64)>) -> Memory {
    let memory = |(gradients, activations)| Memory { gradients, activations, ..state };
    peaks.into_iter().map(memory).max_by(|a, b| a.total().total_cmp(&b.total())).unwrap_or(state)
}
