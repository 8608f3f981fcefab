//! A worker process: one device, one rank at most.
//!
//! [`run`] is the whole process. `protocol` decides what happens next, without I/O. The `Rank`
//! actor talks to the agent over the inherited socket pair and supervises the `Stage` actors and
//! the `CheckpointWriter`. The device thread owns the tensors and is where compute and
//! collectives block; the runtime never does.

mod background;
mod checkpoint_writer;
mod device_thread;
mod driver;
mod gpu_fault;
mod links;
mod monitor;
pub mod protocol;
mod rank;
mod stage;
mod trainer;

use std::{
    net::{IpAddr, SocketAddr},
    os::{
        fd::{BorrowedFd, FromRawFd, OwnedFd},
        unix::net::UnixStream,
    },
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use job::{report::Digests, spec::JobSpec, vocabulary::ToWorker};
use job_types::{NodeId, WorkerId};

use crate::{lifeline, observer::stacks};

use job::failure::FailureKind;
pub use monitor::Monitor;
use settings::{Config, schema::AsyncMode, timeouts::Inconsistent};
pub use trainer::{Applied, Connector, Snapshot, Trainer, TrainerError};

/// The environment variable that tells a worker which descriptor leads to its agent.
pub const AGENT_FD: &str = "ELASTIC_AGENT_FD";

/// The environment variable that tells it which one is the page by which its agent
/// notices its death (LS-4).
pub const LIFELINE_FD: &str = "ELASTIC_LIFELINE_FD";

/// Exit code of a worker whose GPU did not let go of an old generation.
pub const STUCK: i32 = 5;

/// What a worker is started with.
#[derive(Clone, Debug)]
pub struct Start {
    /// The job.
    pub spec: JobSpec,
    /// The configuration as JSON.
    pub config: String,
    /// Its node.
    pub node: NodeId,
    /// Its identity.
    pub worker: WorkerId,
    /// Its device slot.
    pub slot: u32,
    /// Folder of the job's outputs.
    pub dump_folder: PathBuf,
    /// Folder of the checkpoints.
    pub checkpoint_folder: PathBuf,
}

/// How a worker paces itself, and what it trains on.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// What has to be equal on all nodes.
    pub digests: Digests,
    /// Steps between checkpoints; 0 saves only at the end.
    pub checkpoint_interval: u64,
    /// Whether the first step is saved too.
    pub checkpoint_first: bool,
    /// Whether training goes on while a checkpoint is written.
    pub checkpoint_async: bool,
    /// Steps between validations; 0 validates only at the end.
    pub validation_freq: u64,
    /// Longest time without progress in a step. The agent enforces it, from its own timeouts.
    pub step: Duration,
    /// Longest time for building a mesh.
    pub connect: Duration,
    /// How long after its lease expired a worker of `elastic torchrun` stops its script (GEN-2).
    pub fence: Duration,
}

impl Settings {
    /// Those of a worker with these digests, in a job with this configuration.
    pub fn new(config: &Config, digests: Digests) -> Result<Self, Inconsistent> {
        let timeouts = config.timeouts()?;
        Ok(Self {
            digests,
            checkpoint_interval: config.checkpoint.interval,
            checkpoint_first: config.checkpoint.enable_first_step_checkpoint,
            checkpoint_async: config.checkpoint.async_mode != AsyncMode::Disabled,
            validation_freq: config.validation_freq(),
            step: timeouts.step,
            connect: timeouts.connect,
            fence: timeouts.fence,
        })
    }
}

/// Makes the trainer, on the device thread.
pub trait Factory: Send + 'static {
    /// Builds what is trained.
    ///
    /// # Errors
    /// One line for the user: which setting or file is wrong and what to do.
    fn build(self, start: &Start) -> Result<(Box<dyn Trainer>, Settings), BuildError>;
}

/// Why a [`Factory`] has made no trainer.
#[derive(Debug)]
pub struct BuildError {
    /// It decides whether the job fails or only this node.
    pub kind: FailureKind,
    /// The error, for the user.
    pub why: String,
}

impl<T: Into<String>> From<T> for BuildError {
    fn from(why: T) -> Self {
        Self { kind: FailureKind::Other, why: why.into() }
    }
}

/// Runs a worker until its agent ends it. The agent's end of the socket pair is
/// the descriptor named by [`AGENT_FD`].
#[must_use]
pub fn run(factory: impl Factory) -> ExitCode {
    let Some(stream) = inherited(AGENT_FD).map(UnixStream::from) else {
        eprintln!(
            "elastic-worker is started by an agent (`elastic run`): {AGENT_FD} names no open socket"
        );
        return ExitCode::from(2);
    };
    let memory = inherited(LIFELINE_FD);
    if let Some(Err(error)) = memory.as_ref().map(|it| it.try_clone().and_then(stacks::install)) {
        tracing::warn!(%error, "a hang or crash of this worker will leave no stack");
    }
    if let Some(Err(error)) = memory.map(lifeline::hold) {
        tracing::warn!(%error, "no robust futex: the agent notices a death by the exit status alone");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("rank")
        .enable_all()
        .build();
    match runtime {
        Ok(runtime) => {
            let code = runtime.block_on(rank::serve(stream, factory));
            // A device thread in the middle of a block must not hold the process.
            runtime.shutdown_background();
            code
        }
        Err(error) => {
            eprintln!("elastic-worker cannot start its runtime: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The open descriptor whose number an environment variable holds.
pub(crate) fn inherited(variable: &str) -> Option<OwnedFd> {
    let fd: i32 = std::env::var(variable).ok()?.parse().ok()?;
    if fd < 3 || nix::fcntl::fcntl(borrowed(fd), nix::fcntl::FcntlArg::F_GETFD).is_err() {
        return None;
    }
    // SAFETY: the agent opened this descriptor for us before exec, it is open,
    // and nothing else in this process knows its number.
    Some(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn borrowed(fd: i32) -> BorrowedFd<'static> {
    // SAFETY: used for one fcntl call that fails harmlessly when it is not open.
    unsafe { BorrowedFd::borrow_raw(fd) }
}

/// Where a worker accepts tensor connections, and where others reach it.
#[derive(Clone, Copy, Debug)]
struct Tensors {
    bind: SocketAddr,
    advertise: IpAddr,
    shares_memory: bool,
}

/// The first message as a value.
fn start_of(message: ToWorker) -> Option<(Start, Tensors, Duration)> {
    match message {
        ToWorker::Start {
            spec,
            config,
            node,
            worker,
            slot,
            dump_folder,
            checkpoint_folder,
            bind,
            advertise,
            shares_memory,
            beat,
        } => {
            let (dump_folder, checkpoint_folder) = (dump_folder.into(), checkpoint_folder.into());
            let spec = *spec;
            Some((
                Start { spec, config, node, worker, slot, dump_folder, checkpoint_folder },
                Tensors { bind, advertise, shares_memory },
                beat,
            ))
        }
        _ => None,
    }
}
