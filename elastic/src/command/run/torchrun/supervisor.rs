//! The worker of `elastic torchrun`: a trainer whose step is to watch the script for a second.
//!
//! Nodes vote on the state of their processes. A vote needs every node, so a script that exits
//! because a node was lost is never counted as a failure. Leases fence it like any other rank.

use std::{
    fs,
    io::Write,
    net::TcpListener,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use actors::worker::{Applied, Factory, Settings, Snapshot, Start, Trainer, TrainerError};
use config::Config;
use job::{
    NodeId, Step, Token, codec,
    failure::FailureKind,
    plan::{Shard, Source},
    report::{Digests, FinalReport, SCRIPT_FAILED},
    shares::Shares,
};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use transport::collective::Communicator;

use super::{
    TorchrunArgs,
    processes::{Console, Peer, Processes},
};

/// The environment variable with the [`TorchrunArgs`] as JSON.
pub(super) const ARGUMENTS: &str = "ELASTIC_TORCHRUN";
/// A file in the node's folder, with the signal that the agent received.
pub(super) const SIGNAL: &str = "signal";
/// A file in the node's folder that exists while the script runs.
pub(super) const RUNNING: &str = "running";
/// The job jumps to this step when the script has succeeded everywhere.
pub(super) const LAST_STEP: Step = job::spec::SELF_MANAGED;

const STEP: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);

type Result<T, E = TrainerError> = std::result::Result<T, E>;

/// A ballot. The verdict is the greatest one.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Status {
    Succeeded,
    Running,
    /// When, and how. The earliest failure is the likeliest cause of the others.
    Failed(std::cmp::Reverse<u64>, String),
    Leaving,
}

struct Supervisor {
    args: TorchrunArgs,
    console: Console,
    node: NodeId,
    folder: PathBuf,
    step: Option<Step>,
    restarts: u32,
    /// The kind of the fatal error that is being returned.
    failure: FailureKind,
    /// The next step starts the script, on every node.
    starts: bool,
    processes: Option<Processes>,
}

/// Runs the worker, if this process is one of `elastic torchrun`.
pub(crate) fn supervise() -> Option<ExitCode> {
    let args: TorchrunArgs = serde_json::from_str(&std::env::var(ARGUMENTS).ok()?).ok()?;
    crate::log::to(std::io::stderr);
    Some(actors::worker::run(SupervisorFactory(args)))
}

struct SupervisorFactory(TorchrunArgs);

impl Factory for SupervisorFactory {
    fn build(self, start: &Start) -> Result<(Box<dyn Trainer>, Settings), String> {
        let config: Config =
            serde_json::from_str(&start.config).map_err(|error| error.to_string())?;
        let settings = config.worker_settings(Digests { dataset: [0; 32], arithmetic: [0; 32] })?;
        for signal in self.0.signals()? {
            // SAFETY: no handler is installed. Schedulers signal every process of a job.
            unsafe { nix::libc::signal(signal as i32, nix::libc::SIG_IGN) };
        }
        let supervisor = Supervisor {
            args: self.0,
            console: Console::inherit().ok_or("the agent did not pass its console")?,
            node: start.node.clone(),
            folder: start.dump_folder.join("nodes").join(start.node.as_str()),
            step: None,
            restarts: 0,
            failure: FailureKind::Other,
            starts: true,
            processes: None,
        };
        Ok((Box::new(supervisor), settings))
    }
}

fn fatal(error: impl ToString) -> TrainerError {
    TrainerError::Fatal(error.to_string())
}

fn all_gather<T: Serialize + serde::de::DeserializeOwned>(
    mesh: &mut dyn Communicator,
    own: &T,
    deadline: Instant,
) -> Result<Vec<T>> {
    let all = mesh.all_gather_bytes(&codec::encode(own), 1 << 12, deadline)?;
    all.iter().map(|bytes| codec::decode(bytes).map_err(fatal)).collect()
}

impl Supervisor {
    fn start(&mut self, mesh: &mut dyn Communicator, deadline: Instant) -> Result<Status> {
        // Reserved until the script starts.
        let listener = TcpListener::bind(("0.0.0.0", 0)).map_err(fatal)?;
        let own = Peer {
            order: (self.args.node_rank, mesh.rank()),
            processes: self.args.nproc_per_node,
            role: self.args.role.clone(),
            host: self.args.local_addr.clone().unwrap_or_default(),
            port: listener.local_addr().map_err(fatal)?.port(),
        };
        let mut peers = all_gather(mesh, &own, deadline)?;
        peers.sort_by_key(|peer| peer.order);
        drop(listener);
        if self.signal().is_some() {
            return Ok(Status::Leaving);
        }
        let index = peers.partition_point(|peer| peer.order < own.order);
        let started = fs::write(self.folder.join(RUNNING), "").and_then(|()| {
            Processes::start(&self.args, &self.console, &peers, index, self.restarts)
        });
        Ok(match started {
            Ok(processes) => {
                self.processes = Some(processes);
                Status::Running
            }
            Err(error) => self.failed(&error.to_string()),
        })
    }

    fn failed(&self, why: &str) -> Status {
        let now = std::cmp::Reverse(actors::clock::timestamp().0);
        Status::Failed(now, format!("on node {}: {why}", self.node))
    }

    fn signal(&self) -> Option<Signal> {
        fs::read_to_string(self.folder.join(SIGNAL)).ok()?.parse().ok()
    }

    fn watch(&mut self, abort: &dyn Fn() -> bool) -> Result<Status> {
        let (until, mut status) = (Instant::now() + STEP, Status::Running);
        while status == Status::Running && Instant::now() < until {
            std::thread::sleep(POLL);
            if abort() {
                return Err(TrainerError::Aborted);
            }
            match self.processes.as_mut().map(Processes::have_succeeded) {
                Some(Ok(true)) => status = Status::Succeeded,
                Some(Err(why)) => status = self.failed(&why),
                Some(Ok(false)) | None => {}
            }
        }
        if status != Status::Running {
            // A scheduler's signal may have reached the script before the agent.
            std::thread::sleep(5 * POLL);
        }
        Ok(if self.signal().is_some() { Status::Leaving } else { status })
    }
}

impl Trainer for Supervisor {
    fn failure_kind(&mut self, _: &str) -> FailureKind {
        std::mem::take(&mut self.failure)
    }

    fn position(&self) -> Option<Step> {
        self.step
    }

    fn shard(&self) -> Shard {
        Shard::WHOLE
    }

    fn initialize(&mut self) -> Result<()> {
        self.step = Some(Step(0));
        Ok(())
    }

    fn enter(&mut self, _: Token, _: u32, _: u32, _: &Shares) -> Result<()> {
        self.starts = true;
        Ok(())
    }

    fn prepare(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Vec<u8>> {
        let starts = std::mem::take(&mut self.starts);
        Ok(codec::encode(&if starts { self.start(mesh, deadline) } else { self.watch(abort) }?))
    }

    fn tally(&self, ballots: &[Vec<u8>]) -> Result<Vec<u8>> {
        let verdict = ballots.iter().max_by_key(|ballot| codec::decode::<Status>(ballot).ok());
        Ok(verdict.cloned().unwrap_or_default())
    }

    fn apply(&mut self, verdict: &[u8]) -> Result<Applied> {
        let status: Status = codec::decode(verdict).map_err(fatal)?;
        if status != Status::Running {
            self.leave();
        }
        if let Status::Failed(_, why) = &status {
            let limit = self.args.max_restarts;
            if self.restarts >= limit {
                self.failure = FailureKind::Script;
                return Err(fatal(format!("{SCRIPT_FAILED} {why} (--max-restarts is {limit})")));
            }
            (self.restarts, self.starts) = (self.restarts + 1, true);
            let line = format!("elastic: restart {} of {limit}: {SCRIPT_FAILED}", self.restarts);
            let _ = writeln!(&self.console.stderr, "{line} {why}");
        }
        let next = self.step.unwrap_or_default().next();
        Ok(Applied {
            step: *self.step.insert(if status == Status::Succeeded { LAST_STEP } else { next }),
            loss: 0.0,
            max_loss: 0.0,
            grad_norm: 0.0,
            learning_rate: 0.0,
            tokens: 0,
            usage: Default::default(),
        })
    }

    fn discard(&mut self) {}

    fn leave(&mut self) {
        if let Some(processes) = self.processes.take() {
            processes.stop(self.signal().unwrap_or(Signal::SIGTERM));
        }
        let _ = fs::remove_file(self.folder.join(RUNNING));
    }

    fn sync(
        &mut self,
        mesh: &mut dyn Communicator,
        sources: &[Source],
        _: &[u32],
        deadline: Instant,
    ) -> Result<()> {
        let all = all_gather(mesh, &(self.step, self.restarts), deadline)?;
        if let Some(state) = sources.first().and_then(|source| all.get(source.rank as usize)) {
            (self.step, self.restarts) = *state;
        }
        Ok(())
    }

    fn load(&mut self, checkpoint: &Path) -> Result<Step> {
        Err(fatal(format!("{} is another job's: change --dump-folder", checkpoint.display())))
    }

    fn snapshot(&mut self) -> Result<Box<dyn Snapshot>> {
        Err(fatal("under `elastic torchrun`, the script saves its own checkpoints"))
    }

    fn validate(
        &mut self,
        _: &mut dyn Communicator,
        _: &dyn Fn() -> bool,
        _: Instant,
    ) -> Result<Option<f64>> {
        Ok(None)
    }

    fn finish(
        &mut self,
        _: &mut dyn Communicator,
        _: &dyn Fn() -> bool,
        _: Instant,
    ) -> Result<FinalReport> {
        Ok(FinalReport {
            step: LAST_STEP,
            loss: 0.0,
            validation_loss: None,
            // The planner waits for a report in which this is not empty.
            weights_sha256: "unknown".into(),
            state_sha256: String::new(),
            loss_sha256: String::new(),
            sample: String::new(),
        })
    }
}
