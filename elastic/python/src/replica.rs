//! Calls Python's `Replica`, the script's model and optimizer, from the trainer's (device) thread.
//!
//! Calls run on Python's main thread, which has the script's autocast state, CUDA device and
//! debugger. The device thread waits meanwhile, and runs what Python asks of it. So only one of
//! the two touches tensors at a time.

use std::{
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc::{self, TryRecvError},
    },
    time::{Duration, Instant},
};

use actors::worker::Monitor;
use pyo3::{call::PyCallArgs, conversion::FromPyObjectOwned, prelude::*};
use serde::{Deserialize, Serialize};
use transport::collective::Dtype;

use crate::{block::Block, calls};

type Call = Box<dyn FnOnce(&Bound<'_, PyAny>) -> PyResult<()> + Send>;

pub(crate) const POLL: Duration = Duration::from_millis(100);

static HAS_PROGRESSED: AtomicBool = AtomicBool::new(false);
static EXPECTS_PROGRESS: AtomicBool = AtomicBool::new(false);
static IS_ABORTED: AtomicBool = AtomicBool::new(false);

/// Python calls this to show the watchdog that the script's own code is not hung.
#[pyfunction]
pub(crate) fn report_progress() {
    HAS_PROGRESSED.store(true, Ordering::Relaxed);
}

/// While this is on, the script must report progress within the plain step timeout.
#[pyfunction]
pub(crate) fn expect_progress(is_on: bool) {
    EXPECTS_PROGRESS.store(is_on, Ordering::Relaxed);
}

/// Whether the generation has ended since the script was handed control.
#[pyfunction]
pub(crate) fn is_aborted() -> bool {
    IS_ABORTED.load(Ordering::Relaxed)
}

/// The calls for Python's main thread to run. `None` hands control back to the script.
pub(crate) type Calls = mpsc::Receiver<Option<Call>>;

pub(crate) struct Replica {
    calls: mpsc::Sender<Option<Call>>,
    inbox: mpsc::Receiver<Option<Work>>,
    pub(crate) device_thread: DeviceThread,
    pub(crate) monitor: Option<Monitor>,
}

type Work = Box<dyn FnOnce() + Send>;

/// Sends work to the device thread while that waits for Python. `None` wakes it for the answer.
#[derive(Clone)]
pub(crate) struct DeviceThread {
    inbox: mpsc::Sender<Option<Work>>,
    process: u32,
}

/// The Python object whose method is called.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    Script,
    Loop,
}

type Method = (Target, &'static str);

pub(crate) struct HandOver<'a> {
    replica: &'a Replica,
    timeout: Option<Duration>,
}

/// A Python exception.
#[derive(Clone, Debug, Default, FromPyObject, Serialize, Deserialize)]
pub(crate) struct Raised {
    /// Its type and the first line of its message.
    pub(crate) summary: String,
    /// Equal for exceptions with the same cause. Ranks compare this instead of the message, which
    /// may name a host or a device.
    pub(crate) signature: String,
    /// An allocation has failed, and not in code that may have changed half of the state.
    pub(crate) is_out_of_memory: bool,
    #[serde(skip)]
    pub(crate) traceback: String,
}

/// A tensor of the training state.
#[derive(FromPyObject)]
pub(crate) struct Entry {
    pub(crate) name: String,
    pub(crate) dtype: String,
    pub(crate) shape: Vec<u64>,
    pub(crate) nbytes: usize,
    pub(crate) in_model: bool,
}

impl Replica {
    pub(crate) fn new() -> (Self, Calls) {
        let (calls, receiver) = mpsc::channel();
        let (sender, inbox) = mpsc::channel();
        let device_thread = DeviceThread { inbox: sender, process: std::process::id() };
        (Self { calls, inbox, device_thread, monitor: None }, receiver)
    }

    /// Calls a Python method and waits for its result. Use the typed wrappers in [`calls`].
    pub(crate) fn call<R>(
        &self,
        method: Method,
        arguments: impl for<'py> PyCallArgs<'py> + Send + 'static,
    ) -> Result<R, Raised>
    where
        R: for<'py> FromPyObjectOwned<'py> + Send + 'static,
    {
        let result = self.wait(&self.send(method, arguments), || {
            if HAS_PROGRESSED.swap(false, Ordering::Relaxed) {
                self.monitor.iter().for_each(Monitor::progress);
            }
        });
        self.monitor.iter().for_each(Monitor::progress);
        result
    }

    /// Runs the work that Python sends until `answer` arrives. Calls `on_poll` every [`POLL`].
    fn wait<R>(
        &self,
        answer: &mpsc::Receiver<Result<R, Raised>>,
        mut on_poll: impl FnMut(),
    ) -> Result<R, Raised> {
        let mut polled = Instant::now();
        loop {
            if let Ok(Some(work)) = self.inbox.recv_timeout(POLL) {
                work();
            }
            if polled.elapsed() >= POLL {
                polled = Instant::now();
                on_poll();
            }
            match answer.try_recv() {
                Ok(result) => return result,
                Err(TryRecvError::Disconnected) => return Err(exited()),
                Err(TryRecvError::Empty) => {}
            }
        }
    }

    /// Lets the script run, and makes a call when it serves calls again. The watchdog is held off
    /// until the script has shown no progress for `timeout`.
    pub(crate) fn hand_over(&self, timeout: Option<Duration>) -> HandOver<'_> {
        HandOver { replica: self, timeout }
    }

    fn send<R>(
        &self,
        method: Method,
        arguments: impl for<'py> PyCallArgs<'py> + Send + 'static,
    ) -> mpsc::Receiver<Result<R, Raised>>
    where
        R: for<'py> FromPyObjectOwned<'py> + Send + 'static,
    {
        let (reply, answer) = mpsc::sync_channel(1);
        let (target, name) = method;
        let inbox = self.device_thread.inbox.clone();
        let call: Call = Box::new(move |script| {
            let result = match calls::receiver(script, target)?.call_method1(name, arguments) {
                Ok(value) => Ok(value.extract::<R>().map_err(Into::<PyErr>::into)?),
                Err(error) => Err(calls::explain(script, error)?),
            };
            let _ = reply.send(result);
            let _ = inbox.send(None);
            Ok(())
        });
        let _ = self.calls.send(Some(call));
        answer
    }

    /// The memory of these tensors, which `list_state` or `begin_load` has returned.
    pub(crate) fn open(&self, entries: &[Entry]) -> Result<Vec<Block>, Raised> {
        let names: Vec<_> = entries.iter().map(|entry| entry.name.clone()).collect();
        let all = self.open_tensors(names)?;
        Ok(all.into_iter().map(|memory| memory.block(Dtype::U8)).collect())
    }

    /// Returns a function that reports progress, and says whether the generation is over.
    pub(crate) fn abort_poll(&self) -> impl Fn() -> bool + use<> {
        let monitor = self.monitor.clone();
        move || monitor.as_ref().inspect(|of| of.progress()).is_some_and(Monitor::is_aborted)
    }
}

impl HandOver<'_> {
    pub(crate) fn call<R>(&self, method: Method, (): ()) -> Result<R, Raised>
    where
        R: for<'py> FromPyObjectOwned<'py> + Send + 'static,
    {
        IS_ABORTED.store(false, Ordering::Relaxed);
        let _ = self.replica.calls.send(None);
        let answer = self.replica.send(method, ());
        let mut idle = Duration::ZERO;
        self.replica.wait(&answer, || {
            let has_progressed = HAS_PROGRESSED.swap(false, Ordering::Relaxed);
            idle = if has_progressed { Duration::ZERO } else { idle + POLL };
            let Some(monitor) = &self.replica.monitor else { return };
            IS_ABORTED.store(monitor.is_aborted(), Ordering::Relaxed);
            let is_strict = EXPECTS_PROGRESS.load(Ordering::Relaxed);
            let timeout = if is_strict { Some(POLL) } else { self.timeout };
            if timeout.is_none_or(|timeout| idle < timeout) {
                monitor.progress();
            }
        })
    }
}

impl DeviceThread {
    /// Runs `work` on the device thread and returns its result, or `None` if the trainer is gone.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        // A forked process, such as a loader worker, has no such thread.
        if std::process::id() != self.process {
            return Some(work());
        }
        let (reply, answer) = mpsc::sync_channel(1);
        self.inbox.send(Some(Box::new(move || _ = reply.send(work())))).ok()?;
        answer.recv().ok()
    }
}

fn exited() -> Raised {
    let summary = match crate::EXIT_REASON.get() {
        Some(reason) => format!("the script has exited: {reason}"),
        None => "the script has exited".into(),
    };
    Raised { summary, ..Raised::default() }
}
