//! The communicators of the next mesh, created while the engine trains on the current one.

use std::time::Instant;

use job_types::shares::Shares;
use layouts::{Sharding, mesh::Parallel};
use transport::collective::{self, Communicator, HostMesh, Reduction};

use super::{groups::partitions, sharding::Placement};
use crate::{Device, Engine, Error, device::cuda};

/// Does the work of [`connect`](crate::connect) and [`Engine::connect_groups`] on another thread.
#[derive(Clone, Debug)]
pub struct Connector {
    device: Device,
    reduction: Reduction,
    parallel: Parallel,
    sharding: Sharding,
    placement: Placement,
}

impl Connector {
    /// Adapts the connector to the parallelism that a plan's `shares` have chosen.
    #[must_use]
    pub fn for_shares(&self, shares: Option<&Shares>) -> Self {
        let parallel = shares.map_or(self.parallel, |of| self.parallel.chosen(of));
        Self { parallel, ..self.clone() }
    }

    /// Creates the world and the process groups of a mesh in which `width` ranks compute each
    /// micro-batch together. All its ranks call it together. It uses no tensors. Fails if a rank
    /// does not arrive before `deadline`, NCCL fails to start, or too little GPU memory is free.
    pub fn connect(
        &self,
        host: HostMesh,
        width: u32,
        deadline: Instant,
    ) -> Result<Box<dyn Communicator>, collective::Error> {
        let Device::Gpu(index) = self.device else { return Ok(Box::new(host)) };
        let context = cuda::context(index)
            .map_err(|error| collective::Error::Refused { what: error.to_string() })?;
        let dp_size = host.size() as u32 / width.max(1);
        let mesh = self.parallel.over(self.sharding, width, dp_size);
        let groups = partitions(mesh, &self.placement, self.sharding);
        Ok(Box::new(context.gpu.connect_in_background(host, self.reduction, groups, deadline)?))
    }
}

impl Engine {
    /// The connector for this engine's later meshes.
    #[must_use]
    pub fn connector(&self) -> Connector {
        let config = self.config();
        Connector {
            device: config.device,
            reduction: self.config.reduction,
            parallel: config.parallelism.mesh,
            sharding: config.sharding,
            placement: self.placement.clone(),
        }
    }

    /// Frees the previous mesh's communicators and libtorch's cache, so that the new communicators
    /// have memory for their connections. Call it once all ranks have left the previous mesh. Fails
    /// with [`Error::Collective`] if the GPU hangs.
    pub fn free_previous_mesh(&self) -> Result<(), Error> {
        let device = self.config().device;
        let Device::Gpu(index) = device else { return Ok(()) };
        cuda::context(index)?.gpu.free_previous()?;
        Ok(device.release_cached_memory()?)
    }
}
