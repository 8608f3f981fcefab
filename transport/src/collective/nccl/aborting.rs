//! Aborts NCCL communicators, and escalates if NCCL does not return from the abort:
//!
//! 1. After [`INTERVAL`], the sockets that the communicators have moved data on are shut down.
//! 2. After two thirds of [`FREE_TIMEOUT`], so are all others that may be theirs.
//! 3. After [`FREE_TIMEOUT`], the abort counts as done if their kernels have exited. NCCL then
//!    touches only its own buffers, so the rank keeps its state and leaks those (GN-2).
//! 4. After the GPU's abort timeout, it is [`Error::Stuck`].

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    SetupTimes,
    comm::{self, Comm},
    gpu::Context,
    sockets::Sockets,
};
use crate::collective::Error;

/// An abort usually takes half a second, which is how often NCCL's proxy looks at the flag.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long NCCL may take to free communicators, unless that is over half of the abort timeout.
const FREE_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether aborted communicators may have sent data that their peers have not received.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Transfers {
    /// No socket is shut down, so other communicators of the generation may stay in use.
    Complete,
    Unknown,
}

/// The handle of an [`AbortTask`], which runs on its own thread because it may never return.
#[derive(Debug)]
pub(super) struct Aborting {
    done: Mutex<Receiver<()>>,
    timeout: Duration,
    outcome: OnceLock<Result<(), Error>>,
}

impl Aborting {
    pub(super) fn start(context: &Context, comms: Vec<Arc<Comm>>, transfers: Transfers) -> Self {
        let (sender, done) = mpsc::channel();
        let outcome = if comms.is_empty() {
            OnceLock::from(Ok(()))
        } else {
            let abort = AbortTask {
                context: context.clone(),
                comms,
                transfers,
                is_freeing: AtomicBool::new(false),
            };
            let run = move || {
                let began = Instant::now();
                let is_probe = abort.context.is_probe;
                abort.run(&sender);
                drop(abort);
                if !is_probe {
                    SetupTimes::add(|times| times.free += began.elapsed());
                }
                let _ = sender.send(());
            };
            match std::thread::Builder::new().name("nccl-abort".into()).spawn(run) {
                Ok(_) => OnceLock::new(),
                Err(error) => {
                    let why = format!("no thread to abort NCCL: {error}");
                    OnceLock::from(Err(Error::Stuck { why }))
                }
            }
        };
        Self { done: Mutex::new(done), timeout: context.abort_timeout, outcome }
    }

    pub(super) fn wait(&self) -> Result<(), Error> {
        let stuck = |_| {
            let why = format!("NCCL aborts did not end within {} s", self.timeout.as_secs_f64());
            tracing::error!(why, "a GPU hangs");
            Error::Stuck { why }
        };
        self.outcome
            .get_or_init(|| self.done.lock().recv_timeout(self.timeout).map_err(stuck))
            .clone()
    }
}

struct AbortTask {
    context: Context,
    comms: Vec<Arc<Comm>>,
    transfers: Transfers,
    /// All abort flags are raised, and NCCL launches nothing more.
    is_freeing: AtomicBool,
}

impl AbortTask {
    fn run(&self, done: &Sender<()>) {
        let Context { nccl, device, .. } = &self.context;
        std::thread::scope(|scope| {
            let (running, returned) = mpsc::channel();
            let watcher = std::thread::Builder::new().name("nccl-unblock".into());
            if let Err(error) = watcher.spawn_scoped(scope, move || self.watch(&returned, done)) {
                tracing::warn!(%error, "no thread to watch NCCL's abort");
            }
            if let Err(error) = comm::abort(nccl, device, &self.comms, &self.is_freeing) {
                tracing::warn!(%error, "NCCL reported an error during an abort");
            }
            drop(running);
        });
        drain(&self.comms);
    }

    /// Escalates through steps 1 to 3 above, until NCCL's return disconnects `returned`.
    fn watch(&self, returned: &Receiver<()>, done: &Sender<()>) {
        let limit = FREE_TIMEOUT.min(self.context.abort_timeout / 2);
        let began = Instant::now();
        while returned.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let waited = began.elapsed();
            if let Some(spared) = self.spared_sockets() {
                let find = if waited < limit * 2 / 3 { Sockets::in_use } else { Sockets::all };
                let sockets = find().shut_down(&spared);
                tracing::debug!(sockets, ?waited, "NCCL's abort is slow: shut down its sockets");
            }
            if waited >= limit && self.is_freeing.load(SeqCst) {
                drain(&self.comms);
                tracing::warn!(
                    ?waited,
                    "NCCL has not freed its aborted communicators: continuing without their memory"
                );
                let _ = done.send(());
                return;
            }
        }
    }

    /// The sockets in use before these communicators first launched. `None` spares all sockets.
    fn spared_sockets(&self) -> Option<Sockets> {
        if self.transfers == Transfers::Complete {
            return None;
        }
        let each = self.comms.iter().filter_map(|comm| comm.older_sockets().cloned());
        each.reduce(Sockets::intersection)
    }
}

/// Waits until the streams of aborted communicators are empty.
pub(super) fn drain(comms: &[Arc<Comm>]) {
    for comm in comms {
        if let Err(error) = comm.stream.drain() {
            tracing::warn!(%error, "the stream of an aborted communicator failed");
        }
    }
}
