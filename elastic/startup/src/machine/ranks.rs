//! Describes machines and GPUs to the cost model, and derives each rank's memory budgets from it.

use anyhow::{Context, Result};
use job::measurements::Profile;
use job_types::NodeId;
use layouts::{
    cost::{Costs, Evaluation, GPUS, GpuModel, HEADROOM, Machine, Node},
    estimate::{Estimator, Rates},
    mesh::Mesh,
    peers::{Host, Policy},
    recompute::Recompute,
};
use settings::{
    Config,
    schema::{Algorithm, ComputePrecision, PeerCopies, Stragglers},
};

use super::{first_gpu, memory};
use crate::cost;

/// The fraction of a GPU's memory that the CUDA context and NCCL leave free.
const USABLE_GPU: f64 = 0.94;
/// How much faster a GPU's largest matmul is than those of a training step. It is an assumption.
const PEAK_OVER_SUSTAINED: f64 = 1.25;
/// The oldest compute capability that the engine's kernels and PyPI's torch 2.11 are built for.
const OLDEST_SM: u32 = 75;
/// The first compute capability with bfloat16 tensor cores.
pub(crate) const BFLOAT16_SM: u32 = 80;

/// How a rank runs its mesh. All ranks get the same values, except for `host` and the sizes.
#[derive(Debug)]
pub struct RankPlan {
    /// The rank's machine, and its capacity for peer copies.
    pub host: Host,
    /// The trained weights' costs. The cost model may choose [`Estimator::reshards`] and
    /// [`Estimator::recompute`].
    pub run: Estimator,
    /// See [`Costs::short_length`].
    pub short_length: u32,
    /// The most micro-batches in a round, and the bytes that it may take for them.
    pub round: (u32, u64),
    /// The bytes of its device that an uneven workload may take.
    pub spare: u64,
    /// What these values follow from.
    pub layout: (Costs, Evaluation),
}

/// The GPU of this machine.
#[must_use]
pub fn planned_gpu() -> Option<GpuModel> {
    let (name, bytes) = first_gpu()?;
    Some(GpuModel::detected(&name, bytes))
}

/// A node with `ranks` GPUs of this model.
#[must_use]
pub fn gpu_machine(gpu: &GpuModel, ranks: u32) -> Machine {
    let [usable, host] = [USABLE_GPU * gpu.memory, gpu.host_memory].map(|gb| (gb * 1e9) as u64);
    Machine { rates: gpu.rates(), ..Machine::new(ranks, Some(usable), host) }
}

/// This machine. Without a GPU here, a GPU job is planned for H100s.
pub fn planned_machine(config: &Config) -> Machine {
    let ranks = config.elastic.nproc_per_node;
    let host_bytes = memory().unwrap_or(0) / u64::from(ranks.max(1));
    match config.uses_gpus().then(planned_gpu) {
        Some(Some(gpu)) => Machine { host_bytes, ..gpu_machine(&gpu, ranks) },
        Some(None) => gpu_machine(&GPUS[0], ranks),
        None => Machine::new(ranks, None, host_bytes),
    }
}

/// Says what this job's GPU lacks, or that the planner does not know it. It is the `chosen`
/// one, or else this machine's.
pub fn gpu_note(config: &Config, chosen: Option<GpuModel>) -> Option<String> {
    if !config.uses_gpus() {
        return None;
    }
    let gpu = chosen.or_else(planned_gpu)?;
    let is_bfloat16 = config.training.mixed_precision_param == ComputePrecision::Bfloat16;
    if !gpu.is_known {
        let (driver_name, _) = first_gpu()?;
        Some(format!(
            "the planner does not know the GPU \"{driver_name}\", and assumes the speed of \
             the {} without NVLink: `elastic plan --gpu NAME` estimates for another one",
            gpu.name
        ))
    } else if gpu.sm < OLDEST_SM {
        Some(format!(
            "the {} has compute capability sm_{}, but the built-in engine and PyPI's torch 2.11 \
             need sm_{OLDEST_SM} or newer: choose a newer GPU",
            gpu.name, gpu.sm
        ))
    } else if gpu.sm < BFLOAT16_SM && is_bfloat16 {
        Some(format!(
            "the {} has no bfloat16 tensor cores, so this job is much slower than estimated: \
             set training.mixed_precision_param = \"float16\"",
            gpu.name
        ))
    } else {
        None
    }
}

/// This worker, as a node of one rank. Tensors can use `gpu_bytes` of its GPU.
pub fn worker_node(config: &Config, name: NodeId, gpu_bytes: Option<u64>) -> Node {
    Node {
        name,
        ranks: 1,
        zone: config.elastic.failure_domain.clone(),
        machine: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        host_bytes: memory().unwrap_or(0),
        gpu_bytes,
    }
}

/// What a worker tells the leader. `gpu` is the memory that is free on its GPU before NCCL
/// starts, and `peak_flops` what its device has reached in a matmul.
pub fn profile(
    config: &Config,
    name: NodeId,
    gpu: Option<u64>,
    peak_flops: Option<f64>,
) -> Option<Profile> {
    let mut model = cost::model(config, smallest_mesh(config)).ok()?;
    let rates = gpu.and_then(|_| planned_gpu()).map_or(Rates::H100, |gpu| gpu.rates());
    let rated = PEAK_OVER_SUSTAINED
        * if model.run.compute_bytes == 4 { rates.float32 } else { rates.matmul };
    // Scale the seconds per micro-batch (a turn) from the rated speed to the measured one.
    let rated_turn = model.turn_at(&config.parallel(), &rates);
    model.turn = rated_turn.zip(peak_flops).map(|(turn, own)| turn * rated / own.max(1.0));
    Some(Profile {
        model,
        node: worker_node(config, name, gpu.map(|free| beside_nccl(config, free))),
        within_node: rates.nvlink,
        replaces_slow_nodes: config.elastic.stragglers == Stragglers::Replace,
    })
}

/// The mesh of one data-parallel rank, with all its pipeline, context and tensor ranks.
fn smallest_mesh(config: &Config) -> Mesh {
    let parallel = config.parallel();
    parallel.over(config.sharding(), parallel.stages() * parallel.team(), 1)
}

/// The part of a GPU's `free` bytes that remains after NCCL's buffers, in the worst mesh.
pub fn beside_nccl(config: &Config, free: u64) -> u64 {
    // Replicas of whole nodes need the most buffers.
    let mesh = Mesh { replicas: 2, shards: config.elastic.nproc_per_node, ..smallest_mesh(config) };
    free.saturating_sub(nccl_bytes(config, mesh) as u64)
}

/// Plans for `rank` of `mesh`. `ranks` has the [`worker_node`] of every rank, and `cap`
/// is the lowest [`Machine::cap`] among them.
pub fn rank_plan(
    config: &Config,
    (mesh, micro_batches): (Mesh, u32),
    (ranks, cap): (&[Node], Option<u64>),
    rank: usize,
) -> Result<RankPlan> {
    let nodes = Node::merge(ranks);
    let own = &ranks[rank];
    let machine = Machine { cap, ..Machine::of(&nodes).context("a mesh has no ranks")? };
    let costs =
        Costs::new(cost::model(config, mesh)?, machine, config.parallel(), Some(micro_batches));
    let found = costs.evaluate_in_order(mesh, &nodes);
    let capacity = nodes.iter().zip(&found.capacities).find(|(node, _)| node.name == own.name);
    let [peer_copy_bytes, _while_resharding] = found.copy_memory();
    let host = machine.host_bytes as f64 - peer_copy_bytes;
    let available = machine.usable(own.gpu_bytes, host);
    Ok(RankPlan {
        host: own.host(capacity.map_or(0, |(_, capacity)| *capacity)),
        run: Estimator {
            reshards: found.reshards,
            recompute: if found.recomputes { config.recompute() } else { Recompute::Never },
            node: machine.ranks,
            ..costs.model.run.clone()
        },
        short_length: if config.sft.enable { costs.short_length(&found) } else { 0 },
        round: (costs.model.max_round, found.round_budget),
        spare: (available - HEADROOM * found.memory.total()) as u64,
        layout: (costs, found),
    })
}

/// Describes this machine to the other ranks of `mesh`, if it runs only this node's workers.
pub fn host(config: &Config, node: NodeId, mesh: Mesh) -> Result<Host> {
    let capacity =
        cost::on_machine(config, mesh, planned_machine(config))?.price(mesh).capacities[0];
    Ok(worker_node(config, node, None).host(capacity))
}

/// The job's settings for peer copies.
pub fn peer_policy(config: &Config) -> Policy {
    let mut policy = Policy::new(config.elastic.max_peer_copies, Vec::new());
    policy.required = config.elastic.peer_copies == PeerCopies::On;
    policy
}

/// About what NCCL allocates on an H100 with NVLink, as counted for NCCL 2.28 with 32 channels.
pub fn nccl_bytes(config: &Config, mesh: Mesh) -> f64 {
    // MiB for a communicator, for its ring, and for each peer on the node that it sends to.
    let (base, ring, peer) = (196_u64, 288, 384_u64);
    let local_peers =
        |size: u32, stride: u32| size.min(config.elastic.nproc_per_node / stride).max(1) - 1;
    // The MiB of a communicator of `size` ranks that are `stride` apart.
    let group = |size: u32, stride, ring: u64, max_peers: u32| {
        if size > 1 {
            base + ring + peer * u64::from(local_peers(size, stride).min(max_peers))
        } else {
            0
        }
    };
    // An ordered reduction sends to every peer. A ring evens out shards between neighbors.
    let (reduce_ring, reduce_peers) =
        if cost::gpu_options(config).fast_reduction { (ring, 2) } else { (0, u32::MAX) };
    let Mesh { stages, replicas, shards, context, tensor, .. } = mesh;
    let shard_ranks = mesh.cuts();
    let data = match config.sharding().cuts_gradients() {
        // FSDP has communicators to all-gather, to reduce-scatter, and to sum over replicas.
        true => {
            group(shard_ranks, tensor, ring, 2)
                + group(shard_ranks, tensor, reduce_ring, reduce_peers)
                + group(replicas, shard_ranks * tensor, ring, reduce_peers)
        }
        false => group(replicas * shards, context * tensor, ring, reduce_peers),
    };
    let muon =
        if config.optimizer.name == Algorithm::Muon { mesh.ranks() / mesh.copies() } else { 1 };
    let mebibytes = group(mesh.ranks(), 1, 0, muon - 1)
        + data
        + group(stages, mesh.ranks() / stages, 0, 2)
        + group(context, tensor, ring, reduce_peers)
        + group(tensor, 1, ring, reduce_peers);
    (mebibytes << 20) as f64
}
