//! The time of a step on GPUs, by a roofline: FLOPs and bytes over the rates of one GPU model.
//!
//! `chaos-tests/gpu/speed` prices a trace of the real programs with the same [`Rates`]. The
//! counts of bytes here are fitted to that trace for Llama 8B. A test of `elastic plan` compares
//! the sum with steps that were measured on one H200.

use serde::{Deserialize, Serialize};

use super::{Estimator, F32, GpuOptions, wire::Wire};
use crate::{mesh::Mesh, model::Footprint, recompute::Keeps};

/// Times that a block's other kernels move each activation that it keeps.
const ACTIVATION_PASSES: f64 = 2.7;
/// The same for each adapter of a block: seven move their inputs and outputs three times each.
const ADAPTER_PASSES: f64 = 0.36;
/// Times that the loss moves each logit.
const LOGIT_PASSES: f64 = 3.0;
/// Bytes per parameter to cast, copy and accumulate weights and gradients in a micro-batch.
const BUFFER_BYTES: f64 = 11.5;
/// Bytes per parameter of the shard for AdamW and the gradient norm.
const UPDATE_BYTES: f64 = 42.0;
/// Bytes that float8's scales and casts move: per kept activation, and per gathered float8 weight.
const FLOAT8_BYTES: [f64; 2] = [6.0, 5.3];
/// Bytes that dequantizing an NF4 weight reads. It writes one element of the compute dtype.
const NF4_BYTES: f64 = 0.5625;
/// The share of the peak memory bandwidth that kernels reach.
const SUSTAINED_BANDWIDTH: f64 = 0.88;
/// How much longer attention takes when its backward pass is deterministic.
const DETERMINISM: f64 = 1.13;
/// Seconds in which the host launches the kernels and collectives of a unit, for a micro-batch.
/// It is assumed: the host limited none of the timed jobs without adapters.
const LAUNCH_SECONDS: f64 = 0.7e-3;
/// The same for each LoRA adapter. It is fitted to LoRA and QLoRA of Llama 8B on an H200's host,
/// whose steps varied by a fifth.
const ADAPTER_LAUNCH_SECONDS: f64 = 0.55e-3;
/// The tokens of a micro-batch from which its matmuls hide all the reading of their weights. It is
/// assumed. Shorter ones hide less in proportion, as training on short chats on an H200 suggests.
const HIDING_TOKENS: f64 = 2048.0;

/// What a GPU and its links sustain: FLOP/s, bytes/s and seconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Rates {
    /// Matmuls of 16-bit floats.
    pub matmul: f64,
    /// Matmuls in float8.
    pub float8: f64,
    /// Matmuls and attention in float32.
    pub float32: f64,
    /// FlashAttention-2, which `ordered` uses.
    pub flash_attention: f64,
    /// cuDNN's attention, which is not deterministic.
    pub cudnn_attention: f64,
    /// The peak bandwidth of device memory.
    pub memory: f64,
    /// What a rank sends within its node.
    pub nvlink: f64,
    /// What a rank sends to other nodes.
    pub network: f64,
    /// Copies between host and device.
    pub pcie: f64,
    /// Seconds of compute that a second of overlapped communication costs.
    pub contention: f64,
    /// Parameters that AdamW updates in a second on one CPU thread.
    pub host_update: f64,
    /// The same for a peer copy, whose threads are limited by the bandwidth of host memory.
    pub peer_update: f64,
}

impl Rates {
    /// The H100s of torchtitan's `benchmarks/llama3_h100_202412_torchtitan.md`: 500 W, 2.4 TB/s
    /// and 400 Gb/s. The matmul rates are fitted to its eager and float8 runs of Llama 8B on 8
    /// GPUs. `host_update` was measured on a 2 GHz Xeon. The rest is assumed.
    pub const H100: Self = Self {
        matmul: 543e12,
        float8: 938e12,
        float32: 45e12,
        flash_attention: 272e12,
        cudnn_attention: 421e12,
        memory: 2.4e12,
        nvlink: 350e9,
        network: 45e9,
        pcie: 40e9,
        contention: 0.15,
        host_update: 0.49e9,
        // 28 bytes each at 50 GB/s, which takes four CPUs.
        peer_update: 1.8e9,
    };
}

/// The inputs of the kernel times besides the [`Estimator`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Kernels {
    /// The whole model. With LoRA, the [`Estimator`] has only the adapters.
    pub model: Footprint,
    /// Parameters of the experts that a token does not pass.
    pub inactive: f64,
    /// The share of the matmuls that is in float8.
    pub float8: f64,
    /// Whether the model's weights get no gradients.
    pub frozen: bool,
    /// Attention need not be deterministic.
    pub fast: bool,
    /// The blocks' frozen weights are dequantized for every pass. This reaches the
    /// leader only through the estimated time of a micro-batch.
    #[serde(skip)]
    pub quantized: bool,
    /// The mean number of LoRA adapters in a block. It reaches the leader as `quantized` does.
    #[serde(skip)]
    pub adapters: f64,
    /// `None` for whole sequences. Only `elastic plan` sets it.
    #[serde(skip)]
    pub fill: Option<Fill>,
}

/// How much of its padded sequences a fine-tuning job really computes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Fill {
    /// The mean length of a sequence on the rank that the others wait for.
    pub length: f64,
    /// The mean length of the example that a token belongs to, and attends within.
    pub context: f64,
    /// The share of tokens with a label. Without tensor parallelism, the head computes only those.
    pub labelled: f64,
}

/// A step, before the speeds of its devices and links are known.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    pub(crate) kernels: StepTime,
    pub(crate) wire: Wire,
    pub(crate) rates: Rates,
    bubble: f64,
    /// The seconds of CPU offload, and of the updates of a rank's peer copies.
    offload: f64,
    copies: f64,
}

impl Step {
    /// Each rank updates `copies` peer copies. On CPUs (`gpu` is `None`), that counts as compute.
    pub(crate) fn new(
        run: &Estimator,
        mesh: Mesh,
        (kernels, wire): (StepTime, Wire),
        (gpu, copies): (Option<GpuOptions>, u32),
        rates: &Rates,
    ) -> Self {
        let shard_len = gpu.map_or(0.0, |_| run.offloaded_bytes(mesh) / (3.0 * F32));
        let offloaded = if gpu.is_some_and(|gpu| gpu.cpu_offload) { shard_len } else { 0.0 };
        let copied = F32 + f64::from(run.compute_bytes);
        Self {
            kernels,
            wire,
            rates: *rates,
            bubble: run.bubble(mesh),
            offload: offloaded * (copied / rates.pcie + 1.0 / rates.host_update),
            copies: shard_len * f64::from(copies) / rates.peer_update,
        }
    }

    /// Its time if kernels take `factor` times as long, and a node sends `link` bytes per second.
    pub(crate) fn time(&self, factor: f64, link: f64) -> StepTime {
        let mut time = self.kernels;
        for part in
            [&mut time.matmuls, &mut time.attention, &mut time.other_kernels, &mut time.launches]
        {
            *part *= factor;
        }
        let compute = time.total();
        let exposed = |with_copies| self.wire.exposed(compute, (&self.rates, link), with_copies);
        time.communication = exposed(false);
        time.bubble = time.total() * (1.0 / (1.0 - self.bubble) - 1.0);
        time.host_optimizer = self.offload;
        // A peer copy's gradients travel in the backward pass. Its update overlaps the next step.
        let late = (self.copies - time.total()).max(0.0);
        time.host_optimizer += exposed(true) - time.communication + late;
        time
    }
}

/// The seconds of a step, by what the GPU does or waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct StepTime {
    /// Linear layers.
    pub matmuls: f64,
    /// Causal attention.
    pub attention: f64,
    /// All other kernels, which memory bandwidth limits.
    pub other_kernels: f64,
    /// Waiting for the host to launch small kernels.
    pub launches: f64,
    /// What compute does not hide.
    pub communication: f64,
    /// Peer copies and CPU offload.
    pub host_optimizer: f64,
    /// Muon's orthogonalization, with its transfers.
    pub muon: f64,
    /// Waiting for other pipeline stages.
    pub bubble: f64,
}

impl StepTime {
    /// The parts with their names.
    #[must_use]
    pub fn parts(&self) -> Vec<(&'static str, f64)> {
        vec![
            ("matmuls", self.matmuls),
            ("attention", self.attention),
            ("other kernels", self.other_kernels),
            ("launch overhead", self.launches),
            ("exposed communication", self.communication),
            ("optimizer on the host", self.host_optimizer),
            ("Muon", self.muon),
            ("pipeline bubble", self.bubble),
        ]
    }

    /// The seconds of the whole step.
    #[must_use]
    pub fn total(&self) -> f64 {
        self.parts().iter().map(|(_, seconds)| seconds).sum()
    }
}

impl Estimator {
    /// The tokens of a step, divided by the ranks.
    #[must_use]
    pub fn tokens_per_rank(&self, mesh: Mesh) -> f64 {
        let sequences = f64::from(self.micro_batches) * f64::from(self.local_batch);
        sequences * f64::from(self.seq_len) / f64::from(mesh.ranks())
    }

    /// The compute of the slowest pipeline stage in a step.
    pub(crate) fn kernel_time(&self, mesh: Mesh, work: &Kernels, rates: &Rates) -> StepTime {
        let stages = (0..mesh.stages).map(|stage| self.stage_time(mesh, stage, work, rates));
        let mut time = stages.max_by(|a, b| a.total().total_cmp(&b.total())).unwrap_or_default();
        let host = self.launch_seconds(mesh, work) * f64::from(self.turns(mesh));
        time.launches = (host - time.total()).max(0.0);
        time
    }

    /// The time in which the first stage's host launches a micro-batch, on any GPU.
    fn launch_seconds(&self, mesh: Mesh, work: &Kernels) -> f64 {
        let blocks = self.chunks_of(mesh, 0).into_iter().flat_map(|chunk| chunk.blocks);
        // Recomputation repeats the forward pass, which has a third of an adapter's kernels.
        let share = |keeps: Keeps| if keeps == Keeps::Input { 4.0 / 3.0 } else { 1.0 };
        let adapters = work.adapters * blocks.map(share).sum::<f64>();
        LAUNCH_SECONDS * self.units(mesh, 0).len() as f64 + ADAPTER_LAUNCH_SECONDS * adapters
    }

    fn stage_time(&self, mesh: Mesh, stage: u32, work: &Kernels, rates: &Rates) -> StepTime {
        let (model, chunks) = (&work.model, self.chunks_of(mesh, stage));
        let (tensor, element_bytes) = (f64::from(mesh.tensor), f64::from(self.compute_bytes));
        let blocks = || chunks.iter().flat_map(|chunk| &chunk.blocks);
        let recomputed = blocks().filter(|keeps| **keeps == Keeps::Input).count() as f64;
        let blocks = blocks().count() as f64;
        let head = f64::from(u8::from(chunks.iter().any(|chunk| chunk.has_head)));
        let turns = f64::from(self.turns(mesh));
        let seq_len = f64::from(self.seq_len);
        let fill = work.fill.unwrap_or(Fill { length: seq_len, context: seq_len, labelled: 1.0 });
        // Under tensor parallelism, the head computes all tokens.
        let head = if mesh.tensor == 1 { head * fill.labelled } else { head };
        let tokens = turns * self.tokens(mesh) * (fill.length / seq_len.max(1.0));

        let active = model.block.part(1) - work.inactive / model.layers.max(1) as f64;
        let passes = if work.frozen { 2.0 } else { 3.0 };
        let weights = (passes * blocks + recomputed) * active + passes * head * model.head.part(1);
        let flops = 2.0 * tokens * weights / tensor;
        let exposed_reads = (turns - tokens / HIDING_TOKENS).max(0.0);
        let weight_bytes = exposed_reads * element_bytes * weights / tensor;
        // Two matmuls over half of the sequence, and five in the backward pass.
        let scores = 2.0 * tokens * fill.context * model.facts.queries as f64 / tensor;
        let (matmul, attention) = match (element_bytes == F32, work.fast) {
            (true, _) => (rates.float32, rates.float32),
            (false, true) => (rates.matmul, rates.cudnn_attention),
            (false, false) => (rates.matmul, rates.flash_attention / DETERMINISM),
        };

        let kept = (blocks + recomputed / 3.0) * tokens * model.kept(Keeps::All, mesh.tensor);
        let logits = head * tokens * model.facts.vocab_size as f64 / tensor;
        let trained: f64 = self.units(mesh, stage).iter().sum();
        let casts = FLOAT8_BYTES[0] * kept + FLOAT8_BYTES[1] * turns * blocks * active / tensor;
        let packed = if work.quantized { model.block.part(mesh.tensor) } else { 0.0 };
        let dequantized = turns * (2.0 * blocks + recomputed) * packed;
        let activation_passes = ACTIVATION_PASSES + ADAPTER_PASSES * work.adapters;
        let bytes = element_bytes * (activation_passes * kept + LOGIT_PASSES * logits)
            + trained * BUFFER_BYTES * turns
            + self.held(mesh, stage) * UPDATE_BYTES
            + dequantized * (NF4_BYTES + element_bytes)
            + work.float8 * casts;
        let bandwidth = SUSTAINED_BANDWIDTH * rates.memory;
        StepTime {
            matmuls: flops * (work.float8 / rates.float8 + (1.0 - work.float8) / matmul)
                + weight_bytes / bandwidth,
            attention: scores * (3.5 * blocks + recomputed) / attention,
            other_kernels: bytes / bandwidth,
            ..StepTime::default()
        }
    }
}
