//! The thread that owns the tensors and runs the protocol's operations.

use std::{
    io,
    net::SocketAddr,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use dcp::load::check::LoadCheck;
use job::{
    failure::FailureKind,
    gpu_reports::NcclTimes,
    plan::{Plan, Purpose, Restore},
    vocabulary::{FinalChecksums, FromWorker},
};
use job_types::{Step, Token, health::Health, place};
use layouts::pipeline::Action;
use ractor::ActorRef;
use transport::collective::{
    AbortHandle, Communicator, Error as Collective, GpuFault, HostMesh, Listener, PeerWatch,
    Record, SetupTimes, State, Topology, blocked,
};

use super::{
    Factory, Start, Trainer, TrainerError,
    background::{Connected, Dialer, mesh_spec},
    checkpoint_writer::Write,
    driver::{Driver, Mesh},
    gpu_fault,
    links::{Context, Links},
    protocol::{Failure, Operation, Output, SaveId, io::Input},
    rank,
    stage::Schedule,
};
use crate::observer::stacks;

/// Flight recorder entries that are reported when a collective fails.
const LAST_OPERATIONS: usize = 6;

/// The largest ballot: a few numbers and a hash for each node of the reduction tree.
const BALLOT_LIMIT: usize = 1 << 20;

/// A rank cannot tell a slow peer from a hung one, so its collectives have no effective deadline.
/// The agents' watchdogs abort them (LIVE-3).
const NO_DEADLINE: Duration = Duration::from_secs(7 * 24 * 3600);

pub(super) struct DeviceThread {
    pub(super) start: Start,
    pub(super) listener: Arc<Listener>,
    /// Where the other workers reach the listener.
    pub(super) address: SocketAddr,
    pub(super) operations: mpsc::Receiver<Operation>,
    pub(super) driver: Arc<Driver>,
    pub(super) writer: ActorRef<Write>,
}

struct Device {
    thread: DeviceThread,
    trainer: Box<dyn Trainer>,
    checkpoints: dcp::Folder,
    /// The host mesh, until the trainer turns it into `mesh`. It stays open beside communicators
    /// from the background, so that no peer takes its end for a failure.
    host: Option<HostMesh>,
    mesh: Option<Box<dyn Communicator>>,
    /// Time spent in collectives before the current step.
    blocked_before: Duration,
    /// Whether the generation trains, or only saves.
    trains: bool,
    stages: Stages,
    links: Links,
    /// As last reported.
    script_memory: Option<layouts::cost::ScriptMemory>,
    /// What the agent was last told.
    health: Health,
    rise: Option<job_types::explosion::Rise>,
}

/// What the `Stage` actors were started with.
#[derive(Default)]
struct Stages {
    pipeline_rank: u32,
    pipeline_size: u32,
    actions: Vec<Action>,
}

impl Stages {
    /// Restarts the actors if the schedule has changed.
    fn follow(&mut self, actions: Vec<Action>, driver: &Driver) -> Result<(), TrainerError> {
        if actions == self.actions {
            return Ok(());
        }
        self.actions = actions;
        let stages = Schedule::split(&self.actions, self.pipeline_rank, self.pipeline_size);
        let (started, wait) = mpsc::sync_channel(1);
        driver.tell_rank(rank::Message::StartStages(stages, started));
        wait.recv().map_err(|_| TrainerError::Aborted)
    }
}

impl DeviceThread {
    pub(super) fn spawn(self, factory: impl Factory) -> io::Result<()> {
        let driver = Arc::clone(&self.driver);
        std::thread::Builder::new().name("device".into()).spawn(move || {
            stacks::register_device_thread();
            // Outlives a panic: peers must not see the connections close before it is reported.
            let mut device = None;
            let served = catch_unwind(AssertUnwindSafe(|| match self.build(factory) {
                Ok(built) => device.insert(built).serve(),
                Err(super::BuildError { kind, why }) => driver.handle(Input::Failed(kind, why)),
            }));
            if let Err(panic) = served {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
                let line = text.and_then(|text| text.lines().next()).unwrap_or("no message");
                driver.tell_rank(rank::Message::Panicked(line.chars().take(300).collect()));
                std::mem::forget(device);
            }
        })?;
        Ok(())
    }

    fn build(self, factory: impl Factory) -> Result<Device, super::BuildError> {
        crate::breakpoint::pass(job::activity::Phase::Starting);
        // The agent has checked the folder, and a worker must be able to start during an outage.
        dcp::storage::outlast_outages();
        let checkpoints = dcp::Dir::at(&self.start.checkpoint_folder).map(dcp::Folder::look);
        let checkpoints = checkpoints.map_err(|error| error.to_string())?;
        let (mut trainer, settings) = factory.build(&self.start)?;
        trainer.set_monitor(self.driver.monitor.clone());
        if self.share_connector(&*trainer) {
            self.driver.handle(Input::ConnectsInBackground);
        }
        let profile = trainer.profile();
        let links = Links::new(&self.start, settings.step, profile.as_ref());
        profile.into_iter().for_each(|of| self.driver.report(FromWorker::Profile(Box::new(of))));
        let script_memory = trainer.script_memory();
        script_memory
            .into_iter()
            .for_each(|memory| self.driver.report(FromWorker::ScriptMemory(memory)));
        if let Some(check) = trainer.kernel_check() {
            self.driver.report(FromWorker::KernelsChecked(check));
        }
        self.driver.handle(Input::Built(settings, self.address));
        Ok(Device {
            links,
            script_memory,
            thread: self,
            trainer,
            checkpoints,
            host: None,
            mesh: None,
            blocked_before: Duration::ZERO,
            trains: false,
            stages: Stages::default(),
            health: Health::default(),
            rise: None,
        })
    }

    /// Returns whether the trainer has one.
    fn share_connector(&self, trainer: &dyn Trainer) -> bool {
        let Some(connector) = trainer.connector() else { return false };
        let (job, listener) = (self.start.spec.job, Arc::clone(&self.listener));
        self.driver.background().dialer =
            Some(Dialer { job, listener, topology: trainer.topology(), connector });
        true
    }
}

/// Every rank logs its times, and rank 0's become an event.
fn report_nccl_times(driver: &Driver, mesh: &dyn Communicator) {
    let SetupTimes { free, create, contact } = SetupTimes::take();
    let times = NcclTimes {
        generation: mesh.token().generation,
        ranks: mesh.size() as u32,
        free_seconds: free.as_secs_f64(),
        create_seconds: create.as_secs_f64(),
        contact_seconds: contact.as_secs_f64(),
    };
    tracing::info!("NCCL connected {times}");
    if mesh.rank() == 0 {
        driver.report(FromWorker::NcclConnected(times));
    }
}

impl Device {
    fn serve(&mut self) {
        while let Ok(operation) = self.thread.operations.recv() {
            crate::breakpoint::pass(operation.phase());
            let result = match self.run(operation) {
                Ok(output) => Input::Done(Ok(output)),
                Err(error) => self.failure(error),
            };
            let driver = &self.thread.driver;
            driver.monitor.end_step();
            driver.wait_for_agent();
            // Before the result: a seal relies on the shards that go with a position.
            let health = self.trainer.health();
            if health != self.health {
                self.health.clone_from(&health);
                driver.report(FromWorker::Health(health));
            }
            let rise = self.trainer.loss_rise();
            if self.trainer.position().is_some() && std::mem::replace(&mut self.rise, rise) != rise
            {
                driver.report(FromWorker::LossRise(rise));
            }
            if let Some(memory) = self.trainer.script_memory()
                && self.script_memory.replace(memory) != Some(memory)
            {
                driver.report(FromWorker::ScriptMemory(memory));
            }
            driver.handle(result);
        }
    }

    fn run(&mut self, operation: Operation) -> Result<Output, TrainerError> {
        let deadline = Instant::now() + NO_DEADLINE;
        match operation {
            Operation::Inspect => {
                Ok(Output::Holding(self.trainer.position(), self.trainer.shard()))
            }
            Operation::Connect { plan, rank, timeout } => {
                self.links.enter(Arc::clone(&plan));
                self.connect(&plan, rank, timeout)
            }
            Operation::Enter { plan, rank, discard } => self.enter(&plan, rank, discard),
            Operation::Agree(flag) => self.agree(flag, deadline),
            Operation::StartBackend => self.start_backend(deadline),
            Operation::Restore(from) => self.restore(&from, deadline),
            Operation::Barrier => self.barrier(deadline),
            Operation::Prepare => self.prepare(deadline),
            Operation::CheckIntegrity => self.check_integrity(deadline),
            Operation::Vote(ballot, save_age) => self.vote(ballot, save_age, deadline),
            Operation::Apply(verdict) | Operation::CatchUp(verdict) => self.apply(&verdict),
            Operation::Snapshot { save, waited } => self.snapshot(save, waited),
            Operation::Validate => self.validate(deadline),
            Operation::Finish => self.finish(deadline),
            Operation::Leave => Ok(self.leave()),
        }
    }

    fn connect(
        &mut self,
        plan: &Plan,
        rank: u32,
        timeout: Duration,
    ) -> Result<Output, TrainerError> {
        let spec = mesh_spec(self.thread.start.spec.job, plan, rank);
        let (topology, ranks) = (self.trainer.topology(), spec.addresses.len());
        let connections = topology.peers(spec.rank, ranks).len();
        crate::open_files::check(ranks, connections).map_err(TrainerError::Fatal)?;
        let abort = AbortHandle::new()?;
        self.thread.driver.arm(&abort);
        let host = self.thread.listener.connect_with(spec, topology, timeout, &abort)?;
        self.thread.driver.mesh().recorder = host.recorder().clone();
        self.thread.driver.mesh().peers = Some(PeerWatch::new(&host)?);
        self.host = Some(host);
        Ok(Output::Done)
    }

    fn enter(&mut self, plan: &Plan, rank: u32, discard: bool) -> Result<Output, TrainerError> {
        if discard {
            self.trainer.discard();
        }
        let (spec, shares) = (&self.thread.start.spec, connected(plan.shares.as_ref())?);
        let token = Token { job: spec.job, era: plan.era, generation: plan.generation };
        self.trainer.enter(token, rank, plan.width(), shares)?;
        self.thread.share_connector(&*self.trainer);
        let mesh = spec.parallel.of(spec.sharding, plan.width(), shares);
        self.trains = plan.purpose == Purpose::Train;
        self.stages = Stages {
            pipeline_rank: mesh.place(rank).stage,
            pipeline_size: mesh.stages,
            actions: Vec::new(),
        };
        Ok(Output::Done)
    }

    fn agree(&mut self, flag: bool, deadline: Instant) -> Result<Output, TrainerError> {
        // The backend may have taken the host's connections over.
        let mesh: &mut dyn Communicator = match &mut self.host {
            Some(host) => host,
            None => connected(self.mesh.as_deref_mut())?,
        };
        all_agree(mesh, flag, deadline).map(Output::Agreed)
    }

    fn start_backend(&mut self, deadline: Instant) -> Result<Output, TrainerError> {
        let trainer = &mut *self.trainer;
        let driver = &*self.thread.driver;
        let connecting = driver.background().connecting.take();
        // Before anything can fail, so that no later generation finds them.
        let ready =
            connecting.and_then(|connecting| Some((connecting.abort.clone(), connecting.join()?)));
        let mesh = connected(self.host.as_mut())?;
        if self.trains {
            self.links.before_backend(&mut Context { mesh, trainer, driver })?;
        } else if trainer.topology() == Topology::Sparse
            && !all_agree(mesh, !driver.has_run_out(), deadline)?
        {
            // MEM-3: NCCL and its buffers may be what does not fit, so the shards travel over TCP.
            self.mesh = self.host.take().map(|host| Box::new(host) as _);
            return Ok(Output::Done);
        }
        let mesh = match ready {
            Some((abort, Connected { mesh, recorder })) => {
                driver.arm(&abort);
                driver.mesh().recorder = recorder;
                trainer.adopt(mesh)?
            }
            None => trainer.connect(connected(self.host.take())?)?,
        };
        driver.mesh().lazy_backend = mesh.is_stream_ordered();
        let mesh = self.mesh.insert(mesh);
        let leavers = driver.leavers().clone();
        if self.trains || (!leavers.is_empty() && trainer.hands_over_while_saving()) {
            trainer.set_leavers(leavers);
            trainer.introduce(&mut **mesh, deadline)?;
        }
        if mesh.is_stream_ordered() {
            report_nccl_times(driver, &**mesh);
        }
        Ok(Output::Done)
    }

    fn restore(&mut self, from: &Restore, deadline: Instant) -> Result<Output, TrainerError> {
        match from {
            Restore::Initial => self.trainer.initialize()?,
            Restore::Checkpoint { step } => self.load(*step, deadline)?,
            Restore::Live { sources, receivers, .. } => {
                let mesh = connected(self.mesh.as_deref_mut())?;
                self.trainer.sync(mesh, sources, receivers, deadline)?
            }
        }
        let trainer = &*self.trainer;
        place::change(|place| place.step = trainer.position());
        tracing::info!(tier = from.tier(), "goes on");
        if let Some((step, tokens)) = trainer.position().zip(trainer.tokens_seen()) {
            self.thread.driver.report(FromWorker::TokensSeen(step, tokens));
        }
        Ok(Output::Restored(trainer.position()))
    }

    /// LOAD-1: each file is checked by one rank, so a load counts only once all ranks have passed.
    /// So does its error, which another rank's damaged file may have caused.
    fn load(&mut self, step: Step, deadline: Instant) -> Result<(), TrainerError> {
        let commits = self.checkpoints.commits();
        let commit =
            commits.map_err(|error| TrainerError::Fatal(error.to_string()))?.remove(&step.0);
        let commit = commit.ok_or_else(|| TrainerError::Damaged("the ledger lacks it".into()))?;
        let dir = self.checkpoints.dir_of(&commit);
        let mesh = connected(self.mesh.as_deref())?;
        let driver = Arc::clone(&self.thread.driver);
        let is_aborted = move || driver.is_aborted();
        let check = LoadCheck::start(&dir, &commit.files, mesh.rank(), mesh.size(), is_aborted);
        let loaded = self.trainer.load(&dir.path());
        if !matches!(loaded, Err(TrainerError::Damaged(_) | TrainerError::Aborted)) {
            let checked = check.finish();
            if self.thread.driver.is_aborted() {
                return Err(TrainerError::Aborted);
            }
            checked.map_err(|error| match error.is_damage() {
                true => TrainerError::Damaged(error.to_string()),
                false => TrainerError::Fatal(error.to_string()),
            })?;
            self.agree(true, deadline)?;
        }
        loaded.map(drop)
    }

    fn barrier(&mut self, deadline: Instant) -> Result<Output, TrainerError> {
        connected(self.mesh.as_deref_mut())?.all_gather_bytes(&[0], 1, deadline)?;
        self.trainer.commit_sync()?;
        Ok(Output::Done)
    }

    fn prepare(&mut self, deadline: Instant) -> Result<Output, TrainerError> {
        let trainer = &mut *self.trainer;
        let driver = &*self.thread.driver;
        let mesh = connected(self.mesh.as_deref_mut())?;
        let aborted = abort_check(driver);
        self.links.before_step(&mut Context { mesh, trainer, driver })?;
        self.blocked_before = blocked();
        trainer.before_step(mesh, &aborted, deadline)?;
        if trainer.stops_early() {
            return Ok(Output::Done);
        }
        self.stages.follow(trainer.schedule(), driver)?;
        Ok(Output::Ballot(trainer.prepare(mesh, &aborted, deadline)?))
    }

    fn check_integrity(&mut self, deadline: Instant) -> Result<Output, TrainerError> {
        let mesh = connected(self.mesh.as_deref_mut())?;
        self.trainer.check_integrity(mesh, &abort_check(&self.thread.driver), deadline)?;
        Ok(Output::Done)
    }

    fn vote(
        &mut self,
        mut ballot: Vec<u8>,
        save_age: u64,
        deadline: Instant,
    ) -> Result<Output, TrainerError> {
        let mesh = connected(self.mesh.as_deref_mut())?;
        // On a GPU, the step is only queued so far.
        mesh.synchronize(deadline)?;
        ballot.extend(save_age.to_le_bytes());
        ballot.push(self.links.on_prepared(!self.thread.driver.leavers().is_empty()));
        let mut ballots = mesh.all_gather_bytes(&ballot, BALLOT_LIMIT, deadline)?;
        self.links.on_vote(ballots.iter_mut().filter_map(Vec::pop));
        let ages = ballots.iter_mut().filter_map(|ballot| {
            let age = ballot.split_off(ballot.len().checked_sub(size_of::<u64>())?);
            age.try_into().ok().map(u64::from_le_bytes)
        });
        let save_age = ages.fold(save_age, u64::max);
        Ok(Output::Verdict(self.trainer.tally(&ballots)?, save_age))
    }

    fn apply(&mut self, verdict: &[u8]) -> Result<Output, TrainerError> {
        let applied = self.trainer.apply(verdict)?;
        if self.trainer.skipped_spike() {
            self.thread.driver.report(FromWorker::SpikeSkipped(applied.step));
        }
        if let Some(tokens) = self.trainer.tokens_seen() {
            self.thread.driver.report(FromWorker::TokensSeen(applied.step, tokens));
        }
        tracing::debug!(step = applied.step.0, loss = f64::from(applied.loss), "step applied");
        Ok(Output::Applied(applied, blocked() - self.blocked_before))
    }

    fn snapshot(&mut self, save: SaveId, waited: Duration) -> Result<Output, TrainerError> {
        if save.step == self.thread.start.spec.total_steps {
            crate::breakpoint::Point::FinalSaving.pass();
        } else if !self.trains {
            crate::breakpoint::Point::StopSaving.pass();
        }
        let started = Instant::now();
        let snapshot = self.trainer.snapshot()?;
        let folder = self.checkpoints.stage(&save.staging_name());
        let stall = waited + started.elapsed();
        let write = Write { save, folder, snapshot, stall, upload: self.links.on_save() };
        // A failed writer makes its supervisor end the process.
        let _ = self.thread.writer.send_message(write);
        Ok(Output::Done)
    }

    fn validate(&mut self, deadline: Instant) -> Result<Output, TrainerError> {
        let driver = &*self.thread.driver;
        let mesh = connected(self.mesh.as_deref_mut())?;
        let started = Instant::now();
        let loss = self.trainer.validate(mesh, &abort_check(driver), deadline)?;
        if loss.is_some() {
            driver.report(FromWorker::ValidationTime(started.elapsed()));
        }
        if self.trainer.wants_save() {
            driver.handle(Input::WantsSave);
        }
        Ok(Output::Validated(loss))
    }

    fn finish(&mut self, deadline: Instant) -> Result<Output, TrainerError> {
        let driver = &*self.thread.driver;
        let mesh = connected(self.mesh.as_deref_mut())?;
        let report = self.trainer.finish(mesh, &abort_check(driver), deadline);
        let validated_for = driver.monitor.take_validation_time();
        let report = report?;
        if report.validation_loss.is_some() {
            driver.report(FromWorker::ValidationTime(validated_for));
        }
        if let Some(sums) = self.trainer.final_checksums()
            && !report.weights_sha256.is_empty()
        {
            let weights_sha256 = report.weights_sha256.clone();
            driver.report(FromWorker::FinalChecksums(FinalChecksums { weights_sha256, sums }));
        }
        Ok(Output::Finished(report))
    }

    fn leave(&mut self) -> Output {
        self.trainer.leave();
        self.host = None;
        self.mesh = None;
        *self.thread.driver.mesh() = Mesh::default();
        self.thread.driver.monitor.replace_stages(Vec::new());
        Output::Done
    }

    fn failure(&mut self, error: TrainerError) -> Input {
        let failure = match error {
            TrainerError::Fatal(why) => {
                let kind = self.trainer.failure_kind();
                // A script's own bug can trip an assertion, and would do so in every new process.
                let is_bug = |fault: &GpuFault| fault.is_assertion && kind == FailureKind::Script;
                if let Some(fault) = GpuFault::find().filter(|fault| !is_bug(fault)) {
                    gpu_fault::crash(&self.thread.driver, &fault, &why);
                }
                return match self.trainer.retreat() {
                    Some(retreat) => Input::OutOfMemory(retreat, kind, why),
                    None => Input::Failed(kind, why),
                };
            }
            TrainerError::Aborted => Failure::Aborted,
            TrainerError::Damaged(why) => Failure::Damaged(why),
            TrainerError::Collective(error) => self.collective_failure(&error),
        };
        Input::Done(Err(failure))
    }

    fn collective_failure(&mut self, error: &Collective) -> Failure {
        tracing::info!(%error, "collective ended");
        let DeviceThread { driver, start, .. } = &self.thread;
        let stuck = matches!(error, Collective::Stuck { .. });
        // A driver that hangs may not answer the test either.
        if !stuck && let Some(fault) = GpuFault::find() {
            gpu_fault::crash(driver, &fault, error);
        }
        if self.trainer.topology() == Topology::Sparse {
            let diagnosis =
                self.links.on_failure(error, &start.node).filter(|_| !driver.is_aborted());
            diagnosis.into_iter().for_each(|found| driver.report(FromWorker::Diagnosed(found)));
        }
        let records = self.thread.driver.mesh().recorder.records();
        let last = &records[records.len().saturating_sub(LAST_OPERATIONS)..];
        // An abort after a timeout names no peer, but the recorder knows who was missing.
        let missing = |record: &Record| match &record.state {
            State::Failed { missing, .. } if record.communicator.is_empty() => {
                missing.first().copied()
            }
            _ => None,
        };
        let late = last.iter().find_map(missing).filter(|_| self.thread.driver.is_aborted());
        let blamed = match error {
            transport::collective::Error::PeerLost { rank, .. } => std::slice::from_ref(rank),
            transport::collective::Error::Deadline { waiting_for, .. } => waiting_for,
            _ => &[],
        };
        Failure::Collective {
            blamed: blamed.iter().map(|rank| *rank as u32).collect(),
            peer: error.peer().or(late).map(|peer| peer as u32),
            reason: error.to_string(),
            operations: last.iter().map(ToString::to_string).collect(),
            stuck,
        }
    }
}

/// What a trainer polls during a long operation. Each call also counts as progress.
fn abort_check(driver: &Driver) -> impl Fn() -> bool {
    || {
        driver.monitor.progress();
        driver.is_aborted()
    }
}

fn connected<T>(part: Option<T>) -> Result<T, TrainerError> {
    part.ok_or_else(|| TrainerError::Fatal("internal error: the rank has no mesh".into()))
}

/// Whether every rank's `flag` is set.
fn all_agree(
    mesh: &mut dyn Communicator,
    flag: bool,
    deadline: Instant,
) -> Result<bool, TrainerError> {
    let flags = mesh.all_gather_bytes(&[flag.into()], 1, deadline)?;
    Ok(flags.iter().all(|flag| *flag == [1]))
}
