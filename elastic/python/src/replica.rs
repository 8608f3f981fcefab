//! Calls Python's `Replica` from the device thread.
//!
//! Calls run on Python's main thread, which has the script's autocast state, CUDA device and
//! debugger. The device thread blocks meanwhile, so only one of the two touches tensors at a time.

use std::{
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use actors::worker::{Monitor, TrainerError};
use pyo3::{call::PyCallArgs, conversion::FromPyObjectOwned, prelude::*};
use serde::{Deserialize, Serialize};
use transport::collective::Dtype;

use crate::block::{Block, Memory};

type Call = Box<dyn FnOnce(&Bound<'_, PyAny>) -> PyResult<()> + Send>;

pub(crate) const POLL: Duration = Duration::from_millis(100);

static HAS_PROGRESSED: AtomicBool = AtomicBool::new(false);

/// Python calls it while the script's own code is at work.
#[pyfunction]
pub(crate) fn report_progress() {
    HAS_PROGRESSED.store(true, Ordering::Relaxed);
}

/// `None` hands control to the script.
pub(crate) type Calls = mpsc::Receiver<Option<Call>>;

pub(crate) struct Replica {
    calls: mpsc::Sender<Option<Call>>,
    pub(crate) monitor: Option<Monitor>,
}

/// A Python exception.
#[derive(Clone, Debug, Default, FromPyObject, Serialize, Deserialize)]
pub(crate) struct Raised {
    /// Its type and the first line of its message.
    pub(crate) summary: String,
    /// Its type and the line that raised it, or [`crate::exceptions::OUT_OF_MEMORY`]. Messages may
    /// name a host or a device.
    pub(crate) signature: String,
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
        (Self { calls, monitor: None }, receiver)
    }

    /// `loop_NAME` is a method of the replica's `Loop`.
    pub(crate) fn call<R>(
        &self,
        method: &'static str,
        arguments: impl for<'py> PyCallArgs<'py> + Send + 'static,
    ) -> Result<R, Raised>
    where
        R: for<'py> FromPyObjectOwned<'py> + Send + 'static,
    {
        let result = self.send(method, arguments).recv();
        self.monitor.iter().for_each(Monitor::progress);
        result.unwrap_or_else(|_| Err(exited()))
    }

    /// Lets the script run, and calls `method` when it serves calls again. The watchdog is held off
    /// until the script has shown no progress for `patience`.
    pub(crate) fn hand_over<R>(
        &self,
        method: &'static str,
        patience: Option<Duration>,
    ) -> Result<R, Raised>
    where
        R: for<'py> FromPyObjectOwned<'py> + Send + 'static,
    {
        let _ = self.calls.send(None);
        let (answer, mut idle) = (self.send(method, ()), Duration::ZERO);
        loop {
            match answer.recv_timeout(POLL) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Disconnected) => return Err(exited()),
                Err(_) if HAS_PROGRESSED.swap(false, Ordering::Relaxed) => idle = Duration::ZERO,
                Err(_) => idle += POLL,
            }
            if patience.is_none_or(|patience| idle < patience) {
                self.monitor.iter().for_each(Monitor::progress);
            }
        }
    }

    fn send<R>(
        &self,
        method: &'static str,
        arguments: impl for<'py> PyCallArgs<'py> + Send + 'static,
    ) -> mpsc::Receiver<Result<R, Raised>>
    where
        R: for<'py> FromPyObjectOwned<'py> + Send + 'static,
    {
        let (reply, answer) = mpsc::sync_channel(1);
        let call: Call = Box::new(move |replica| {
            let called = match method.strip_prefix("loop_") {
                Some(method) => replica.getattr("loop")?.call_method1(method, arguments),
                None => replica.call_method1(method, arguments),
            };
            let result = match called {
                Ok(value) => Ok(value.extract::<R>().map_err(Into::<PyErr>::into)?),
                Err(error) => {
                    let error = error.into_value(replica.py());
                    Err(replica.call_method1("explain", (error,))?.extract::<Raised>()?)
                }
            };
            let _ = reply.send(result);
            Ok(())
        });
        let _ = self.calls.send(Some(call));
        answer
    }

    /// Calls a method that returns `None`.
    pub(crate) fn run(
        &self,
        method: &'static str,
        arguments: impl for<'py> PyCallArgs<'py> + Send + 'static,
    ) -> Result<(), Raised> {
        self.call::<Option<bool>>(method, arguments).map(drop)
    }

    /// The bytes of these tensors of the listed state. Loading them ends with `end_load`.
    pub(crate) fn open(&self, entries: &[Entry]) -> Result<Vec<Block>, Raised> {
        let names: Vec<_> = entries.iter().map(|entry| entry.name.clone()).collect();
        let all: Vec<Memory> = self.call("open_tensors", (names,))?;
        Ok(all.into_iter().map(|memory| memory.block(Dtype::U8)).collect())
    }

    /// Reports progress, and says whether the generation is over.
    pub(crate) fn abort_poll(&self) -> impl Fn() -> bool + use<> {
        let monitor = self.monitor.clone();
        move || monitor.as_ref().inspect(|of| of.progress()).is_some_and(Monitor::is_aborted)
    }
}

fn exited() -> Raised {
    let summary = match crate::EXIT_REASON.get() {
        Some(reason) => format!("the script has exited: {reason}"),
        None => "the script has exited".into(),
    };
    Raised { summary, ..Raised::default() }
}

impl From<Raised> for TrainerError {
    fn from(raised: Raised) -> Self {
        Self::Fatal(raised.summary)
    }
}
