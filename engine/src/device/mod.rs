//! The device that holds a rank's state and computes with it.
//!
//! Training is one code path over [`Flat`] buffers. Only the kernels and the collective backend
//! differ between a CPU and a GPU.

mod buffer;
pub(crate) mod canary;
pub(crate) mod cuda;
mod flat;
pub(crate) mod fused;
mod fused_check;
pub(crate) mod peak_flops;
pub(crate) mod self_check;
pub(crate) mod threads;
pub(crate) mod unfused;

use std::time::Instant;

use serde::{Deserialize, Serialize};
use transport::collective::{self, Communicator, HostMesh, Reduction};

pub(crate) use self::flat::Flat;
use crate::{ffi, model};

/// What holds the training state and computes with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Device {
    /// The CPU.
    #[default]
    Host,
    /// An NVIDIA GPU, by its index among those that this process sees.
    Gpu(usize),
}

/// How much of a GPU's memory this process uses, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuMemory {
    /// The most that libtorch's allocator has reserved so far.
    pub peak: u64,
    /// The GPU's capacity.
    pub total: u64,
}

/// NVIDIA GPUs that libtorch can use.
#[must_use]
pub fn gpus() -> usize {
    usize::try_from(tch::Cuda::device_count()).unwrap_or(0)
}

/// Turns a generation's host mesh into the communicator for tensors on `device`: NCCL for a
/// GPU, the mesh itself for the CPU. All ranks call it together.
/// Fails if a rank does not arrive before `deadline`, or NCCL cannot start.
pub fn connect(
    device: Device,
    reduction: Reduction,
    host: HostMesh,
    deadline: Instant,
) -> Result<Box<dyn Communicator>, collective::Error> {
    let Device::Gpu(index) = device else { return Ok(Box::new(host)) };
    let local = |error: model::Error| collective::Error::Refused { what: error.to_string() };
    let context = cuda::context(index).map_err(local)?;
    // NCCL allocates its buffers outside libtorch's cache.
    device.release_cached_memory().map_err(local)?;
    Ok(Box::new(context.gpu.connect_with(host, reduction, deadline)?))
}

impl Device {
    /// The memory use of a GPU; `None` for the CPU.
    pub fn gpu_memory(self) -> Result<Option<GpuMemory>, model::Error> {
        let Self::Gpu(index) = self else { return Ok(None) };
        let total = cuda::context(index)?.properties.memory;
        Ok(Some(GpuMemory { peak: ffi::cuda::peak_memory(index)?, total }))
    }

    pub(crate) fn torch(self) -> tch::Device {
        match self {
            Self::Gpu(index) => tch::Device::Cuda(index),
            _ => tch::Device::Cpu,
        }
    }

    /// Makes this the calling thread's device. On a GPU, [`Reduction::Ordered`] restricts the
    /// whole process to deterministic kernels.
    pub(crate) fn select(self, reduction: Reduction) -> Result<(), model::Error> {
        ffi::prepare_libtorch();
        let Self::Gpu(index) = self else { return Ok(()) };
        ffi::cuda::select(index, reduction == Reduction::Ordered)
    }

    /// Returns memory that the allocators have cached to the system.
    pub(crate) fn release_cached_memory(self) -> Result<(), model::Error> {
        ffi::trim_heap();
        if self.torch().is_cuda() { ffi::cuda::empty_cache() } else { Ok(()) }
    }

    /// Waits for all queued kernels.
    pub(crate) fn synchronize(self) -> Result<(), model::Error> {
        let Self::Gpu(index) = self else { return Ok(()) };
        ffi::cuda::synchronize(index)
    }
}

/// Empties libtorch's cache, so that a link probe's communicator has memory, and returns the GPU.
#[must_use]
pub fn gpu_without_cache(device: Device) -> Option<transport::collective::Gpu> {
    let Device::Gpu(index) = device else { return None };
    // A GPU that fails here also fails the probe, which then names it.
    let _ = device.release_cached_memory();
    Some(transport::collective::Gpu::clone(&cuda::context(index).ok()?.gpu))
}
