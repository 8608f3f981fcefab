//! Device memory and pinned host memory.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;

use super::{
    ffi::{Device, Stream},
    gpu::Context,
};
use crate::collective::{Cuda, Error};

/// A source of GPU memory, such as libtorch's caching allocator.
pub trait DeviceAllocator: Send + Sync {
    /// Allocates in default-stream order. `bytes` is never zero.
    ///
    /// # Errors
    /// A message for the user, which the operation returns as [`Error::Refused`].
    fn allocate(&self, bytes: usize) -> Result<DeviceBlock, String>;
}

/// GPU memory from a [`DeviceAllocator`].
pub struct DeviceBlock {
    /// The device address.
    pub address: u64,
    /// Frees the memory in default-stream order when dropped.
    pub owner: Box<dyn Send>,
}

impl fmt::Debug for DeviceBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DeviceBlock({:#x})", self.address)
    }
}

/// Keeps host memory page-locked until it is dropped; see [`Gpu::pin`](super::Gpu::pin).
#[derive(Debug)]
pub struct Pinned {
    device: Arc<Device>,
    // None for an empty slice, which the driver rejects.
    address: Option<usize>,
}

impl Pinned {
    /// # Safety
    /// The memory outlives the guard.
    pub(super) unsafe fn new(device: &Arc<Device>, memory: &mut [u8]) -> Result<Self, Error> {
        let address = (!memory.is_empty()).then_some(memory.as_ptr() as usize);
        if address.is_some() {
            // SAFETY: guaranteed by the caller.
            unsafe { device.pin(memory)? };
        }
        Ok(Self { device: Arc::clone(device), address })
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.address.map(|address| self.device.unpin(address)) {
            tracing::warn!(%error, "cannot unpin host memory");
        }
    }
}

#[derive(Clone)]
pub(super) enum Allocator {
    Driver,
    Framework(Arc<dyn DeviceAllocator>),
}

impl fmt::Debug for Allocator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self, Self::Driver) { "Driver" } else { "Framework" })
    }
}

/// Uninitialized GPU memory, allocated and freed in the order of the compute stream.
#[derive(Debug)]
pub(super) struct Allocation {
    view: Cuda<'static>,
    // The mutex only makes the owner `Sync`.
    _block: Option<Mutex<DeviceBlock>>,
}

impl Allocation {
    pub(super) fn new(context: &Context, bytes: usize) -> Result<Self, Error> {
        let ordinal = context.device.ordinal();
        context.device.enter()?;
        if bytes == 0 {
            return Ok(Self { view: Cuda::nothing(ordinal), _block: None });
        }
        let block = match &context.allocator {
            Allocator::Driver => context.compute.allocate(bytes)?,
            Allocator::Framework(allocator) => allocator.allocate(bytes).map_err(Error::refused)?,
        };
        // SAFETY: just allocated, and only lent for the lifetime of the block.
        let view = unsafe { Cuda::new(block.address, bytes, ordinal) };
        Ok(Self { view, _block: Some(Mutex::new(block)) })
    }

    pub(super) fn view(&self) -> Cuda<'_> {
        self.view
    }
}

/// The memory of a [`Buffer`](crate::collective::Buffer) on a GPU.
pub(crate) struct DeviceBuffer {
    compute: Arc<Stream>,
    memory: Allocation,
}

impl DeviceBuffer {
    pub(super) fn zeroed(context: &Context, bytes: usize) -> Result<Self, Error> {
        let memory = Allocation::new(context, bytes)?;
        if bytes > 0 {
            context.compute.clear(memory.view())?;
        }
        Ok(Self { compute: Arc::clone(&context.compute), memory })
    }

    pub(crate) fn view(&self) -> Cuda<'_> {
        self.memory.view()
    }

    pub(crate) fn write(&mut self, from: &[u8]) -> Result<(), Error> {
        self.compute.device().enter()?;
        self.compute.write(self.view(), from)
    }

    pub(crate) fn read(&self, to: &mut [u8]) -> Result<(), Error> {
        self.compute.device().enter()?;
        self.compute.read(self.view(), to)
    }
}
