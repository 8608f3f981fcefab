//! How much memory FSDP may spend on running several micro-batches together.

use common::machine;
use job::{
    estimate::{Memory, Run},
    mesh::Mesh,
    stragglers::Workload,
    unstable::cost::Machine,
};

use super::{Config, schema::Algorithm};

/// What the CUDA context and NCCL leave of a GPU.
pub const USABLE_GPU: f64 = 0.94;
const H100_BYTES: u64 = 85_000_000_000;
/// The host memory for each GPU of a DGX H100.
const H100_HOST_BYTES: u64 = 250_000_000_000;

impl Config {
    /// The most micro-batches in a round, and the bytes that a rank of `mesh` may take for it. `gpu`
    /// is the usable memory of its GPU, and `ranks_here` the ranks on its machine.
    ///
    /// # Errors
    /// When the model cannot be described.
    pub fn round_limit(
        &self,
        mesh: Mesh,
        gpu: Option<u64>,
        ranks_here: u32,
    ) -> Result<(u32, u64), String> {
        let bytes = this_machine(ranks_here, gpu).round_budget(self.rank_memory(mesh)?.total());
        Ok((self.parallelism.fsdp_max_micro_batches.unwrap_or(u32::MAX), bytes))
    }

    /// This machine. Without a GPU here, a GPU job is planned for H100s.
    pub fn planned_machine(&self) -> Machine {
        let ranks = self.elastic.nproc_per_node;
        let usable = |bytes: u64| Some((USABLE_GPU * bytes as f64) as u64);
        match self.uses_gpus().then(|| machine::gpu_memory(1)) {
            Some(None) => {
                Machine { ranks, gpu_bytes: usable(H100_BYTES), host_bytes: H100_HOST_BYTES }
            }
            gpu => this_machine(ranks, gpu.flatten().and_then(usable)),
        }
    }

    /// The micro-batches that a rank would run together on a [`Self::planned_machine`].
    pub fn planned_round_size(&self, run: &Run, mesh: Mesh) -> u32 {
        if !run.sharding.cuts_gradients() || run.turns(mesh) == 1 {
            return 1;
        }
        let Machine { ranks, gpu_bytes, .. } = self.planned_machine();
        let limit = self.round_limit(mesh, gpu_bytes, ranks);
        let gpu = self.uses_gpus().then(|| self.gpu_options());
        let even = Workload::even(mesh, run.sharding, run.micro_batches);
        limit.map_or(1, |limit| run.round_size(mesh, gpu, &even, limit))
    }

    /// The peak of the fullest rank on its device, in rounds of [`Self::planned_round_size`].
    pub fn planned_memory(&self, run: &Run, mesh: Mesh) -> Memory {
        let gpu = self.uses_gpus().then(|| self.gpu_options());
        let trained = run.memory_in_rounds(mesh, gpu, self.planned_round_size(run, mesh));
        self.whole_memory(run, mesh, trained)
    }

    /// About what NCCL allocates on an H100 with NVLink, as counted for NCCL 2.28 with 32 channels.
    #[doc(hidden)]
    pub fn nccl_bytes(&self, mesh: Mesh) -> f64 {
        // MiB for a communicator, for its ring, and for each peer on the node that it sends to.
        let (base, ring, peer) = (196_u64, 288, 384_u64);
        let near =
            |size: u32, stride: u32| size.min(self.elastic.nproc_per_node / stride).max(1) - 1;
        let group = |size: u32, stride, ring: u64, most: u32| {
            if size > 1 { base + ring + peer * u64::from(near(size, stride).min(most)) } else { 0 }
        };
        // An ordered sum sends to every peer. A ring evens out shards between neighbors.
        let (summing_ring, summed) =
            if self.gpu_options().fast_reduction { (ring, 2) } else { (0, u32::MAX) };
        let Mesh { stages, replicas, shards, context, tensor, .. } = mesh;
        let data = match self.sharding().cuts_gradients() {
            true => {
                group(mesh.cuts(), tensor, ring, 2)
                    + group(mesh.cuts(), tensor, summing_ring, summed)
                    + group(replicas, mesh.cuts() * tensor, ring, summed)
            }
            false => group(replicas * shards, context * tensor, ring, summed),
        };
        let muon =
            if self.optimizer.name == Algorithm::Muon { mesh.ranks() / mesh.copies() } else { 1 };
        let mebibytes = group(mesh.ranks(), 1, 0, muon - 1)
            + data
            + group(stages, mesh.ranks() / stages, 0, 2)
            + group(context, tensor, ring, summed)
            + group(tensor, 1, ring, summed);
        (mebibytes << 20) as f64
    }
}

fn this_machine(ranks: u32, gpu_bytes: Option<u64>) -> Machine {
    let host_bytes = machine::memory().unwrap_or(0) / u64::from(ranks.max(1));
    Machine { ranks, gpu_bytes, host_bytes }
}
