//! [`ScriptTrainer`] implements the worker's [`Trainer`] trait for a Python script. It calls the
//! script through [`Replica`]. The sibling modules add its methods, such as `settle`, with which
//! the ranks agree on exceptions, and `run_body`, which runs the body of the script's own loop.

use std::{path::Path, sync::Arc, time::Instant};

use actors::worker::{
    Applied, Connector, Monitor, Settings, Snapshot, Start, Trainer, TrainerError,
};
use job::{
    failure::FailureKind,
    gpu_reports::KernelCheck,
    measurements::Profile,
    report::{Digests, SCRIPT_FAILED},
};
use job_types::{
    Era, Generation, Step, Token,
    explosion::Rise,
    finish::FinalReport,
    health::Health,
    shard::{Shard, Source},
    shares::Shares,
};
use layouts::{
    cost::{Retreat, ScriptMemory},
    mesh::{Mesh, Parallel},
    peers,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use settings::Config;
use sha2::{Digest, Sha256};
use shards::{
    Buffer, Checked,
    final_digests::PartialHash,
    policy::{Context, Diverged, Protection},
};
use startup::machine;
use trajectory::{
    LossChain,
    ledger::Ledger,
    spikes::{LossMonitor, Policy},
    vote::Verdict,
};
use transport::collective::{self, Communicator, HostMesh, Topology};

use crate::{
    block::Block,
    body::{Body, Stage},
    control::{Control, Stop},
    data::Order,
    exceptions::Failed,
    failure::{Cause, Failure, failed, fatal},
    protection,
    replica::{Raised, Replica},
    step::{SEQUENCE_PARTS, Scaling},
    strategy::Strategy,
};

pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// The training state that is not in Python.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) step: Step,
    /// Samples consumed or skipped.
    pub(crate) samples: u64,
    /// How many of the latest steps were non-finite.
    pub(crate) non_finite: u64,
    /// The sum of all steps' loss weights, usually tokens. Older checkpoints do not have it.
    pub(crate) tokens: Option<u64>,
    pub(crate) loss: f32,
    pub(crate) loss_chain: LossChain,
    /// This step's validation loss, once the callbacks have had it.
    pub(crate) validated: Option<f64>,
    /// A callback has asked to stop at this step.
    pub(crate) stop: Option<Stop>,
    pub(crate) body: Stage,
    /// The loop body has asked for a checkpoint of this step.
    pub(crate) save: bool,
}

#[derive(pyo3::FromPyObject)]
pub(crate) struct Sizes {
    pub(crate) samples: u64,
    pub(crate) validation_samples: u64,
    /// Trainable tensors, each of which is one block of the gradient norm.
    pub(crate) parameters: u32,
    pub(crate) gpu: Option<u32>,
}

pub(crate) struct ScriptTrainer<S> {
    pub(crate) strategy: S,
    pub(crate) replica: Replica,
    pub(crate) config: Config,
    pub(crate) sizes: Sizes,
    pub(crate) order: Order,
    pub(crate) control: Control,
    pub(crate) body: Body,
    /// The loss divides by the step's item count itself: it is Python's `Accumulating`.
    pub(crate) accumulates: bool,
    /// The script's own loop steps the optimizer. No trial pass fits between that and the body.
    pub(crate) steps_optimizer: bool,
    /// The gradient scaling of the step that is being prepared.
    pub(crate) scaling: Scaling,
    /// This generation has not begun a step.
    is_new_mesh: bool,
    pub(crate) generation: (Era, Generation),
    pub(crate) node: String,
    pub(crate) rank: usize,
    pub(crate) shares: Shares,
    /// `None` while this rank has no complete state.
    pub(crate) progress: Option<Progress>,
    /// The recent losses. They are saved and transferred with `progress`.
    pub(crate) losses: LossMonitor,
    /// Identifies the training data. Losses on different data are not compared.
    pub(crate) data_identity: u64,
    pub(crate) skipped_spike: bool,
    /// The replica no longer has the state that the script gave it.
    pub(crate) modified: bool,
    /// An exception of the script that the other ranks do not know of yet.
    pub(crate) failed: Option<Failed>,
    /// The mesh in which the script's own loop has run out of memory.
    pub(crate) loop_ended_in: Option<Mesh>,
    /// The cause of the latest error that the worker has got.
    cause: Cause,
    /// See [`Retreat::cap`].
    cap: Option<u64>,
    pub(crate) ledger: Option<Ledger>,
    pub(crate) staging: Option<dcp::staging::Buffers>,
    pub(crate) host_memory: u64,
    /// The bytes that were free on its GPU before NCCL started.
    pub(crate) free_gpu_memory: Option<u64>,
    /// The model's sizes, as the script has described them.
    reported_memory: Option<ScriptMemory>,
    pub(crate) mesh: Mesh,
    pub(crate) protection: Protection,
    pub(crate) checked: Checked,
    final_checksums: Option<[String; 2]>,
    pub(crate) partial_hash: PartialHash,
    pub(crate) peers: peers::Policy,
    /// The bytes of this rank's device that it has never used.
    pub(crate) spare_memory: u64,
    pub(crate) warned_of_nondeterminism: bool,
    /// The parallelism degrees that the job was created with.
    parallel: Parallel,
    /// The host communicator of [`Strategy::split`], for the latest mesh that was connected in the
    /// background.
    next_comm: Arc<Mutex<Option<Box<dyn Communicator>>>>,
}

impl<S: Strategy> ScriptTrainer<S> {
    pub(crate) fn new(replica: Replica, config: Config, sizes: Sizes, strategy: S) -> Result<Self> {
        let total = config.micro_batches().unwrap_or(1);
        let mut body = Body::default();
        body.exists = replica.has_loop()?;
        Ok(Self {
            body,
            is_new_mesh: true,
            generation: Default::default(),
            scaling: Scaling::default(),
            accumulates: replica.accumulates()?,
            steps_optimizer: replica.steps_optimizer()?,
            strategy,
            protection: protection::configure(&config),
            checked: Checked::default(),
            final_checksums: None,
            partial_hash: PartialHash::default(),
            peers: machine::peer_policy(&config),
            spare_memory: 0,
            parallel: Parallel::default(),
            warned_of_nondeterminism: false,
            data_identity: 0,
            sizes,
            order: replica.order()?,
            control: Control::new(&replica)?,
            shares: Shares::even(total, 1),
            free_gpu_memory: None,
            reported_memory: config.script_sizes().ok().map(|sizes| sizes.memory()),
            replica,
            config,
            node: String::new(),
            rank: 0,
            progress: None,
            losses: LossMonitor::default(),
            skipped_spike: false,
            modified: false,
            failed: None,
            loop_ended_in: None,
            cause: Cause::default(),
            cap: None,
            ledger: None,
            staging: None,
            next_comm: Arc::default(),
            host_memory: machine::memory().unwrap_or(0),
            mesh: Mesh::SOLO,
        })
    }

    /// Sets the trainer up as a job's worker. `folder` is its node's, and errors refer to `log`.
    pub(crate) fn join(
        &mut self,
        start: &Start,
        folder: &Path,
        log: &Path,
    ) -> Result<Settings, String> {
        let explain = |raised: Raised| format!("{} (see {})", raised.summary, log.display());
        // The canary is a text that must be equal on all workers, if they compute alike.
        let canary = self.replica.canary().map_err(explain)?;
        self.data_identity = self.replica.data_identity().map_err(explain)?;
        // The configuration identifies the dataset, by its fingerprint.
        let digests = Digests { dataset: [0; 32], arithmetic: Sha256::digest(canary).into() };
        let mut settings =
            Settings::new(&self.config, digests).map_err(|error| error.to_string())?;
        if self.body.exists {
            // The loop body takes the place of validation, so it does not count as step time.
            settings.validation_freq = 1;
        }
        let name = format!("{}.{}.jsonl", std::process::id(), actors::clock::timestamp().0);
        let ledger = Ledger::create(&folder.join("ledger").join(name));
        self.ledger = Some(ledger.map_err(|error| error.to_string())?);
        let folder = std::path::absolute(folder).map_err(|error| error.to_string())?;
        self.replica.set_folder(folder).map_err(explain)?;
        self.control.checkpoint_folder = Some(start.checkpoint_folder.clone());
        self.node = start.node.to_string();
        self.parallel = start.spec.parallel;
        let kernels = Block::kernels(self.sizes.gpu).map_err(|error| error.to_string())?;
        if self.config.elastic.check_kernels {
            shards::check_kernels::<Block>(self.sizes.gpu).map_err(|it| it.to_string())?;
        }
        self.free_gpu_memory = kernels.and_then(|kernels| kernels.gpu.free_memory().ok());
        Ok(settings)
    }

    /// Exits the process if this rank has lost its state. The agent then runs the script again.
    pub(crate) fn progress(&self) -> Progress {
        self.progress.unwrap_or_else(|| restart("the training state is incomplete"))
    }

    /// Runs a call of the worker, and keeps its failure's cause for `failure_kind` and `retreat`.
    fn serve<T>(&mut self, call: impl FnOnce(&mut Self) -> Result<T>) -> Result<T, TrainerError> {
        let result = call(self);
        self.cause = result.as_ref().err().map(|failure| failure.cause).unwrap_or_default();
        result.map_err(|failure| failure.error)
    }

    pub(crate) fn spikes(&self) -> Policy {
        let keys = &self.config.training;
        Policy::new(keys.spike_sigma, keys.spike_window, keys.max_high_loss_steps)
    }

    fn diverged(&mut self, diverged: Diverged) -> Failure {
        let advice = self.control.checkpoint_folder.as_ref().map_or("", |_| {
            ". A restart resumes from the last healthy checkpoint: lower the learning rate, and \
             run again with --job.reconfigure"
        });
        Failure::new(FailureKind::Diverged(diverged.steps), diverged.message(advice))
    }
}

/// Exits the process, so that the agent starts a new worker, which runs the script from its top.
pub(crate) fn restart(why: &str) -> ! {
    eprintln!("elastic: restarting this worker: {why}");
    crate::record_exit_reason(why);
    crate::exit(1)
}

impl<S: Strategy> Trainer for ScriptTrainer<S> {
    fn set_monitor(&mut self, monitor: Monitor) {
        self.replica.monitor = Some(monitor);
    }

    fn failure_kind(&mut self) -> FailureKind {
        self.cause.kind
    }

    fn retreat(&mut self) -> Option<Retreat> {
        std::mem::take(&mut self.cause).is_out_of_memory.then_some(())?;
        let is_auto = self.config.shards_automatically();
        let retreat = match self.cap {
            None if is_auto && self.mesh.replicas > 1 => Retreat::from_replicas(self.mesh),
            // Without a cap, the last try could get replicas, which need more memory.
            _ => Retreat { cap: is_auto.then_some(0), from: None },
        };
        self.cap = retreat.cap;
        Some(retreat)
    }

    fn loss_rise(&self) -> Option<Rise> {
        self.losses.rise(self.spikes())
    }

    fn skipped_spike(&self) -> bool {
        self.skipped_spike
    }

    fn tokens_seen(&self) -> Option<u64> {
        self.progress?.tokens
    }

    fn position(&self) -> Option<Step> {
        self.progress.map(|progress| progress.step)
    }

    fn shard(&self) -> Shard {
        if self.progress.is_some() { self.strategy.shard() } else { Shard::WHOLE }
    }

    fn initialize(&mut self) -> Result<(), TrainerError> {
        self.serve(|this| {
            if this.modified {
                restart("only the script can create the initial weights");
            }
            if let Err(Raised { summary, .. }) = this.replica.initialize() {
                let why = format!("{SCRIPT_FAILED} while its initial state was loaded: {summary}");
                return Err(Failure::new(FailureKind::Script, why));
            }
            S::initialize(this)?;
            let is_check_due = !this.replica.canary_runs_model()?;
            this.checked = Checked::new(Step(0), is_check_due);
            let body = this.body.reset();
            this.progress = Some(Progress { tokens: Some(0), body, ..Progress::default() });
            Ok(())
        })
    }

    fn enter(
        &mut self,
        token: Token,
        rank: u32,
        width: u32,
        shares: &Shares,
    ) -> Result<(), TrainerError> {
        self.serve(|this| {
            // Restart only now: the leader needs the finding until this generation is sealed (SDC-1).
            if this.protection.corruption.is_some() {
                restart(
                    "an integrity check failed, and the script's own variables may be the cause",
                );
            }
            this.rank = rank as usize;
            this.shares = shares.clone();
            this.staging = None;
            this.mesh = this.parallel.of(this.config.sharding(), width, shares);
            this.protection.cluster = None;
            this.body.settled = false;
            this.is_new_mesh = true;
            this.generation = (token.era, token.generation);
            this.strategy.enter(this.mesh, this.rank);
            this.forget_failed_pass();
            if let Some(ledger) = &mut this.ledger {
                ledger.enter(token, this.rank);
            }
            this.replica.set_finishing(false)?;
            Ok(this.replica.release()?)
        })
    }

    fn topology(&self) -> Topology {
        if self.sizes.gpu.is_some() { Topology::Sparse } else { Topology::Full }
    }

    fn connect(&mut self, mut host: HostMesh) -> Result<Box<dyn Communicator>, TrainerError> {
        self.serve(|this| {
            let deadline = Instant::now() + this.config.init_timeout();
            let (comm, _) = S::split(this.mesh, &mut host, deadline)?;
            this.strategy.adopt(comm);
            let Some(kernels) = Block::kernels(this.sizes.gpu).map_err(failed)? else {
                return Ok(Box::new(host) as Box<dyn Communicator>);
            };
            Ok(Box::new(kernels.gpu.connect_with(host, Default::default(), deadline)?))
        })
    }

    fn profile(&self) -> Option<Profile> {
        if self.sizes.gpu.is_some() && self.free_gpu_memory.is_none() {
            return None;
        }
        machine::profile(
            &self.config,
            job_types::NodeId::new(self.node.clone()).ok()?,
            self.free_gpu_memory,
            None,
        )
    }

    fn script_memory(&self) -> Option<ScriptMemory> {
        self.reported_memory.map(|reported| self.strategy.memory(reported))
    }

    fn kernel_check(&self) -> Option<KernelCheck> {
        let required = job::gpu_reports::Verdict::unless_off(self.config.elastic.check_kernels);
        self.sizes.gpu.map(|_| KernelCheck { required, fused: None, warning: None })
    }

    fn gpu_for_probe(&mut self) -> Option<collective::Gpu> {
        let kernels = Block::kernels(self.sizes.gpu).ok()??;
        // A GPU that fails here also fails the probe, which then names it.
        let _ = Block::release_cached_memory(self.sizes.gpu);
        Some(collective::Gpu::clone(&kernels.gpu))
    }

    fn connector(&self) -> Option<Connector> {
        let kernels = Block::kernels(self.sizes.gpu).map_err(|error| error.to_string());
        let (kernels, timeout) = (kernels.transpose()?, self.config.init_timeout());
        let next_comm = Arc::clone(&self.next_comm);
        let (parallel, sharding) = (self.parallel, self.config.sharding());
        Some(Arc::new(move |mut host, plan| {
            let kernels = kernels.clone().map_err(|what| collective::Error::Refused { what })?;
            let deadline = Instant::now() + timeout;
            let (comm, groups) = match &plan.shares {
                Some(shares) => S::split(parallel.of(sharding, 1, shares), &mut host, deadline)?,
                None => (None, Vec::new()),
            };
            let mesh =
                kernels.gpu.connect_in_background(host, Default::default(), groups, deadline)?;
            *next_comm.lock() = comm;
            Ok(Box::new(mesh))
        }))
    }

    fn adopt(
        &mut self,
        mesh: Box<dyn Communicator>,
    ) -> Result<Box<dyn Communicator>, TrainerError> {
        self.serve(|this| {
            if let Some(kernels) = Block::kernels(this.sizes.gpu).map_err(failed)? {
                kernels.gpu.free_previous()?;
            }
            this.strategy.adopt(this.next_comm.lock().take());
            Ok(mesh)
        })
    }

    fn set_leavers(&mut self, ranks: Vec<u32>) {
        self.peers.leavers = ranks;
    }

    fn hands_over_while_saving(&self) -> bool {
        true
    }

    fn introduce(
        &mut self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<(), TrainerError> {
        self.serve(|this| this.meet(mesh, deadline))
    }

    fn health(&self) -> Health {
        let shards = if self.progress.is_some() { self.strategy.held_shards() } else { Vec::new() };
        self.protection.health(shards)
    }

    fn before_step(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<(), TrainerError> {
        self.serve(|this| {
            this.settle(mesh, deadline)?;
            if this.position() == Some(Step(0)) && !this.body.exists {
                this.copy_initial_state(mesh, deadline)?;
            }
            let cx = &mut Context { comm: mesh, abort, deadline };
            this.run_body(cx)?;
            let limit = this.config.training.max_non_finite_steps;
            // A run that has diverged ends below, and may be unable to sample.
            if this.progress().non_finite < limit.into() {
                this.run_rollout(cx)?;
            }
            this.is_new_mesh = false;
            // With `steps_optimizer`, no trial pass fits between the last step and its save.
            if this.steps_optimizer && this.progress().step.next().0 == this.config.training.steps {
                shards::policy::check_integrity(this, cx)?;
            }
            shards::policy::before_step(this, limit, cx)?
                .map_err(|diverged| this.diverged(diverged))
        })
    }

    fn stops_early(&self) -> bool {
        self.control.stopping
    }

    fn wants_save(&mut self) -> bool {
        std::mem::take(&mut self.body.saves)
    }

    fn check_integrity(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<(), TrainerError> {
        self.serve(|this| {
            this.settle(mesh, deadline)?;
            let cx = &mut Context { comm: mesh, abort, deadline };
            // The last step is saved before its body, and `before_step` has checked the one before it.
            let is_last = this.progress().step.0 >= this.config.training.steps;
            // On a new mesh, ranks that are at different points of the body would differ.
            if this.is_new_mesh || (this.steps_optimizer && !is_last) {
                this.run_body(cx)?;
            }
            shards::policy::check_integrity(this, cx)
        })
    }

    fn prepare(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Vec<u8>, TrainerError> {
        self.serve(|this| {
            let ballot = S::compute_gradient(this, &mut Context { comm: mesh, abort, deadline })?;
            if this.accumulates {
                this.share_metrics(mesh, deadline)?;
            }
            Ok(ballot)
        })
    }

    fn tally(&self, ballots: &[Vec<u8>]) -> Result<Vec<u8>, TrainerError> {
        let (step, leaves) = (self.progress().step, (self.shares.total(), SEQUENCE_PARTS));
        let blocks = S::norm_blocks(self);
        let verdict = Verdict::of(ballots, step, leaves, self.scaling.divisor, blocks);
        Ok(job_types::codec::encode(
            &verdict.map_err(|error| TrainerError::Fatal(error.to_string()))?,
        ))
    }

    fn apply(&mut self, verdict: &[u8]) -> Result<Applied, TrainerError> {
        self.serve(|this| this.update(&Verdict::decode(verdict).map_err(fatal)?))
    }

    /// Does nothing: `enter` follows, and frees the gradient.
    fn discard(&mut self) {}

    fn leave(&mut self) {
        self.strategy.leave();
    }

    fn sync(
        &mut self,
        mesh: &mut dyn Communicator,
        sources: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<(), TrainerError> {
        // It has no state to lose, and its old exception would count against this mesh.
        if self.loop_ended_in.is_some() && receivers.contains(&(self.rank as u32)) {
            restart("the script's loop has run out of memory in an earlier mesh");
        }
        self.serve(|this| S::sync(this, mesh, sources, receivers, deadline))
    }

    fn commit_sync(&mut self) -> Result<(), TrainerError> {
        self.serve(|this| S::commit_sync(this))
    }

    fn load(&mut self, checkpoint: &Path) -> Result<Step, TrainerError> {
        self.serve(|this| this.read_checkpoint(checkpoint))
    }

    fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, TrainerError> {
        self.serve(|this| this.stage_checkpoint())
    }

    fn validate(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Option<f64>, TrainerError> {
        self.serve(|this| {
            let cx = &mut Context { comm: mesh, abort, deadline };
            if this.body.exists {
                let reports = this.rank == 0 && !this.body.settled;
                this.run_body(cx)?;
                return Ok(this.progress().validated.filter(|_| reports));
            }
            let loss = this.run_validation(cx)?;
            Ok((this.rank == 0).then_some(loss))
        })
    }

    fn finish(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<FinalReport, TrainerError> {
        self.serve(|this| {
            // The worker has written the last checkpoint by now (ST-4).
            this.replica.set_finishing(true)?;
            this.settle(mesh, deadline)?;
            if let Some(report) = this.earlier_end(mesh, deadline)? {
                return Ok(report);
            }
            let cx = &mut Context { comm: mesh, abort, deadline };
            let monitor = this.replica.monitor.clone();
            // A script's own loop validates in its body.
            Monitor::validating(monitor.as_ref(), || this.run_body(cx))?;
            let has_loss =
                this.validates() || this.body.exists && this.progress().validated.is_some();
            let validate = has_loss.then_some(|of: &mut Self, cx: &mut Context| {
                Monitor::validating(monitor.as_ref(), || of.validate_and_settle(cx))
            });
            let loss = this.progress().loss;
            let (report, checksums) =
                shards::policy::finish(this, loss, validate, S::final_digests, cx)?
                    .map_err(|diverged| this.diverged(diverged))?;
            this.final_checksums = checksums;
            this.end_script(report, mesh, deadline)
        })
    }

    fn final_checksums(&self) -> Option<[String; 2]> {
        self.final_checksums.clone()
    }
}
