//! `_elastic.native`: the worker behind `elastic.fit`.
//!
//! Rust owns the sample order, the reduction, the vote, state transfer and checkpoints. Python's
//! `Replica` computes gradients, runs the optimizer and lists its tensors. Start with `trainer`.

mod block;
mod body;
mod calls;
mod checkpoint;
mod control;
mod data;
mod examples;
mod exceptions;
mod failure;
mod identities;
mod protection;
mod replica;
mod replicated;
mod sharded;
mod solo;
mod start;
mod state;
mod step;
mod strategy;
mod trainer;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    process::ExitCode,
    sync::{OnceLock, mpsc},
    thread::JoinHandle,
    time::Duration,
};

use actors::worker::{Factory, Settings, Start, Trainer};
use common::error::describe;
use parking_lot::Mutex;
use pyo3::{exceptions::PyValueError, prelude::*};
use script_export::Description;

use replica::{Calls, Replica};
use settings::Config;

/// A worker that runs in the background, and sends heartbeats while the script starts.
#[pyclass(frozen)]
struct Worker {
    /// The job's configuration as JSON.
    #[pyo3(get)]
    config: String,
    #[pyo3(get)]
    slot: u32,
    calls: Mutex<Calls>,
}

#[pymethods]
impl Worker {
    #[new]
    fn new() -> PyResult<Self> {
        common::log::to(actors::observer::worker_log);
        actors::observer::stacks::add_python(|dump| _ = Python::try_attach(|_| dump()));
        let (replica, calls) = Replica::new();
        let (started, start) = mpsc::channel();
        std::thread::Builder::new().name("worker".into()).spawn(|| {
            let code = actors::worker::run(ScriptFactory { replica, started });
            exit((0..=u8::MAX).find(|number| ExitCode::from(*number) == code).unwrap_or(1));
        })?;
        let Ok(Start { config, slot, .. }) = start.recv() else { await_exit() };
        Ok(Self { config, slot, calls: Mutex::new(calls) })
    }

    /// Records an exception for `elastic events`. `frames` is in faulthandler's format.
    fn record_exception(&self, summary: &str, frames: &str) {
        actors::observer::stacks::record_exception(summary, frames);
    }

    /// Records why the script has ended without training, for the job's error message.
    fn record_exit_reason(&self, reason: &str) {
        record_exit_reason(reason);
    }

    /// Runs the trainer's calls, until the script is to run its loop body or the code after `fit`.
    fn serve(&self, replica: &Bound<'_, PyAny>) -> PyResult<()> {
        if serve(&self.calls, replica)? { Ok(()) } else { await_exit() }
    }
}

struct ScriptFactory {
    replica: Replica,
    started: mpsc::Sender<Start>,
}

impl Factory for ScriptFactory {
    fn build(
        self,
        start: &Start,
    ) -> Result<(Box<dyn Trainer>, Settings), actors::worker::BuildError> {
        self.started.send(start.clone()).map_err(|error| error.to_string())?;
        start::for_job(self.replica, start)
    }
}

/// Trains in this process alone.
#[pyclass]
struct Solo(Option<(Mutex<Calls>, JoinHandle<trainer::Result<()>>)>);

#[pymethods]
impl Solo {
    /// `keys` are `--section.key=value` arguments.
    #[new]
    fn new(keys: Vec<String>) -> PyResult<Self> {
        let config =
            startup::load(None, &keys).map_err(|error| PyValueError::new_err(error.to_string()))?;
        let (proxy, calls) = Replica::new();
        let thread = std::thread::Builder::new().spawn(|| start::train_alone(proxy, config))?;
        Ok(Self(Some((Mutex::new(calls), thread))))
    }

    /// Runs the trainer's calls, until the script is to run its loop body or training has ended.
    fn serve(&mut self, replica: &Bound<'_, PyAny>) -> PyResult<()> {
        let served = self.0.as_ref().map_or(Ok(false), |(calls, _)| serve(calls, replica));
        let failure = if matches!(served, Ok(true)) { None } else { self.close(replica.py()) };
        served?;
        failure.map_or(Ok(()), |why| Err(pyo3::exceptions::PyRuntimeError::new_err(why)))
    }

    /// Waits for the trainer, which may still be reading the replica's memory. Returns its error.
    fn close(&mut self, py: Python) -> Option<String> {
        let (calls, thread) = self.0.take()?;
        drop(calls);
        match py.detach(|| thread.join()) {
            Ok(trained) => trained.err().map(|error| error.to_string()),
            Err(_) => Some("internal error".into()),
        }
    }
}

/// Returns whether the trainer has handed control to the script. Otherwise it is gone.
fn serve(calls: &Mutex<Calls>, replica: &Bound<'_, PyAny>) -> PyResult<bool> {
    let next = || calls.lock().recv();
    while let Ok(call) = replica.py().detach(next) {
        let Some(call) = call else { return Ok(true) };
        call(replica)?;
    }
    Ok(false)
}

static EXIT_REASON: OnceLock<String> = OnceLock::new();

/// The agent notices either the exit or the trainer's error first, so both have the reason.
fn record_exit_reason(reason: &str) {
    actors::observer::stacks::record_exit_reason(EXIT_REASON.get_or_init(|| reason.to_owned()));
}

/// Skips exit handlers, because the interpreter may be in the middle of a kernel.
fn exit(code: u8) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code.into()) }
}

/// Blocks forever. The worker's thread reports to the agent and then ends the process.
fn await_exit() -> ! {
    loop {
        std::thread::park();
    }
}

/// NCCL's environment variables to set, unless the user has set them.
#[pyfunction]
fn nccl_defaults() -> Vec<(&'static str, &'static str)> {
    transport::collective::nccl_defaults()
}

/// For a process whose torch sees no GPU: fails if the driver does.
#[pyfunction]
fn check_no_gpu() -> PyResult<()> {
    use startup::machine::driver::{CPU_ADVICE, version_advice};
    if !startup::machine::has_gpu() {
        return Ok(());
    }
    let advice = version_advice();
    let why = format!("the NVIDIA driver sees a GPU, but torch does not: {advice}. {CPU_ADVICE}");
    Err(PyValueError::new_err(why))
}

/// Hides the secrets among a script's arguments in the worker's own log. Returns them.
#[pyfunction]
fn hide_secrets(words: Vec<String>) -> Vec<String> {
    common::secrets::hide(&words)
}

/// The arguments, with `***` for each secret.
#[pyfunction]
fn mask_secrets(words: Vec<String>) -> Vec<String> {
    common::secrets::mask(&words)
}

/// Fetches a model's weights. Only an outage is an error, since transformers reads more formats.
#[pyfunction]
fn download(py: Python, name: &str, revision: Option<&str>) -> PyResult<()> {
    match py.detach(|| hub::locate(name, revision, hub::Files::All)) {
        Err(error) if hub::was_unavailable() => {
            Err(pyo3::exceptions::PyConnectionError::new_err(describe(error)))
        }
        _ => Ok(()),
    }
}

/// Completes what `Trainer.save_model` has written to `saved`, in a new folder.
#[pyfunction]
fn complete_result(py: Python, description: &str, saved: PathBuf, folder: PathBuf) -> PyResult<()> {
    let complete = || Description::parse(description)?.complete(&saved, &folder);
    py.detach(complete).map(drop).map_err(|error| PyValueError::new_err(describe(error)))
}

/// Copies a local folder to the folder `name` of a bucket.
#[pyfunction]
fn upload(
    py: Python,
    source: PathBuf,
    bucket: PathBuf,
    name: &str,
    seconds: Option<f64>,
) -> PyResult<()> {
    let seconds = seconds.unwrap_or(Config::default().elastic.storage_timeout_s);
    let timeout = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
    let uploaded = py.detach(|| hub::folders::upload(&source, &bucket, name, timeout));
    uploaded.map_err(|error| pyo3::exceptions::PyOSError::new_err(error.to_string()))
}

#[pymodule]
fn native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("DEFAULT_SEED", Config::default().training.seed)?;
    module.add("NCCL_ENVIRONMENT", transport::collective::NCCL_ENVIRONMENT.to_vec())?;
    module.add_function(wrap_pyfunction!(nccl_defaults, module)?)?;
    let optimizers = shards::optimizer::element_wise::TABLE.iter().map(|row| (row.name, row.state));
    module.add("OPTIMIZER_STATE", optimizers.collect::<BTreeMap<_, _>>())?;
    module.add_function(wrap_pyfunction!(exceptions::says_out_of_memory, module)?)?;
    module.add("UNSAVABLE", exceptions::UNSAVABLE)?;
    module.add("HEADER_LIMIT", state::HEADER_LIMIT)?;
    module.add("GATHER_LIMIT", body::GATHER_LIMIT)?;
    module.add_function(wrap_pyfunction!(replica::report_progress, module)?)?;
    module.add_function(wrap_pyfunction!(replica::expect_progress, module)?)?;
    module.add_function(wrap_pyfunction!(replica::is_aborted, module)?)?;
    module.add_function(wrap_pyfunction!(step::clip_coefficient, module)?)?;
    module.add_function(wrap_pyfunction!(calls::signatures, module)?)?;
    module.add_function(wrap_pyfunction!(identities::identities, module)?)?;
    module.add_function(wrap_pyfunction!(check_no_gpu, module)?)?;
    module.add_function(wrap_pyfunction!(hide_secrets, module)?)?;
    module.add_function(wrap_pyfunction!(mask_secrets, module)?)?;
    module.add_function(wrap_pyfunction!(download, module)?)?;
    module.add_function(wrap_pyfunction!(complete_result, module)?)?;
    module.add_function(wrap_pyfunction!(upload, module)?)?;
    module.add_function(wrap_pyfunction!(examples::token_indices, module)?)?;
    module.add_function(wrap_pyfunction!(examples::untrained_tokens, module)?)?;
    module.add_class::<examples::Examples>()?;
    module.add_class::<Solo>()?;
    module.add_class::<sharded::Collectives>()?;
    module.add_class::<Worker>()
}
