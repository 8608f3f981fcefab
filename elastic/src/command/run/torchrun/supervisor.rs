//! The worker of `elastic torchrun`. It implements `Trainer` to get elastic's membership handling,
//! but each step only starts the script or watches it for a second.
//!
//! Nodes vote on the state of their processes. A vote needs every node, so a script that exits
//! because a node was lost never counts as a failure. Leases fence this worker like any rank.

use std::{
    fs, io,
    net::{TcpListener, UdpSocket},
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use actors::worker::{Applied, Factory, Monitor, Settings, Snapshot, Start, Trainer, TrainerError};
use common::error::describe;
use job::{
    failure::FailureKind,
    report::{Digests, SCRIPT_FAILED},
};
use job_types::{
    NodeId, Step, Token, codec,
    finish::FinalReport,
    shard::{Shard, Source},
    shares::Shares,
};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use settings::Config;
use transport::collective::Communicator;

use super::{
    TorchrunArgs,
    failure::Failure,
    output::Console,
    processes::{Attempt, Intent, Peer, Processes},
    rendezvous::Rendezvous,
};

/// The environment variable with the [`Launch`] as JSON.
pub(super) const ARGUMENTS: &str = "ELASTIC_TORCHRUN";
/// A file in the node's folder, with the signal that the agent received.
pub(super) const SIGNAL: &str = "signal";
/// A file in the node's folder that exists while the script runs.
pub(super) const RUNNING: &str = "running";
/// The job jumps to this step when the script has succeeded everywhere.
pub(super) const LAST_STEP: Step = job::spec::SELF_MANAGED;

const STEP: Duration = Duration::from_secs(1);
/// After a failure of the script, the time for the nodes that `--min-growth` has held back to join.
const STANDBY_CALL: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(20);

type Result<T, E = TrainerError> = std::result::Result<T, E>;

/// The command line, and what the agent has derived from it.
#[derive(Serialize, Deserialize)]
pub(super) struct Launch {
    pub(super) args: TorchrunArgs,
    pub(super) rendezvous: Rendezvous,
    /// `MASTER_ADDR`, if this node has rank 0.
    pub(super) address: String,
    /// The CPUs of each local rank, if they are bound.
    pub(super) cpus: Vec<Vec<usize>>,
    pub(super) grace: Duration,
}

/// A node's vote on its processes. The maximum over all nodes is the step's verdict.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Status {
    Succeeded,
    Running,
    /// The time, reason and traceback. The earliest failure wins, as the likeliest root cause.
    Failed(std::cmp::Reverse<u64>, String, String),
    Leaving,
    /// No restart is left. Ending the job kills its workers, so this extra vote first lets every
    /// node's grace period pass.
    GaveUp(String),
}

struct Supervisor {
    launch: Launch,
    monitor: Option<Monitor>,
    console: Console,
    node: NodeId,
    folder: PathBuf,
    step: Option<Step>,
    restarts: u32,
    /// The kind of the fatal error that is being returned.
    failure: FailureKind,
    /// The next step starts the script, on every node.
    must_start: bool,
    /// When the last call for further nodes ends. Only the first start has a long one.
    last_call: Option<Instant>,
    processes: Option<Processes>,
    /// Keeps other jobs on this machine from taking the store's port.
    reservation: Option<UdpSocket>,
    /// The first of this node's ranks that failed in this attempt.
    failed_rank: Option<Failure>,
    gave_up: Option<String>,
}

/// Runs the worker, if this process is one of `elastic torchrun`.
pub(crate) fn supervise() -> Option<ExitCode> {
    let launch: Launch = serde_json::from_str(&std::env::var(ARGUMENTS).ok()?).ok()?;
    common::log::to(std::io::stderr);
    Some(actors::worker::run(SupervisorFactory(launch)))
}

struct SupervisorFactory(Launch);

impl Factory for SupervisorFactory {
    fn build(
        self,
        start: &Start,
    ) -> Result<(Box<dyn Trainer>, Settings), actors::worker::BuildError> {
        let config: Config =
            serde_json::from_str(&start.config).map_err(|error| error.to_string())?;
        let digests = Digests { dataset: [0; 32], arithmetic: [0; 32] };
        let settings = Settings::new(&config, digests).map_err(|error| error.to_string())?;
        for signal in self.0.args.signals().map_err(describe)? {
            // SAFETY: no handler is installed. Schedulers signal every process of a job.
            unsafe { nix::libc::signal(signal as i32, nix::libc::SIG_IGN) };
        }
        let supervisor = Supervisor {
            launch: self.0,
            monitor: None,
            console: Console::inherit().ok_or("the agent did not pass its console")?,
            node: start.node.clone(),
            folder: start.dump_folder.join("nodes").join(start.node.as_str()),
            step: None,
            restarts: 0,
            failure: FailureKind::Other,
            must_start: true,
            last_call: None,
            processes: None,
            reservation: None,
            failed_rank: None,
            gave_up: None,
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
    let max_bytes = 1 << 12;
    let all = mesh.all_gather_bytes(&codec::encode(own), max_bytes, deadline)?;
    all.iter().map(|bytes| codec::decode(bytes).map_err(fatal)).collect()
}

/// Rank 0 binds its TCP port only after it has imported torch. Until then, the UDP port of the
/// same number tells other launchers that it is taken.
fn reserve(port: u16) -> io::Result<(u16, UdpSocket)> {
    let port = TcpListener::bind(("0.0.0.0", port))?.local_addr()?.port();
    Ok((port, UdpSocket::bind(("0.0.0.0", port))?))
}

impl Supervisor {
    /// Agrees with the other nodes on whether to start, on ranks and on a port, and then starts.
    fn start(&mut self, mesh: &mut dyn Communicator, deadline: Instant) -> Result<Status> {
        let Launch { args, rendezvous, address, .. } = &self.launch;
        let last_call = *self.last_call.get_or_insert(Instant::now() + rendezvous.last_call);
        let (_, max_nodes) = args.nnodes;
        let intent = if self.signal().is_some() || self.gave_up.is_some() {
            Intent::End
        } else if mesh.size() < max_nodes as usize && Instant::now() < last_call {
            Intent::Wait
        } else {
            Intent::Start
        };
        let own = Peer {
            order: (args.node_rank, mesh.rank()),
            processes: args.nproc_per_node,
            role: args.role.clone(),
            host: address.clone(),
            intent,
        };
        let mut peers = all_gather(mesh, &own, deadline)?;
        if peers.iter().map(|peer| peer.intent).max() != Some(Intent::Start) {
            std::thread::sleep(10 * POLL);
            self.must_start = true;
            return Ok(Status::Running);
        }
        self.last_call = Some(Instant::now());
        peers.sort_by_key(|peer| peer.order);
        let index = peers.partition_point(|peer| peer.order < own.order);
        let port = if index == 0 { self.reserve_port()? } else { 0 };
        let port = all_gather(mesh, &port, deadline)?.into_iter().max().unwrap_or(port);
        let attempt = Attempt { peers: &peers, index, port, restarts: self.restarts };
        self.failed_rank = None;
        let started = fs::write(self.folder.join(RUNNING), "")
            .and_then(|()| Processes::start(&self.launch, &self.console, &attempt));
        Ok(match started {
            Ok(processes) => {
                self.processes.insert(processes).log_events(&self.launch.args, &self.console, true);
                Status::Running
            }
            Err(error) => self.failed(&error.to_string(), String::new()),
        })
    }

    /// Tries the fixed port, and then up to 16 that the OS picks (port 0). A port in use may be
    /// another job's store, which this job's ranks must not join.
    fn reserve_port(&mut self) -> Result<u16> {
        self.reservation = None;
        let fixed = self.launch.rendezvous.store.as_ref().map(|(_, port)| *port);
        let found = fixed.into_iter().chain([0; 16]).find_map(|port| reserve(port).ok());
        let (port, reservation) = found.ok_or_else(|| fatal("no port is free for MASTER_PORT"))?;
        if let Some(fixed) = fixed.filter(|fixed| *fixed != port) {
            self.console.say(&format!("elastic: port {fixed} is in use, so MASTER_PORT is {port}"));
        }
        self.reservation = Some(reservation);
        Ok(port)
    }

    fn failed(&self, why: &str, traceback: String) -> Status {
        let now = std::cmp::Reverse(actors::clock::timestamp().0);
        Status::Failed(now, format!("on node {}: {why}", self.node), traceback)
    }

    /// Counts a failure of the script.
    fn on_failure(&mut self, why: &str, traceback: &str) {
        if !traceback.is_empty() {
            self.console.say(&format!("elastic: the first failure is {why}\n{traceback}"));
        }
        let limit = self.launch.args.max_restarts;
        if self.restarts < limit {
            self.restarts += 1;
            let count = self.restarts;
            let line = format!("elastic: restart {count} of {limit}: {SCRIPT_FAILED} {why}");
            return self.console.say(&line);
        }
        self.gave_up = Some(format!("{SCRIPT_FAILED} {why} (--max-restarts is {limit})"));
        if let Some(Err(error)) = self.failed_rank.take().map(Failure::pass_on) {
            self.console.say(&format!("elastic: {}", describe(error)));
        }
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
                Some(Err(failure)) => {
                    status = self.failed(&failure.summary(), failure.traceback());
                    self.failed_rank = Some(failure);
                }
                Some(Ok(false)) | None => {}
            }
        }
        if status != Status::Running {
            // A scheduler's signal may have reached the script before the agent.
            std::thread::sleep(5 * POLL);
        }
        Ok(status)
    }
}

impl Trainer for Supervisor {
    fn failure_kind(&mut self) -> FailureKind {
        std::mem::take(&mut self.failure)
    }

    fn set_monitor(&mut self, monitor: Monitor) {
        self.monitor = Some(monitor);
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
        self.must_start = true;
        Ok(())
    }

    fn prepare(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Vec<u8>> {
        let must_start = std::mem::take(&mut self.must_start);
        let status = if must_start { self.start(mesh, deadline) } else { self.watch(abort) }?;
        Ok(codec::encode(&match &self.gave_up {
            Some(why) => Status::GaveUp(why.clone()),
            None if self.signal().is_some() => Status::Leaving,
            None => status,
        }))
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
        match &status {
            Status::Failed(_, why, traceback) => {
                self.on_failure(why, traceback);
                self.must_start = true;
                if self.launch.args.min_growth > 0 {
                    self.last_call = Some(Instant::now() + STANDBY_CALL);
                }
            }
            Status::GaveUp(why) => {
                self.failure = FailureKind::Script;
                return Err(fatal(why));
            }
            _ => {}
        }
        let next = self.step.unwrap_or_default().next();
        Ok(Applied {
            step: *self.step.insert(if status == Status::Succeeded { LAST_STEP } else { next }),
            loss: 0.0,
            max_loss: 0.0,
            grad_norm: 0.0,
            learning_rate: 0.0,
            // The planner holds joiners back only while steps have tokens.
            tokens: u64::from(self.launch.args.min_growth > 0 && self.processes.is_some()),
            usage: Default::default(),
        })
    }

    fn discard(&mut self) {}

    fn leave(&mut self) {
        if let Some(mut processes) = self.processes.take() {
            processes.log_events(&self.launch.args, &self.console, false);
            // The grace period may be longer than the watchdog's limits.
            let on_poll = || self.monitor.iter().for_each(Monitor::progress);
            processes.stop(self.signal().unwrap_or(Signal::SIGTERM), self.launch.grace, on_poll);
        }
        self.reservation = None;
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
