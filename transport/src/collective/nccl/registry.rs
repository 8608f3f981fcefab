//! All communicators of a generation on this rank. They fail together.
//!
//! A failure has two phases. [`Registry::fail`] publishes the cause and starts the abort, and
//! [`Registry::finish`] waits for it. In between the rank still answers its peers, so that a
//! slow abort does not make it look dead.
//!
//! Any CUDA call can block behind a hung collective. Starting an abort therefore needs none, and
//! no lock that is held during one.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    SetupTimes,
    aborting::{Aborting, Transfers, drain},
    comm::Comm,
    ffi::{Handle, Nccl, Stream},
    gpu::Context,
    is_remote_error,
};
use crate::collective::{AbortHandle, Error, HostMesh};

#[derive(Debug)]
pub(super) struct Registry {
    pub(super) context: Context,
    pub(super) abort: AbortHandle,
    // Never held during a CUDA call.
    comms: Mutex<Vec<Arc<Comm>>>,
    // Held by whoever polls a copy of `comms`, which makes them look used.
    polling: Mutex<()>,
    // Set before the abort starts: whoever sees no failure knows that none has begun (ST-2).
    failure: OnceLock<Error>,
    aborting: OnceLock<Aborting>,
}

impl Registry {
    pub(super) fn new(context: &Context, abort: AbortHandle) -> Self {
        Self {
            context: context.clone(),
            abort,
            comms: Mutex::default(),
            polling: Mutex::default(),
            failure: OnceLock::new(),
            aborting: OnceLock::new(),
        }
    }

    /// Begins to create a communicator.
    pub(super) fn open(
        &self,
        begin: impl FnOnce(&Nccl) -> Result<Handle, Error>,
    ) -> Result<Arc<Comm>, Error> {
        let comm = Arc::new(Comm::new(Stream::new(&self.context.device)?));
        let mut comms = self.comms.lock();
        self.check()?;
        comms.push(Arc::clone(&comm));
        drop(comms);
        comm.open(|| begin(&self.context.nccl))?;
        Ok(comm)
    }

    /// Creates a communicator and waits until it and its parent are ready.
    pub(super) fn create(
        &self,
        host: &mut HostMesh,
        parent: Option<&Comm>,
        deadline: Instant,
        begin: impl FnOnce(&Nccl) -> Result<Handle, Error>,
    ) -> Result<Arc<Comm>, Error> {
        let began = Instant::now();
        let (nccl, comm) = (&self.context.nccl, self.open(begin)?);
        self.wait(host, "connect", deadline, || {
            Ok(parent.map_or(Ok(true), |parent| parent.is_ready(nccl))? && comm.is_ready(nccl)?)
        })?;
        SetupTimes::add(|times| times.create += began.elapsed());
        Ok(comm)
    }

    /// Frees the communicators that no mesh uses. All ranks must be idle: this waits for the
    /// GPU, and discards data that a peer has not received yet.
    pub(super) fn free_unused(&self, transfers: Transfers) -> Result<(), Error> {
        let polling = self.polling.lock();
        let unused =
            self.comms.lock().extract_if(.., |comm| Arc::strong_count(comm) == 1).collect();
        drop(polling);
        Aborting::start(&self.context, unused, transfers).wait()
    }

    /// Fails if the generation has failed or was asked to abort.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.failure.get().map_or_else(|| self.abort.check(), |cause| Err(cause.clone()))
    }

    /// Starts aborting all communicators, and returns the generation's first error.
    pub(super) fn fail(&self, error: Error) -> Error {
        let cause = self.failure.get_or_init(|| error);
        self.aborting
            .get_or_init(|| Aborting::start(&self.context, self.comms(), Transfers::Unknown));
        cause.clone()
    }

    /// [`Self::fail`] where no operation returns the error, and so none tells the peers. An error
    /// of this machine then also aborts the generation's host meshes. The rank might otherwise wait
    /// in one of those for peers that wait for its GPU.
    pub(super) fn fail_outside_operation(&self, error: Error) {
        let cause = self.fail(error);
        if matches!(cause, Error::System { .. }) && !is_remote_error(&cause) {
            self.abort.abort(cause.to_string());
        }
    }

    fn comms(&self) -> Vec<Arc<Comm>> {
        self.comms.lock().clone()
    }

    /// Fails, and waits until nothing of the generation runs on the GPU (GN-2). Returns the
    /// error, or [`Error::Stuck`].
    pub(super) fn finish(&self, error: Error) -> Error {
        self.fail(error.clone());
        if let Err(stuck) = self.wait_for_abort() {
            return stuck;
        }
        // This thread may have queued copies and kernels while the abort ran.
        drain(&self.comms());
        error
    }

    fn wait_for_abort(&self) -> Result<(), Error> {
        self.aborting.get().map_or(Ok(()), Aborting::wait)
    }

    /// Polls `done` while the generation and the peers of `host` are healthy.
    pub(super) fn wait(
        &self,
        host: &mut HostMesh,
        op: &'static str,
        deadline: Instant,
        mut done: impl FnMut() -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let began = Instant::now();
        while !done()? {
            self.check()?;
            host.wire.check_alive()?;
            if Instant::now() >= deadline {
                return Err(Error::Deadline { op, waiting_for: Vec::new() });
            }
            back_off(began);
        }
        Ok(())
    }

    /// The compute stream, once it is empty. Unlike the driver's wait, this ends if the GPU
    /// is stuck.
    pub(super) fn idle_compute(&self) -> Result<&Stream, Error> {
        self.context.device.enter()?;
        let (end, began) = (self.context.compute.mark()?, Instant::now());
        while !end.is_past()? {
            self.wait_for_abort()?;
            back_off(began);
        }
        Ok(&self.context.compute)
    }

    /// An operation in flight. `None` means that all operations so far have succeeded.
    pub(super) fn pending(&self) -> Result<Option<&'static str>, Error> {
        self.check()?;
        self.context.device.enter()?;
        let _polling = self.polling.lock();
        let poll =
            |first: Option<_>, comm: &Arc<Comm>| Ok(first.or(comm.poll(&self.context.nccl)?));
        let pending = self.comms().iter().try_fold(None, poll);
        // An abort ends operations too.
        self.check().and(pending)
    }

    /// The errors and missed deadlines that show without the driver. It never blocks.
    pub(super) fn poll_blind(&self) -> Result<(), Error> {
        self.comms.lock().iter().try_for_each(|comm| comm.poll_blind(&self.context.nccl))
    }
}

/// Sleeps between two polls. A launch takes microseconds, and start-up may take minutes.
pub(super) fn back_off(began: Instant) {
    let pause = began.elapsed() / 4;
    std::thread::sleep(pause.clamp(Duration::from_micros(10), Duration::from_millis(2)));
}
