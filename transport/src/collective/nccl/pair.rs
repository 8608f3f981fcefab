//! A communicator of two GPUs that tests the link between them.
//!
//! It belongs to no generation, so it works where a generation's own communicator cannot start,
//! and its failure ends nothing else.

use std::{
    sync::mpsc::{self, RecvTimeoutError, Sender},
    time::{Duration, Instant},
};

use super::{
    ffi::ID,
    gpu::{COMMUNICATOR_BYTES, Context, Gpu},
    memory::Allocation,
    registry::{Registry, back_off},
};
use crate::collective::{AbortHandle, Cuda, Error};

/// Bytes in each direction. The first exchange connects the pair, and the others are timed.
const EXCHANGES: [usize; 4] = [1 << 20, TIMED, TIMED, TIMED];
const TIMED: usize = 32 << 20;

const POLL: Duration = Duration::from_millis(10);

/// One end of a link test.
#[derive(Debug)]
pub struct Pair {
    registry: Registry,
    memory: Allocation,
}

impl Pair {
    /// Allocates the buffers. Returns `None` if too little memory is free for a communicator.
    pub fn new(gpu: &Gpu) -> Result<Option<Self>, Error> {
        if gpu.free_memory()? < 2 * COMMUNICATOR_BYTES {
            return Ok(None);
        }
        let context = &Context { is_probe: true, ..gpu.context.clone() };
        let memory = Allocation::new(context, 2 * TIMED)?;
        context.compute.clear(memory.view())?;
        Ok(Some(Self { registry: Registry::new(context, AbortHandle::new()?), memory }))
    }

    /// The id that one end creates, and both pass to [`Self::measure`].
    pub fn id(&self) -> Result<Vec<u8>, Error> {
        Ok(self.registry.context.nccl.unique_id()?.to_vec())
    }

    /// The link's bytes per second in each direction. `rank` is 0 at one end and 1 at the other.
    /// The communicator may take `start` to initialize, and each exchange `timeout`.
    pub fn measure(
        &self,
        (id, rank): (&[u8], usize),
        (start, timeout): (Duration, Duration),
        aborted: &dyn Fn() -> bool,
    ) -> Result<f64, Error> {
        let id = id.try_into().map_err(|_| Error::refused("the peer sent no NCCL id"))?;
        let (registry, memory) = (&self.registry, &self.memory);
        let (sender, times) = mpsc::channel();
        let mut durations = Vec::new();
        // The driver may block the launching thread until the communicator is aborted.
        let result = std::thread::scope(|scope| {
            let run = move || exchange(registry, (id, rank), memory.view(), &sender);
            let thread = std::thread::Builder::new().name("nccl-probe".into());
            let thread =
                thread.spawn_scoped(scope, run).map_err(|err| Error::system("spawn", err))?;
            // Unlike a clock, this does not advance while the process is stopped.
            let mut waited = Duration::ZERO;
            while registry.check().is_ok() {
                match times.recv_timeout(POLL) {
                    Ok(time) => {
                        durations.push(time);
                        waited = Duration::ZERO;
                    }
                    Err(RecvTimeoutError::Timeout) => waited += POLL,
                    Err(RecvTimeoutError::Disconnected) => break,
                }
                if aborted() {
                    registry.fail(Error::Aborted { reason: "the link probe was cancelled".into() });
                } else if waited > if durations.is_empty() { start } else { timeout } {
                    registry.fail(Error::Deadline { op: "probe", waiting_for: Vec::new() });
                }
            }
            thread.join().unwrap_or_else(|_| Err(Error::refused("the link probe panicked")))
        });
        result.map_err(|error| registry.fail(error))?;
        // The first two durations are the initialization and the connecting exchange.
        Ok(TIMED as f64 / durations.iter().skip(2).min().unwrap_or(&timeout).as_secs_f64())
    }

    /// Frees the communicator. That discards undelivered data, so the other end must have finished.
    pub fn close(self) -> Result<(), Error> {
        match self.registry.finish(Error::refused("the link probe is over")) {
            stuck @ Error::Stuck { .. } => Err(stuck),
            _ => Ok(()),
        }
    }
}

/// Runs the test, and sends the duration of the initialization and of each exchange to `times`.
fn exchange(
    registry: &Registry,
    (id, rank): (&[u8; ID], usize),
    memory: Cuda,
    times: &Sender<Duration>,
) -> Result<(), Error> {
    let Context { nccl, device, compute, .. } = &registry.context;
    let wait = |done: &dyn Fn() -> Result<bool, Error>| {
        let began = Instant::now();
        while !done()? {
            registry.check()?;
            back_off(began);
        }
        // An abort ends operations too.
        registry.check()
    };
    // The receiver outlives this thread.
    let report = |began: Instant| _ = times.send(began.elapsed());
    let began = Instant::now();
    device.enter()?;
    let comm = registry.open(|nccl| nccl.connect(id, rank, 2))?;
    wait(&|| comm.is_ready(nccl))?;
    comm.stream.wait_for(&compute.mark()?)?;
    report(began);
    for bytes in EXCHANGES {
        let began = Instant::now();
        comm.launch(nccl, |calls| {
            calls.send(memory.slice(0..bytes), 1 - rank)?;
            calls.receive(memory.slice(TIMED..TIMED + bytes), 1 - rank)
        })?;
        wait(&|| comm.is_ready(nccl))?;
        let done = comm.stream.mark()?;
        wait(&|| Ok(done.is_past()? & comm.is_ready(nccl)?))?;
        report(began);
    }
    Ok(())
}
