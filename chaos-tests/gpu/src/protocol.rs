//! What a test and a `gpu-rank` process exchange: one line of JSON per message. The process
//! begins by replying with its pid and the address of its listener.

use std::net::SocketAddr;

use engine::Config;
use job_types::shard::Source;
use layouts::mesh::Mesh;
use serde::{Deserialize, Serialize};

/// The name of a Llama 3 whose weights start as zeros, which spares a dry run from drawing them.
pub const ZERO_LLAMA: &str = "zero-llama3";

/// The result of a request, or its error message.
pub type Reply = Result<serde_json::Value, String>;

/// Changes of a [`Config`] that tests vary.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Options {
    /// `elastic.reduction = "fast"`.
    pub fast: bool,
    /// `training.enable_cpu_offload`.
    pub cpu_offload: bool,
    /// `checkpoint.async_mode = "async_with_pinned_mem"`.
    pub pinned_staging: bool,
    /// `optimizer.name = "Muon"`.
    pub muon: bool,
    /// `training.z_loss_coeff`.
    pub z_loss: f64,
    /// `training.mixed_precision_reduce = "bfloat16"`.
    pub bfloat16_sums: bool,
}

/// What a rank does next.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Replaces the engine with one that has no state. The settings carry its optimizer and its
    /// schedule, which the engine's JSON lacks.
    Create(Box<Config>, Box<settings::Config>, Options),
    /// Sets `parallelism.enable_async_tensor_parallel` for the engines that are created later.
    AsyncTensorParallel(bool),
    /// Connects to a generation, given its number and its members' addresses, and enters it.
    Join(u64, Vec<SocketAddr>),
    /// Makes the state of step 0.
    Initialize,
    /// Transfers state from these sources to these receivers.
    Sync(Vec<Source>, Vec<u32>),
    /// Creates peer copies, as if each rank had its own node.
    Protect,
    /// Puts so many ranks on each node, and lets FSDP run so many micro-batches together.
    Arrange(usize, u32),
    /// Runs this many forward and backward passes of units, and abandons the step.
    Passes(u32),
    /// Prepares a step and votes on it.
    Vote,
    /// Applies the step. Replies with its loss.
    Apply,
    /// Starts to stage a checkpoint in host memory.
    Snapshot,
    /// Replies with the [`engine::Digests`].
    Digests,
    /// Replies with the tensor bytes that the generation's host meshes have carried.
    HostTensorBytes,
    /// Aborts the generation, even during another request. Has no reply.
    Abort,
    /// Leaves the generation and keeps the state.
    Leave,
    /// Drops the engine.
    Destroy,
    /// Runs each PTX kernel on this many values. Replies with how many results differ from the
    /// CPU's, by kernel.
    CompareKernels(usize),
    /// Compares a group of fused kernels with libtorch. The rank exits if they differ.
    CheckFused(String),
    /// Checks all kernels, as a worker does at its start. Replies with the warning, if any.
    CheckKernels,
    /// Arms a fault of the NCCL double.
    Inject(String),
    /// Hides the Nth stream wait from now from the race checker.
    IgnoreWait(u64),
    /// Lowers the peak of device memory to what is allocated now.
    ResetPeak,
}

/// The mesh of a configuration on exactly this many ranks.
pub fn mesh(config: &Config, ranks: usize) -> Mesh {
    let mesh = config.parallelism.mesh.fit(config.sharding, ranks as u32, None);
    mesh.filter(|mesh| mesh.ranks() as usize == ranks).expect("a mesh of all ranks")
}
