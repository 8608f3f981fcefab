//! One NCCL communicator, its stream, and the operations in flight on it.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, Weak},
    time::Instant,
};

use super::{
    ffi::{Event, Handle, Nccl, Stream},
    gpu::Context,
    lock,
    memory::Allocation,
};
use crate::collective::{
    Error,
    flight_recorder::{State, Track},
};

#[derive(Debug)]
pub(super) struct Comm {
    // None once an abort has taken it.
    handle: Mutex<Option<Handle>>,
    pub(super) stream: Arc<Stream>,
    flights: Mutex<VecDeque<Flight>>,
    // Owned by the operations that compute has not waited for yet.
    scratch: Mutex<Weak<Allocation>>,
}

/// A queued operation.
#[derive(Debug)]
pub(super) struct Flight {
    pub(super) op: &'static str,
    pub(super) deadline: Instant,
    pub(super) done: Arc<Event>,
    /// Its entry in the flight recorder.
    pub(super) record: (Track, u64),
}

impl Comm {
    pub(super) fn new(handle: Handle, stream: Arc<Stream>) -> Self {
        let handle = Mutex::new(Some(handle));
        Self { handle, stream, flights: Mutex::default(), scratch: Mutex::default() }
    }

    /// Runs NCCL calls with exclusive access to the communicator.
    pub(super) fn with<T>(
        &self,
        run: impl FnOnce(&Handle) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match &*lock(&self.handle) {
            Some(handle) => run(handle),
            None => Err(Error::refused("the communicator was aborted")),
        }
    }

    /// Whether its last non-blocking call has completed; fails with its asynchronous error.
    pub(super) fn is_ready(&self, nccl: &Nccl) -> Result<bool, Error> {
        self.with(|handle| nccl.is_ready(handle))
    }

    /// At least `bytes` of scratch. Operations on one stream run in turn, so they share it.
    pub(super) fn scratch(
        &self,
        context: &Context,
        bytes: usize,
    ) -> Result<Arc<Allocation>, Error> {
        let mut shared = lock(&self.scratch);
        if let Some(memory) = shared.upgrade().filter(|memory| memory.view().bytes >= bytes) {
            return Ok(memory);
        }
        // Sizes are the limit over a power of two, which bounds the sum of outgrown blocks.
        let size = (context.scratch_limit.checked_div(bytes).and_then(usize::checked_ilog2))
            .map_or(bytes, |halvings| context.scratch_limit >> halvings);
        let memory = Arc::new(Allocation::new(context, size)?);
        *shared = Arc::downgrade(&memory);
        Ok(memory)
    }

    pub(super) fn push(&self, flight: Flight) {
        lock(&self.flights).push_back(flight);
    }

    /// Records completed operations, and returns the oldest one still in flight.
    pub(super) fn poll(&self, nccl: &Nccl) -> Result<Option<&'static str>, Error> {
        let mut flights = lock(&self.flights);
        while let Some(Flight { op, deadline, done, record: (track, number) }) = flights.front() {
            let overdue = *deadline <= Instant::now();
            let done = done.is_past()?;
            // A kernel also exits on an error or an abort, so this must follow the query.
            self.is_ready(nccl)?;
            match (done, overdue) {
                (true, _) => track.land(*number, State::Done),
                (false, true) => return Err(Error::Deadline { op, waiting_for: Vec::new() }),
                (false, false) => return Ok(Some(op)),
            }
            flights.pop_front();
        }
        self.is_ready(nccl).map(|_| None)
    }

    /// Gives up the handle for an abort, and records the operations in flight as failed.
    pub(super) fn close(&self) -> Option<Handle> {
        let handle = lock(&self.handle).take();
        for Flight { record: (track, number), .. } in lock(&self.flights).drain(..) {
            let why = "aborted on the device".to_owned();
            track.land(number, State::Failed { why, missing: Vec::new() });
        }
        handle
    }
}
