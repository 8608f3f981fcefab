//! Queuing one operation on a communicator's stream, and ordering it with compute.

use std::{sync::Arc, time::Instant};

use super::{
    comm::{Comm, Flight},
    ffi::{Calls, Event, Stream},
    gpu::Context,
    memory::Allocation,
    registry::Registry,
};
use crate::collective::{Communicator, Cuda, Error, HostMesh, View};

/// NCCL's kernels are fastest on aligned addresses.
pub(super) const ALIGNMENT: usize = 128;

/// An operation that compute has not waited for. Dropping this makes the compute stream
/// wait, and then releases the scratch.
pub(super) struct Completion {
    registry: Arc<Registry>,
    done: Option<Arc<Event>>,
    scratch: Vec<Arc<Allocation>>,
}

impl Completion {
    pub(super) fn new(registry: &Arc<Registry>) -> Self {
        Self { registry: Arc::clone(registry), done: None, scratch: Vec::new() }
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        let Some(done) = &self.done else { return };
        let Context { device, compute, .. } = &self.registry.context;
        if let Err(error) = device.enter().and_then(|()| compute.wait_for(done)) {
            self.registry.fail_outside_operation(error.clone());
            self.registry.finish(error);
        }
    }
}

/// An operation that is being queued.
pub(super) struct Launch<'a> {
    pub(super) context: &'a Context,
    pub(super) host: &'a mut HostMesh,
    pub(super) comm: &'a Comm,
    pub(super) completion: &'a mut Completion,
    pub(super) op: &'static str,
    pub(super) deadline: Instant,
    /// Whether the stream waits for earlier compute yet.
    pub(super) follows_compute: bool,
}

impl<'a> Launch<'a> {
    /// Queues the operation with this number in the flight recorder, after earlier compute.
    pub(super) fn run(
        mut self,
        number: u64,
        queue: impl FnOnce(&mut Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.context.device.enter()?;
        queue(&mut self)?;
        let done = Arc::new(self.stream()?.mark()?);
        self.completion.done = Some(Arc::clone(&done));
        let record = (self.host.track.clone(), number);
        self.comm.push(Flight { op: self.op, deadline: self.deadline, done, record });
        Ok(())
    }

    /// The communicator's stream, ordered after earlier compute.
    pub(super) fn stream(&mut self) -> Result<&'a Stream, Error> {
        if !std::mem::replace(&mut self.follows_compute, true) {
            self.comm.stream.wait_for(&self.context.compute.mark()?)?;
        }
        Ok(&self.comm.stream)
    }

    pub(super) fn rank(&self) -> usize {
        self.host.rank()
    }

    /// Queues NCCL calls as one group, and waits until they are in the stream. NCCL starts a
    /// thread for each non-empty group, so operations use few.
    pub(super) fn group(
        &mut self,
        calls: impl FnOnce(&Calls<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.stream()?;
        let comm = self.comm;
        let nccl = &self.context.nccl;
        comm.launch(nccl, calls)?;
        self.completion.registry.wait(self.host, self.op, self.deadline, || comm.is_ready(nccl))
    }

    /// The bytes that each of `rows` rows of scratch may have; equal on all ranks.
    pub(super) fn row_limit(&self, rows: usize) -> usize {
        (self.context.scratch_limit / rows / ALIGNMENT).max(1) * ALIGNMENT
    }

    /// Scratch of `rows` aligned rows with at least `bytes` each. It replaces any scratch
    /// that the operation took before.
    pub(super) fn scratch(&mut self, rows: usize, bytes: usize) -> Result<Scratch, Error> {
        let stride = bytes.next_multiple_of(ALIGNMENT);
        let memory = self.comm.scratch(self.context, rows * stride)?;
        self.completion.scratch.push(Arc::clone(&memory));
        // The allocation is ordered on the compute stream.
        self.follows_compute = false;
        Ok(Scratch { memory, rows, stride })
    }

    pub(super) fn place<'v>(&self, view: View<'v>) -> Result<Cuda<'v>, Error> {
        self.context.place(view)
    }
}

pub(super) struct Scratch {
    memory: Arc<Allocation>,
    rows: usize,
    stride: usize,
}

impl Scratch {
    pub(super) fn all(&self) -> Cuda<'_> {
        self.memory.view().slice(0..self.rows * self.stride)
    }

    /// The first `bytes` of a row.
    pub(super) fn row(&self, row: usize, bytes: usize) -> Cuda<'_> {
        self.all().slice(row * self.stride..row * self.stride + bytes)
    }
}

impl Context {
    /// The memory of a view, which must be on this GPU unless it is empty.
    pub(super) fn place<'v>(&self, view: View<'v>) -> Result<Cuda<'v>, Error> {
        let own = self.device.ordinal();
        match view.cuda() {
            _ if view.is_empty() => Ok(Cuda::nothing(own)),
            Some(cuda) if cuda.device == own => Ok(cuda),
            Some(Cuda { device, .. }) => {
                Err(Error::refused(format!("a buffer on GPU {device}, this rank's is {own}")))
            }
            None => Err(Error::refused("one buffer is on a GPU and one in host memory")),
        }
    }
}
