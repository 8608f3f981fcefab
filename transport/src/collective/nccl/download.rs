//! Copies from a GPU to the host that overlap with compute.

use std::sync::Arc;

use super::{
    ffi::{Event, Stream},
    gpu::Context,
};
use crate::collective::{Error, View};

/// A side stream for copies to the host; see [`Gpu::copy_stream`](super::Gpu::copy_stream).
/// Dropping it waits for them.
#[derive(Debug)]
pub struct CopyStream {
    context: Context,
    stream: Arc<Stream>,
}

/// Copies under way. When this is dropped, later compute waits for them. The host does not.
#[derive(Debug)]
#[must_use = "compute waits for the copies when this is dropped"]
pub struct CopyGuard {
    compute: Arc<Stream>,
    done: Event,
}

impl CopyStream {
    pub(super) fn new(context: &Context) -> Result<Self, Error> {
        Ok(Self { stream: Stream::new(&context.device)?, context: context.clone() })
    }

    /// Orders later copies after the compute that is queued so far. Fails if the driver does.
    pub fn follow_compute(&self) -> Result<(), Error> {
        self.context.device.enter()?;
        self.stream.wait_for(&self.context.compute.mark()?)
    }

    /// Queues a copy. If `to` is not pinned, the driver returns only when the copy is done. Fails
    /// if the driver does, or if `from` is not on this GPU.
    ///
    /// # Panics
    /// When the lengths differ.
    ///
    /// # Safety
    /// Nothing else uses or frees `to` until the host has waited for the copy. Nothing writes or
    /// frees `from` until then, or until a later [`Self::guard`] is dropped.
    pub unsafe fn download(&self, from: View, to: &mut [u8]) -> Result<(), Error> {
        self.context.device.enter()?;
        // SAFETY: guaranteed by the caller.
        unsafe { self.stream.download(self.context.place(from)?, to) }
    }

    /// A guard for the copies that are queued so far. Fails if the driver does.
    pub fn guard(&self) -> Result<CopyGuard, Error> {
        self.context.device.enter()?;
        Ok(CopyGuard { compute: Arc::clone(&self.context.compute), done: self.stream.mark()? })
    }

    /// Blocks until all copies are done. Any thread may call it. Fails if the driver does.
    pub fn synchronize(&self) -> Result<(), Error> {
        self.context.device.enter()?;
        self.stream.drain()
    }
}

impl Drop for CopyStream {
    fn drop(&mut self) {
        if let Err(error) = self.synchronize() {
            tracing::warn!(%error, "a copy from the GPU failed");
        }
    }
}

impl Drop for CopyGuard {
    fn drop(&mut self) {
        let waited = self.compute.device().enter().and_then(|()| self.compute.wait_for(&self.done));
        // Only a context that has failed refuses this, and it refuses all later compute too.
        if let Err(error) = waited {
            tracing::warn!(%error, "compute cannot wait for a copy from the GPU");
        }
    }
}
