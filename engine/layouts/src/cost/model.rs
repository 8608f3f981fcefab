//! The cost model's description of a job, and the memory that it needs on a mesh. "Script" means a
//! Python training script, as opposed to the built-in engine. A *round* is the micro-batches that
//! share an all-gather, and `mesh.cuts()` is the number of shards of the state.

use serde::{Deserialize, Serialize};

use super::{Kernels, Machine, ScriptMemory, USABLE_HOST};
use crate::{
    Sharding,
    estimate::{Estimator, GpuOptions, Memory, Rates},
    mesh::{Mesh, Parallel},
    peers::DEFAULT_COPIES,
    recompute::Keeps,
    stragglers::Workload,
};

/// A turn's time is averaged over this many turns, so that the optimizer hardly counts.
const SAMPLE_TURNS: u32 = 64;
/// The elements that the engine packs for one round of Muon, unless a single matrix has more.
const MUON_ROUND: f64 = (64 << 20) as f64;
/// Bytes that Muon's element-wise kernels move for each element, beyond those of AdamW.
const MUON_BYTES: f64 = 135.0;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Model {
    /// The estimator for the trained weights.
    pub run: Estimator,
    pub frozen: Option<Frozen>,
    /// `None` on CPUs.
    pub gpu: Option<GpuOptions>,
    /// `parallelism.sharding = "auto"`
    pub auto: bool,
    /// A script's activations are unknown until it runs, and its replicas all-reduce after the
    /// backward pass.
    pub is_script: bool,
    /// Even a small model is gathered for every pass.
    pub always_reshards: bool,
    pub max_round: u32,
    pub max_copies: u32,
    /// `elastic.peer_copies = "on"`
    pub requires_copies: bool,
    pub checkpoints: bool,
    /// `None` where the compute cannot be estimated: on CPUs, and for scripts.
    pub kernels: Option<Kernels>,
    pub experts: Option<Experts>,
    pub muon: Option<Muon>,
    /// The elements that take one byte each after their all-gather.
    pub gathered_in_float8: f64,
    /// An estimate of [`Speeds::turn`](super::Speeds::turn).
    pub turn: Option<f64>,
    /// A script's sizes. They have their own message, as this struct's encoding must not change.
    #[serde(skip)]
    pub script: Option<ScriptMemory>,
    /// `activation_checkpoint.mode = "auto"`: each mesh recomputes all blocks or none. Turns and
    /// lower bounds still follow `run.recompute`. The leader reads this from the job's keys.
    #[serde(skip)]
    pub auto_recompute: bool,
}

/// The weights that LoRA or a script does not train.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Frozen {
    /// As a model of 32-bit words, which are sharded and gathered like float32 weights.
    pub run: Estimator,
    /// Bytes of the largest dequantized matrix.
    pub dequantized: f64,
}

/// The layers of a mixture of experts, whose experts are evenly loaded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Experts {
    pub layers: Vec<usize>,
    pub top_k: usize,
    /// With expert parallelism, the tensor-parallel degree within its groups.
    pub inner_degree: Option<u32>,
}

/// The matrices that Muon orthogonalizes. Each pair is the sum over all, and the largest one.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Muon {
    pub elements: [f64; 2],
    pub flops: [f64; 2],
}

impl Model {
    /// Full training of a dense model on CPUs, with the default keys.
    #[must_use]
    pub fn new(run: Estimator) -> Self {
        Self {
            run,
            frozen: None,
            gpu: None,
            auto: false,
            is_script: false,
            always_reshards: false,
            max_round: u32::MAX,
            max_copies: DEFAULT_COPIES,
            requires_copies: false,
            checkpoints: true,
            kernels: None,
            experts: None,
            muon: None,
            gathered_in_float8: 0.0,
            turn: None,
            script: None,
            auto_recompute: false,
        }
    }

    /// The seconds that a GPU with these `rates` computes for one micro-batch.
    #[must_use]
    pub fn turn_at(&self, parallel: &Parallel, rates: &Rates) -> Option<f64> {
        let run = Estimator { micro_batches: SAMPLE_TURNS, ..self.run.clone() };
        let ranks_of_one_pipeline = parallel.stages() * parallel.team();
        let mesh = parallel.over(run.sharding, ranks_of_one_pipeline, 1);
        Some(run.kernel_time(mesh, self.kernels.as_ref()?, rates).total() / f64::from(SAMPLE_TURNS))
    }

    /// The same job with shorter sequences.
    #[must_use]
    pub fn with_seq_len(mut self, seq_len: u32) -> Self {
        self.runs_mut().for_each(|run| run.seq_len = seq_len);
        self
    }

    /// A rank's bytes of weights and optimizer state.
    #[must_use]
    pub fn state(&self, mesh: Mesh) -> f64 {
        match &self.script {
            Some(script) => script.state_on(mesh),
            None => self.run.offloaded_bytes(mesh) + self.frozen_shard(mesh),
        }
    }

    /// A rank's bytes of frozen weights.
    #[must_use]
    pub fn frozen_shard(&self, mesh: Mesh) -> f64 {
        self.frozen.as_ref().map_or(0.0, |of| of.run.float32_shard_bytes(mesh))
    }

    /// The highest peak device memory of any rank, with `round` micro-batches per round.
    #[must_use]
    pub fn memory(&self, mesh: Mesh, round: u32) -> Memory {
        match &self.script {
            Some(script) => script.peak(&self.run, mesh, &self.run.sampled(mesh), round),
            None => self.adjust(mesh, self.run.memory_in_rounds(mesh, self.gpu_kernels(), round)),
        }
    }

    /// The most micro-batches that a rank runs together, with a `budget` of bytes beyond the needs
    /// of one at a time.
    #[must_use]
    pub fn round_size(&self, mesh: Mesh, workload: &Workload, budget: u64) -> u32 {
        let Some(script) = &self.script else {
            return self.run.round_size(mesh, self.gpu, workload, (self.max_round, budget));
        };
        let peak = |size| script.peak(&self.run, mesh, workload, size);
        let limit = self.max_round.min(script.max_round);
        self.run.largest_round(mesh, workload, (limit, budget), peak)
    }

    /// A script's peak memory if it keeps its weights gathered: frozen ones for a generation, and
    /// trained ones for a step. `None` if that is not allowed or exceeds the budget for rounds.
    /// Like rounds, it needs a script that can repeat a step after running out of memory.
    #[must_use]
    pub fn kept_memory(&self, mesh: Mesh, machine: &Machine) -> Option<Memory> {
        let script = self.script.filter(|script| script.max_round > 1 && !self.always_reshards)?;
        let kept = script.kept_peak(&self.run, mesh)?;
        let needs = self.memory(mesh, 1).total();
        (kept.total() <= needs + machine.round_budget(needs) as f64).then_some(kept)
    }

    /// The round size with weights kept gathered: all of a rank's micro-batches, up to `limit`.
    #[must_use]
    pub fn kept_round(&self, mesh: Mesh, workload: &Workload, limit: u32) -> u32 {
        self.run.largest_round(mesh, workload, (limit, 0), |_| Memory::default())
    }

    /// A lower bound for any GPU and any data. Only this estimate may be used to refuse a job.
    #[must_use]
    pub fn least_gpu_memory(&self, mesh: Mesh) -> Memory {
        self.adjust(mesh, self.run.least_gpu_memory(mesh, self.gpu.unwrap_or_default()))
    }

    /// The total memory of the `ranks` ranks that need most, on CPUs.
    #[must_use]
    pub fn memory_of_ranks(&self, mesh: Mesh, ranks: u32) -> Memory {
        let memory = self.run.memory_of_ranks(mesh, ranks);
        let frozen = self.frozen_memory(mesh) * f64::from(ranks.min(mesh.ranks()));
        Memory { weights: memory.weights + frozen, ..memory }
    }

    /// The host memory that a rank on a GPU needs, by purpose.
    #[must_use]
    pub fn host_parts(&self, mesh: Mesh) -> [(&'static str, f64); 2] {
        let offloaded =
            if self.gpu.is_some_and(|gpu| gpu.cpu_offload) { self.state(mesh) } else { 0.0 };
        let staged = if self.checkpoints { self.run.staging_bytes(mesh) } else { 0.0 };
        [("CPU offload", offloaded), ("checkpoint staging", staged)]
    }

    /// A rank's host memory while it reshards, since its new shard may pass through there.
    pub(super) fn host_memory(&self, mesh: Mesh, device: &Memory) -> f64 {
        let resident = if self.gpu.is_some() { 0.0 } else { device.total() };
        self.state(mesh)
            + resident
            + self.host_parts(mesh).iter().map(|(_, bytes)| bytes).sum::<f64>()
    }

    /// The peer copies that a rank has room for in `host_bytes`, beside the `host_memory` that it
    /// needs itself. During a resharding it holds each copy twice.
    pub(super) fn copy_room(&self, mesh: Mesh, host_bytes: u64, host_memory: f64) -> u32 {
        let room = (USABLE_HOST * host_bytes as f64 - host_memory) / (2.0 * self.state(mesh));
        if self.max_copies == 0 { 0 } else { room as u32 }
    }

    pub(super) fn runs_mut(&mut self) -> impl Iterator<Item = &mut Estimator> {
        let frozen = self.frozen.iter_mut().map(|frozen| &mut frozen.run);
        frozen.chain([&mut self.run])
    }

    /// A script does not run the engine's kernels, so their workspaces do not count.
    fn gpu_kernels(&self) -> Option<GpuOptions> {
        self.gpu.filter(|_| !self.is_script)
    }

    fn frozen_memory(&self, mesh: Mesh) -> f64 {
        let memory = |frozen: &Frozen| {
            frozen.run.memory_in_rounds(mesh, self.gpu_kernels(), 1).weights + frozen.dequantized
        };
        self.frozen.as_ref().map_or(0.0, memory)
    }

    /// Corrects the memory of the `trained` weights for float8, Muon and the frozen weights.
    fn adjust(&self, mesh: Mesh, mut trained: Memory) -> Memory {
        let reshards = self.run.sharding == Sharding::Zero3 && self.run.reshards;
        // With resharding, only two blocks are gathered at a time.
        if mesh.cuts() > 1 && !reshards {
            let saved = f64::from(self.run.compute_bytes - 1) * self.gathered_in_float8;
            trained.weights -= saved / f64::from(mesh.stages * mesh.tensor);
        }
        if let Some(muon) = self.muon {
            let shard = self.run.float32_shard_bytes(mesh);
            let [elements, largest] = share(muon.elements, mesh);
            // The directions and a round in bfloat16, and two float32 copies of one matrix.
            let working = 2.0 * (elements + elements.min(MUON_ROUND).max(largest)) + 8.0 * largest;
            let in_muon_step = Memory {
                weights: if reshards { trained.weights.min(shard) } else { trained.weights },
                optimizer: trained.optimizer + working,
                gradients: shard,
                activations: 0.0,
            };
            trained = if in_muon_step.total() > trained.total() { in_muon_step } else { trained };
        }
        Memory { weights: trained.weights + self.frozen_memory(mesh), ..trained }
    }
}

impl Experts {
    /// The bytes that a rank sends in the tensor dimension, if a dense model sends `dense` bytes.
    pub(super) fn traffic(&self, run: &Estimator, mesh: Mesh, dense: f64) -> f64 {
        let (ranks, stages) = (f64::from(mesh.tensor), f64::from(mesh.stages));
        let keeps = run.recompute.blocks(&run.model, mesh.tensor);
        let passes = |layer: &usize| if keeps[*layer] == Keeps::Input { 3.0 } else { 2.0 };
        let passes: f64 = self.layers.iter().map(passes).sum();
        let tokens = f64::from(run.turns(mesh)) * run.tokens(mesh) / ranks;
        let row = run.model.facts.dim as f64 * f64::from(run.compute_bytes);
        let to_others = (ranks - 1.0) / ranks;
        let all_to_alls = 2.0 * passes / stages * tokens * self.top_k as f64 * row * to_others;
        let Some(inner) = self.inner_degree.filter(|_| mesh.tensor > 1) else {
            return dense + all_to_alls;
        };
        // Activations stay within TP groups. Between those, the replicated float32 gradients are
        // all-reduced, or under FSDP reduce-scattered.
        let model = &run.model;
        let copied = model.embedding.copied + model.layers * model.block.copied + model.head.copied;
        let passes = if run.sharding.cuts_gradients() { 1.0 } else { 2.0 };
        let gradients = passes * 4.0 * copied as f64 / stages / f64::from(mesh.cuts()) * to_others;
        dense * f64::from(inner - 1) / (ranks - 1.0) + all_to_alls + gradients
    }
}

impl Muon {
    /// The seconds of its kernels and of its transfers within a node, and the bytes that a rank
    /// sends to other nodes. Nothing else runs meanwhile.
    pub(super) fn cost(
        &self,
        mesh: Mesh,
        (on_node, copies): (u32, u32),
        rates: &Rates,
    ) -> [f64; 2] {
        let [elements, largest] = share(self.elements, mesh);
        let [flops, largest_flops] = share(self.flops, mesh);
        let seconds =
            flops.max(largest_flops) / rates.matmul + MUON_BYTES * elements / rates.memory;
        let gathered = 4.0 * elements.max(largest);
        let copied = 2.0 * elements * f64::from(copies);
        match mesh.ranks() / mesh.copies() <= on_node {
            true => [seconds + gathered / rates.nvlink, copied],
            false => [seconds, gathered + copied],
        }
    }
}

/// A rank's share of a sum over all matrices, and the largest matrix.
fn share([all, largest]: [f64; 2], mesh: Mesh) -> [f64; 2] {
    [all / f64::from(mesh.ranks() / mesh.copies()), largest]
}
