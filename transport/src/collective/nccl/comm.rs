//! One NCCL communicator, its stream, the operations in flight on it, and its abort.

use std::{
    collections::VecDeque,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    ffi::{Calls, Device, Event, Handle, Nccl, Stream},
    gpu::Context,
    memory::Allocation,
    registry::back_off,
    sockets::Sockets,
};
use crate::collective::{
    Error,
    flight_recorder::{State, Track},
};

/// A non-blocking NCCL call that has not returned after this long is stuck in the driver.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Comm {
    handle: OnceLock<Handle>,
    // Held during each NCCL call, and so possibly while the driver blocks.
    calls: Mutex<()>,
    // Once set, the handle belongs to an abort and no call begins.
    closed: AtomicBool,
    pub(super) stream: Arc<Stream>,
    // Never held during a CUDA call.
    flights: Mutex<VecDeque<Flight>>,
    // Owned by the operations that compute has not waited for yet.
    scratch: Mutex<Weak<Allocation>>,
    older_sockets: OnceLock<Sockets>,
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
    pub(super) fn new(stream: Arc<Stream>) -> Self {
        Self {
            handle: OnceLock::new(),
            calls: Mutex::default(),
            closed: AtomicBool::new(false),
            stream,
            flights: Mutex::default(),
            scratch: Mutex::default(),
            older_sockets: OnceLock::new(),
        }
    }

    /// Runs the NCCL call that begins to create the communicator.
    pub(super) fn open(&self, begin: impl FnOnce() -> Result<Handle, Error>) -> Result<(), Error> {
        let _calls = self.calls.lock();
        self.handle()?;
        let handle = begin()?;
        self.handle.get_or_init(|| handle);
        Ok(())
    }

    /// Runs NCCL calls with exclusive access to the communicator.
    pub(super) fn with<T>(
        &self,
        run: impl FnOnce(&Handle) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let _calls = self.calls.lock();
        run(self.handle()?.ok_or_else(|| Error::refused("the communicator was not created"))?)
    }

    /// Begins to queue operations on its stream, as one group.
    pub(super) fn launch(
        &self,
        nccl: &Nccl,
        calls: impl FnOnce(&Calls<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.older_sockets.get_or_init(Sockets::in_use);
        self.with(|handle| nccl.group(handle, &self.stream, calls))
    }

    /// The sockets that were in use before its first launch, and so belong to other
    /// communicators. `None` if it has launched nothing.
    pub(super) fn older_sockets(&self) -> Option<&Sockets> {
        self.older_sockets.get()
    }

    /// Whether its last non-blocking call has completed; fails with its asynchronous error.
    pub(super) fn is_ready(&self, nccl: &Nccl) -> Result<bool, Error> {
        let _calls = self.calls.lock();
        self.handle()?.map_or(Ok(false), |handle| nccl.is_ready(handle))
    }

    /// The handle, for the holder of `calls`.
    fn handle(&self) -> Result<Option<&Handle>, Error> {
        if self.closed.load(SeqCst) {
            return Err(Error::refused("the communicator was aborted"));
        }
        Ok(self.handle.get())
    }

    /// At least `bytes` of scratch. Operations on one stream run in turn, so they share it.
    pub(super) fn scratch(
        &self,
        context: &Context,
        bytes: usize,
    ) -> Result<Arc<Allocation>, Error> {
        let mut shared = self.scratch.lock();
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
        self.flights.lock().push_back(flight);
    }

    /// Records completed operations, and returns the oldest one still in flight.
    pub(super) fn poll(&self, nccl: &Nccl) -> Result<Option<&'static str>, Error> {
        while let Some((op, deadline, event)) = self.oldest() {
            let overdue = deadline <= Instant::now();
            let done = event.is_past()?;
            // A kernel also exits on an error or an abort, so this must follow the query.
            self.is_ready(nccl)?;
            match (done, overdue) {
                (true, _) => self.land(&event),
                (false, true) => return Err(Error::Deadline { op, waiting_for: Vec::new() }),
                (false, false) => return Ok(Some(op)),
            }
        }
        self.is_ready(nccl).map(|_| None)
    }

    /// What [`Self::poll`] can tell without the driver. It never blocks.
    pub(super) fn poll_blind(&self, nccl: &Nccl) -> Result<(), Error> {
        if let Some(_calls) = self.calls.try_lock()
            && let Some(handle) = self.handle()?
        {
            nccl.is_ready(handle)?;
        }
        match self.oldest() {
            Some((op, deadline, _)) if deadline <= Instant::now() => {
                Err(Error::Deadline { op, waiting_for: Vec::new() })
            }
            _ => Ok(()),
        }
    }

    fn oldest(&self) -> Option<(&'static str, Instant, Arc<Event>)> {
        let flights = self.flights.lock();
        flights.front().map(|flight| (flight.op, flight.deadline, Arc::clone(&flight.done)))
    }

    /// Records the oldest operation as done, unless an abort has taken it.
    fn land(&self, event: &Arc<Event>) {
        let mut flights = self.flights.lock();
        if let Some(Flight { done, record: (track, number), .. }) = flights.front()
            && Arc::ptr_eq(done, event)
        {
            track.land(*number, State::Done);
            flights.pop_front();
        }
    }

    /// Refuses further calls, and records the operations in flight as failed. Returns whether
    /// it was open.
    fn close(&self) -> bool {
        let was_closed = self.closed.swap(true, SeqCst);
        for Flight { record: (track, number), .. } in self.flights.lock().drain(..) {
            let why = "aborted on the device".to_owned();
            track.land(number, State::Failed { why, missing: Vec::new() });
        }
        !was_closed
    }

    fn is_in_call(&self) -> bool {
        self.calls.is_locked()
    }

    /// What a closed communicator is doing.
    fn activity(&self, nccl: &Nccl) -> Activity {
        match self.handle.get().filter(|handle| handle.exists()) {
            None => Activity::Unborn,
            Some(_) if self.is_in_call() => Activity::StuckInCall,
            Some(handle) => match nccl.is_ready(handle) {
                Ok(true) => Activity::Ready,
                Err(_) => Activity::Failed,
                Ok(false) => Activity::InBackground,
            },
        }
    }
}

/// In the order of aborting. An abort joins the communicator's background thread, which may wait
/// for the kernels of another one, or still write the handle of a child.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Ready,
    Failed,
    StuckInCall,
    InBackground,
    Unborn,
}

/// Aborts and frees communicators, and blocks until that is done.
///
/// While a launch waits behind a hung collective, every CUDA call of the process may block
/// (pytorch#122732). So until all abort flags are raised, this calls nothing in CUDA and waits for
/// no thread that does. Freeing a communicator waits for every kernel on the GPU
/// (NVIDIA/nccl#1013), so all are aborted in one group, whose end frees them. `is_freeing` is set
/// just before that.
pub(super) fn abort(
    nccl: &Nccl,
    device: &Device,
    comms: &[Arc<Comm>],
    is_freeing: &AtomicBool,
) -> Result<(), Error> {
    let comms: Vec<_> = comms.iter().filter(|comm| comm.close()).collect();
    // NCCL forbids an abort during another call, but a stuck call does not end without one.
    wait_briefly(|| !comms.iter().any(|comm| comm.is_in_call()));
    let mut comms: Vec<_> = comms.into_iter().map(|comm| (comm.activity(nccl), comm)).collect();
    comms.sort_by_key(|(activity, _)| *activity);
    let (born, unborn) =
        comms.split_at(comms.partition_point(|(activity, _)| *activity != Activity::Unborn));
    let raise = |comms: &[(Activity, &Arc<Comm>)]| {
        let handles = comms.iter().filter_map(|(_, comm)| comm.handle.get());
        // SAFETY: only one caller closes a communicator, and its last call ends within the group.
        let results = handles.map(|handle| unsafe { nccl.abort(handle) });
        // An error must not keep the remaining ones from being aborted.
        results.collect::<Vec<_>>().into_iter().collect::<Result<(), _>>()
    };
    nccl.grouped(|| {
        let raised = raise(born);
        for (activity, comm) in &comms {
            drop(comm.calls.lock());
            if *activity == Activity::StuckInCall {
                // The call may have left work in the background.
                wait_briefly(|| comm.activity(nccl) != Activity::InBackground);
            }
        }
        let raised = raised.and(raise(unborn));
        is_freeing.store(raised.is_ok(), SeqCst);
        raised.and(device.enter())
    })
}

fn wait_briefly(done: impl Fn() -> bool) {
    let began = Instant::now();
    while !done() && began.elapsed() < CALL_TIMEOUT {
        back_off(began);
    }
}
