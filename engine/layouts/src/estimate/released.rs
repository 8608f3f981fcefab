//! The released estimates of a [`Run`], which sums its gradients in float32.

use super::{
    Estimator, GpuOptions, Memory, Rates, Run, StepTime, Traffic, Workload,
    links::Sites,
    time::Step,
    traffic::{Backend, Purpose},
    wire::Wire,
};
use crate::{mesh::Mesh, stragglers};

impl Run {
    /// Memory of the device that needs most.
    #[must_use]
    pub fn memory(&self, mesh: Mesh) -> Memory {
        self.estimator().memory(mesh)
    }

    /// Memory of so many ranks together, those that need most.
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
        let (run, sites) = (self.estimator(), Sites::equal(mesh.ranks(), self.node));
        let backend = Backend::of(Some(work.options));
        let mut transfers = run.transfers(mesh, &sites, work.round_size, backend);
        transfers.scale_to(&work.traffic);
        // Copies go to the next nodes, and each takes a rank's share of the link.
        let copied = f64::from(work.peer_copies) * self.offloaded_bytes(mesh) / 3.0;
        transfers.count(Purpose::Copies, |bytes| bytes.send_away(copied));
        let wire = Wire::new(&transfers, &run, mesh, (work.round_size, backend));
        let kernels = self.kernel_time(mesh, &work.into(), rates);
        let step =
            Step::new(self, mesh, (kernels, wire), (Some(work.options), work.peer_copies), rates);
        step.time(1.0, rates.network * f64::from(self.node.min(mesh.ranks())))
    }

    fn estimator(&self) -> Estimator {
        self.clone().into()
    }
}
