//! Keeps the public [`Run`] API of earlier releases working. It delegates to the internal
//! [`Estimator`], and always assumes float32 gradient sums.

use serde::{Deserialize, Serialize};

use super::{
    Estimator, GpuOptions, Memory, Rates, StepTime, Traffic, Workload,
    links::Sites,
    time::Step,
    traffic::{Backend, Purpose},
    wire::Wire,
};
use crate::{
    Sharding,
    mesh::{Deal, Mesh},
    model::Footprint,
    pipeline::Schedule,
    recompute::Recompute,
    stragglers,
};

/// The settings of a training run that determine its memory, traffic and time.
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
    /// How blocks are partitioned among pipeline stages.
    pub deal: Deal,
    /// Which blocks use activation checkpointing.
    pub recompute: Recompute,
    /// Whether ZeRO-3 frees gathered weights between forward and backward.
    pub reshards: bool,
    /// The number of ranks per node. They are consecutive in the mesh.
    pub node: u32,
}

impl From<Run> for Estimator {
    fn from(run: Run) -> Self {
        Self {
            model: run.model,
            seq_len: run.seq_len,
            local_batch: run.local_batch,
            micro_batches: run.micro_batches,
            compute_bytes: run.compute_bytes,
            sharding: run.sharding,
            schedule: run.schedule,
            chunks: run.chunks,
            deal: run.deal,
            recompute: run.recompute,
            reshards: run.reshards,
            node: run.node,
            bfloat16_sums: false,
        }
    }
}

impl Estimator {
    /// Converts to the public [`Run`], which drops [`Self::bfloat16_sums`].
    #[must_use]
    pub fn into_released(self) -> Run {
        Run {
            model: self.model,
            seq_len: self.seq_len,
            local_batch: self.local_batch,
            micro_batches: self.micro_batches,
            compute_bytes: self.compute_bytes,
            sharding: self.sharding,
            schedule: self.schedule,
            chunks: self.chunks,
            deal: self.deal,
            recompute: self.recompute,
            reshards: self.reshards,
            node: self.node,
        }
    }
}

impl Run {
    /// Bytes of a checkpoint: weights and both moments in f32.
    #[must_use]
    pub fn checkpoint_bytes(&self) -> f64 {
        self.estimator().checkpoint_bytes()
    }

    /// Bytes of weights, gradients and both moments on a rank, as guides count them: 4, 4 and 8
    /// for a parameter, each divided as the sharding says.
    #[must_use]
    pub fn state_bytes(&self, mesh: Mesh) -> f64 {
        self.estimator().state_bytes(mesh)
    }

    /// Host bytes of a rank's master weights and both moments, with CPU offload.
    #[must_use]
    pub fn offloaded_bytes(&self, mesh: Mesh) -> f64 {
        self.estimator().offloaded_bytes(mesh)
    }

    /// Host bytes in which a rank stages its part of a checkpoint. Replicas split the work.
    #[must_use]
    pub fn staging_bytes(&self, mesh: Mesh) -> f64 {
        self.estimator().staging_bytes(mesh)
    }

    /// Whether a lost rank's state is always held by another one, so that nothing
    /// is read from a checkpoint and at most one step is redone.
    #[must_use]
    pub fn survives_live(&self, mesh: Mesh) -> bool {
        self.estimator().survives_live(mesh)
    }

    /// The turns of a step: its micro-batches per data-parallel rank, rounded up.
    #[must_use]
    pub fn turns(&self, mesh: Mesh) -> u32 {
        self.estimator().turns(mesh)
    }

    /// The share of the time in which ranks of a pipeline wait for each other.
    #[must_use]
    pub fn bubble(&self, mesh: Mesh) -> f64 {
        self.estimator().bubble(mesh)
    }

    /// The tokens of a step, divided by the ranks.
    #[must_use]
    pub fn tokens_per_rank(&self, mesh: Mesh) -> f64 {
        self.estimator().tokens_per_rank(mesh)
    }

    /// Memory of the device that needs most.
    #[must_use]
    pub fn memory(&self, mesh: Mesh) -> Memory {
        self.estimator().memory(mesh)
    }

    /// The total memory of the `ranks` ranks that need most.
    #[must_use]
    pub fn memory_of_ranks(&self, mesh: Mesh, ranks: u32) -> Memory {
        self.estimator().memory_of_ranks(mesh, ranks)
    }

    /// What the fullest GPU holds at its peak, if it is an H100 and each sequence is one document.
    #[must_use]
    pub fn gpu_memory(&self, mesh: Mesh, options: GpuOptions) -> Memory {
        self.memory_in_rounds(mesh, Some(options), 1)
    }

    /// The bytes by which `workload` raises the peak of the fullest rank over that of equal
    /// shares; on CPUs if `gpu` is `None`.
    #[must_use]
    pub fn extra_memory(
        &self,
        mesh: Mesh,
        gpu: Option<GpuOptions>,
        workload: &stragglers::Workload,
    ) -> f64 {
        self.estimator().extra_memory(mesh, gpu, workload)
    }

    /// The most micro-batches, up to `limit`, that a rank can run together with `spare` bytes beyond
    /// the needs of one at a time: all that it has, or a power of two. It is 1 without FSDP and in
    /// a pipeline. On CPUs, `gpu` is `None`.
    #[must_use]
    pub fn round_size(
        &self,
        mesh: Mesh,
        gpu: Option<GpuOptions>,
        workload: &stragglers::Workload,
        (limit, spare): (u32, u64),
    ) -> u32 {
        self.estimator().round_size(mesh, gpu, workload, (limit, spare))
    }

    /// The peak of the fullest rank in rounds of a [`Self::round_size`].
    #[must_use]
    pub fn memory_in_rounds(&self, mesh: Mesh, gpu: Option<GpuOptions>, size: u32) -> Memory {
        self.estimator().memory_in_rounds(mesh, gpu, size)
    }

    /// The bytes that the busiest rank sends in a step.
    #[must_use]
    pub fn traffic(&self, mesh: Mesh) -> Traffic {
        self.traffic_in_rounds(mesh, 1)
    }

    /// [`Self::traffic`] in rounds of a [`Self::round_size`].
    #[must_use]
    pub fn traffic_in_rounds(&self, mesh: Mesh, size: u32) -> Traffic {
        let sites = Sites::equal(mesh.ranks(), self.node);
        self.estimator().transfers(mesh, &sites, size, Backend::default()).traffic()
    }

    /// The time of a step, which the slowest pipeline stage sets.
    #[must_use]
    pub fn step_time(&self, mesh: Mesh, work: &Workload, rates: &Rates) -> StepTime {
        let run = self.estimator();
        let sites = Sites::equal(mesh.ranks(), self.node);
        let backend = Backend::of(Some(work.options));
        let mut transfers = run.transfers(mesh, &sites, work.round_size, backend);
        transfers.scale_to(&work.traffic);
        // Copies go to the next nodes, and each takes a rank's share of the link.
        let copied = f64::from(work.peer_copies) * run.offloaded_bytes(mesh) / 3.0;
        transfers.count(Purpose::Copies, |bytes| bytes.send_away(copied));
        let wire = Wire::new(&transfers, &run, mesh, (work.round_size, backend));
        let kernels = run.kernel_time(mesh, &work.into(), rates);
        let step =
            Step::new(&run, mesh, (kernels, wire), (Some(work.options), work.peer_copies), rates);
        step.time(1.0, rates.network * f64::from(self.node.min(mesh.ranks())))
    }

    fn estimator(&self) -> Estimator {
        self.clone().into()
    }
}
