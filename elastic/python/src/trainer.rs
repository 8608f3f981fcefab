//! A Python replica behind the actors' trait.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use actors::worker::{
    Applied, Connector, Monitor, Settings, Snapshot, Start, Trainer, TrainerError,
};
use config::Config;
use job::{
    Step, Token,
    explosion::Rise,
    failure::FailureKind,
    health::Health,
    mesh::{Mesh, Parallel},
    peers,
    plan::{Shard, Source},
    report::{Digests, FinalReport, SCRIPT_FAILED},
    shares::Shares,
    unstable::cost::Profile,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use shards::{
    Buffer, Checked,
    unstable::{
        all_reduce::Routes,
        policy::{self, Context, Diverged, Protection},
    },
};
use trajectory::{
    LossChain,
    ledger::Ledger,
    spikes::{LossMonitor, Policy},
    vote::Verdict,
};
use transport::collective::{self, Communicator, Dtype, HostMesh, Reduce, Topology};

use crate::{
    block::{self, Block},
    body::{Body, Stage},
    control::{Control, Stop},
    data::Order,
    exceptions::Failed,
    protection,
    replica::{Raised, Replica},
    sharded::{Shards, groups},
    step::Scaling,
};

pub(crate) type Result<T, E = TrainerError> = std::result::Result<T, E>;

/// The training state that is not in Python.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) step: Step,
    /// Samples consumed or skipped.
    pub(crate) samples: u64,
    /// How many of the latest steps were non-finite.
    pub(crate) non_finite: u64,
    /// The weights of all steps' losses. Older checkpoints do not have it.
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

pub(crate) struct ScriptTrainer {
    pub(crate) replica: Replica,
    pub(crate) config: Config,
    pub(crate) sizes: Sizes,
    pub(crate) order: Order,
    pub(crate) control: Control,
    pub(crate) body: Body,
    /// The loss is Python's `Accumulating`.
    accumulates: bool,
    /// The script's own loop makes the update. It cannot run a trial pass between that and its body.
    pub(crate) steps_optimizer: bool,
    /// Of the step that is being prepared.
    pub(crate) scaling: Scaling,
    /// This generation has not begun a step.
    is_new_mesh: bool,
    pub(crate) node: String,
    pub(crate) rank: usize,
    pub(crate) shares: Shares,
    /// Of the all-reduce without shards, for the current `shares`.
    pub(crate) routes: Option<Routes>,
    pub(crate) progress: Option<Progress>,
    /// It belongs to `progress`.
    pub(crate) losses: LossMonitor,
    /// Identifies the training data. Losses on different data are not compared.
    pub(crate) data_identity: u64,
    pub(crate) skipped_spike: bool,
    /// The replica no longer has the state that the script gave it.
    pub(crate) modified: bool,
    /// An exception that the other ranks have yet to hear of.
    pub(crate) failed: Option<Failed>,
    /// The kind of the fatal error that is being returned.
    failure: FailureKind,
    pub(crate) ledger: Option<Ledger>,
    pub(crate) staging: Option<dcp::staging::Buffers>,
    pub(crate) host_memory: u64,
    pub(crate) mesh: Mesh,
    pub(crate) protection: Protection,
    pub(crate) checked: Checked,
    /// See [`Trainer::final_checksums`].
    checksums: Option<[String; 2]>,
    pub(crate) peers: peers::Policy,
    /// The bytes of this rank's device that it has never used.
    pub(crate) spare_memory: u64,
    pub(crate) warned_of_nondeterminism: bool,
    /// What is asked of the mesh, as the job was founded with.
    parallel: Parallel,
    /// With `shard=True`.
    pub(crate) shards: Option<Shards>,
    /// [`Shards::talk`] of the latest mesh that was connected in the background.
    next_talk: Arc<Mutex<Option<Box<dyn Communicator>>>>,
    /// This node's, for scratch files. `None` under plain Python.
    pub(crate) folder: Option<PathBuf>,
}

pub(crate) fn fatal(error: impl ToString) -> TrainerError {
    TrainerError::Fatal(error.to_string())
}

/// Classifies an error of the sharded state.
pub(crate) fn failed(error: shards::Error) -> TrainerError {
    match error {
        shards::Error::Collective(error) => TrainerError::Collective(error),
        shards::Error::Aborted => TrainerError::Aborted,
        shards::Error::Checkpoint(error) if error.is_damage() => {
            TrainerError::Damaged(error.to_string())
        }
        shards::Error::Device(text) if text.contains("out of memory") => fatal(format!(
            "{text}. More ranks hold less each: see `elastic plan`, and raise elastic.min_nodes"
        )),
        error => fatal(error),
    }
}

impl ScriptTrainer {
    pub(crate) fn new(replica: Replica, config: Config) -> Result<Self> {
        let (sizes, total): (Sizes, _) =
            (replica.call("sizes", ())?, config.micro_batches().unwrap_or(1));
        block::set_operations(replica.call("blocks", ())?);
        // Loading kernels may wait for the whole GPU, so it comes before any collective.
        Block::kernels(sizes.gpu).map_err(failed)?;
        let sums = if config.sums_in_bfloat16() { Dtype::Bf16 } else { Dtype::F32 };
        let shards = Shards::of(&replica, total, (sums, sizes.gpu))?;
        if shards.is_none() && sums == Dtype::Bf16 {
            replica.run("sum_in_bfloat16", ())?;
        }
        let mut body = Body::default();
        body.exists = replica.call::<Option<bool>>("has_loop", ())? == Some(true);
        Ok(Self {
            body,
            is_new_mesh: true,
            scaling: Scaling::default(),
            accumulates: replica.call::<Option<bool>>("accumulates", ())? == Some(true),
            steps_optimizer: replica.call::<Option<bool>>("steps_optimizer", ())? == Some(true),
            shards,
            routes: None,
            protection: protection::configure(&config),
            checked: Checked::default(),
            checksums: None,
            peers: config.peer_policy(),
            spare_memory: 0,
            parallel: Parallel::default(),
            warned_of_nondeterminism: false,
            data_identity: 0,
            sizes,
            order: replica.call::<Option<Order>>("order", ())?.unwrap_or_default(),
            control: Control::new(&replica)?,
            shares: Shares::even(total, 1),
            replica,
            config,
            node: String::new(),
            rank: 0,
            progress: None,
            losses: LossMonitor::default(),
            skipped_spike: false,
            modified: false,
            failed: None,
            failure: FailureKind::Other,
            ledger: None,
            staging: None,
            next_talk: Arc::default(),
            host_memory: common::machine::memory().unwrap_or(0),
            mesh: Mesh::SOLO,
            folder: None,
        })
    }

    /// Waits until the script has called `fit`.
    pub(crate) fn for_job(replica: Replica, start: &Start) -> Result<(Self, Settings), String> {
        let config: Config = serde_json::from_str(&start.config).map_err(|error| {
            format!("the job's configuration does not fit this worker: {error}")
        })?;
        config.check_encryption()?;
        let folder = start.dump_folder.join("nodes").join(start.node.as_str());
        let log = folder.join(format!("worker-{}.log", start.slot));
        let explain = |raised: Raised| format!("{} (see {})", raised.summary, log.display());
        let mut trainer =
            Self::new(replica, config).map_err(|why| format!("{why} (see {})", log.display()))?;
        let canary: String = trainer.replica.call("canary", ()).map_err(explain)?;
        let identity: Option<u64> = trainer.replica.call("data_identity", ()).map_err(explain)?;
        trainer.data_identity = identity.unwrap_or_default();
        // The configuration identifies the dataset, by its fingerprint.
        let digests = Digests { dataset: [0; 32], arithmetic: Sha256::digest(canary).into() };
        let mut settings = trainer.config.worker_settings(digests)?;
        if trainer.body.exists {
            // The loop body takes the place of validation, so it does not count as step time.
            settings.validation_freq = 1;
        }
        let name = format!("{}.{}.jsonl", std::process::id(), actors::clock::timestamp().0);
        let ledger = Ledger::create(&folder.join("ledger").join(name));
        trainer.ledger = Some(ledger.map_err(|error| error.to_string())?);
        trainer.folder = Some(std::path::absolute(folder).map_err(|error| error.to_string())?);
        trainer.replica.run("set_folder", (trainer.folder.clone(),)).map_err(explain)?;
        trainer.control.checkpoint_folder = Some(start.checkpoint_folder.clone());
        (trainer.node, trainer.parallel) = (start.node.to_string(), start.spec.parallel);
        Ok((trainer, settings))
    }

    /// A rank that has lost its state exits, and the agent runs the script again.
    pub(crate) fn progress(&self) -> Progress {
        self.progress.unwrap_or_else(|| restart("the training state is incomplete"))
    }

    /// NCCL allocates a peer's buffers at first contact. In a step, PyTorch's cache has the memory.
    fn make_contact(&self, mut mesh: Box<dyn Communicator>) -> Result<Box<dyn Communicator>> {
        if self.shards.is_none() {
            let deadline = Instant::now() + self.config.init_timeout();
            let mut block =
                Block::empty(mesh.size(), Dtype::F32, self.sizes.gpu).map_err(failed)?;
            mesh.all_reduce(Reduce::Sum, block.view_mut()?, deadline)?;
            mesh.synchronize(deadline)?;
        }
        Ok(mesh)
    }

    /// An error that fails the job, and not only this node.
    pub(crate) fn fail_job(&mut self, kind: FailureKind, error: impl ToString) -> TrainerError {
        self.failure = kind;
        fatal(error)
    }

    pub(crate) fn spikes(&self) -> Policy {
        let keys = &self.config.training;
        Policy::new(keys.spike_sigma, keys.spike_window, keys.max_high_loss_steps)
    }

    fn diverged(&mut self, diverged: Diverged) -> TrainerError {
        let advice = self.folder.as_ref().map_or("", |_| {
            ". A restart resumes from the last healthy checkpoint: lower the learning rate, and \
             run again with --job.reconfigure"
        });
        self.fail_job(FailureKind::Diverged(diverged.steps), diverged.message(advice))
    }
}

pub(crate) fn restart(why: &str) -> ! {
    eprintln!("elastic: restarting this worker: {why}");
    crate::record_exit_reason(why);
    crate::exit(1)
}

impl Trainer for ScriptTrainer {
    fn set_monitor(&mut self, monitor: Monitor) {
        self.replica.monitor = Some(monitor);
    }

    fn failure_kind(&mut self, _: &str) -> FailureKind {
        std::mem::take(&mut self.failure)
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
        let shards = self.shards.as_ref().filter(|_| self.progress.is_some());
        shards.map_or(Shard::WHOLE, |shards| shards.store.shard())
    }

    fn initialize(&mut self) -> Result<()> {
        if self.modified {
            restart("only the script can create the initial weights");
        }
        if let Err(Raised { summary, .. }) = self.replica.run("initialize", ()) {
            let why = format!("{SCRIPT_FAILED} while its initial state was loaded: {summary}");
            return Err(self.fail_job(FailureKind::Script, why));
        }
        self.initialize_shards()?;
        let has_run = self.replica.call::<Option<bool>>("canary_runs_model", ())? != Some(false);
        self.checked = Checked::new(Step(0), !has_run);
        let body = self.body.reset();
        self.progress = Some(Progress { tokens: Some(0), body, ..Progress::default() });
        Ok(())
    }

    fn enter(&mut self, token: Token, rank: u32, width: u32, shares: &Shares) -> Result<()> {
        // Not earlier: the leader needs the finding until this generation is sealed (SDC-1).
        if self.protection.corruption.is_some() {
            restart("an integrity check failed, and the script's own variables may be the cause");
        }
        (self.rank, self.shares, self.staging) = (rank as usize, shares.clone(), None);
        self.mesh = self.parallel.of(self.config.sharding(), width, shares);
        (self.protection.cluster, self.body.settled, self.is_new_mesh) = (None, false, true);
        self.shards.iter_mut().for_each(|shards| shards.enter(self.mesh, self.rank));
        if let Some(ledger) = &mut self.ledger {
            ledger.enter(token, self.rank);
        }
        Ok(self.replica.run("release", ())?)
    }

    fn topology(&self) -> Topology {
        if self.sizes.gpu.is_some() { Topology::Sparse } else { Topology::Full }
    }

    fn connect(&mut self, mut host: HostMesh) -> Result<Box<dyn Communicator>> {
        let deadline = Instant::now() + self.config.init_timeout();
        if let Some(shards) = &mut self.shards {
            shards.talk = groups::talk(self.mesh, &mut host, deadline)?;
        }
        let Some(kernels) = Block::kernels(self.sizes.gpu).map_err(failed)? else {
            return Ok(Box::new(host));
        };
        self.make_contact(Box::new(kernels.gpu.connect_with(host, Default::default(), deadline)?))
    }

    fn profile(&self) -> Option<Profile> {
        let kernels = Block::kernels(self.sizes.gpu).ok()?;
        let free = kernels.map(|of| of.gpu.free_memory()).transpose().ok()?;
        self.config.profile(job::NodeId::new(self.node.clone()).ok()?, free, None)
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
        let (is_sharded, next_talk) = (self.shards.is_some(), Arc::clone(&self.next_talk));
        let (parallel, sharding) = (self.parallel, self.config.sharding());
        Some(Arc::new(move |mut host, plan| {
            let kernels = kernels.clone().map_err(|what| collective::Error::Refused { what })?;
            let (deadline, shares) =
                (Instant::now() + timeout, plan.shares.as_ref().filter(|_| is_sharded));
            let (talk, groups) = match shares.map(|shares| parallel.of(sharding, 1, shares)) {
                Some(mesh) => (groups::talk(mesh, &mut host, deadline)?, groups::partitions(mesh)),
                None => (None, Vec::new()),
            };
            let mesh =
                kernels.gpu.connect_in_background(host, Default::default(), groups, deadline)?;
            *next_talk.lock().unwrap_or_else(PoisonError::into_inner) = talk;
            Ok(Box::new(mesh))
        }))
    }

    fn adopt(&mut self, mesh: Box<dyn Communicator>) -> Result<Box<dyn Communicator>> {
        if let Some(kernels) = Block::kernels(self.sizes.gpu).map_err(failed)? {
            kernels.gpu.free_previous()?;
        }
        if let Some(shards) = &mut self.shards {
            shards.talk = self.next_talk.lock().unwrap_or_else(PoisonError::into_inner).take();
        }
        self.make_contact(mesh)
    }

    fn set_leavers(&mut self, ranks: Vec<u32>) {
        self.peers.leavers = ranks;
    }

    fn introduce(&mut self, mesh: &mut dyn Communicator, deadline: Instant) -> Result<()> {
        self.meet(mesh, deadline)
    }

    fn health(&self) -> Health {
        let shards = self.shards.as_ref().filter(|_| self.progress.is_some());
        self.protection.health(shards.map(|shards| shards.store.shards()).unwrap_or_default())
    }

    fn before_step(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<()> {
        self.settle(mesh, deadline)?;
        if self.position() == Some(Step(0)) && !self.body.exists {
            self.copy_initial_state(mesh, deadline)?;
        }
        self.run_body(mesh, abort, deadline)?;
        self.is_new_mesh = false;
        if self.steps_optimizer && self.progress().step.next().0 == self.config.training.steps {
            policy::check_integrity(self, &mut Context { comm: mesh, abort, deadline })?;
        }
        let (limit, may_roll_back) =
            (self.config.training.max_non_finite_steps, self.config.may_roll_back());
        policy::before_step(
            self,
            limit,
            may_roll_back,
            &mut Context { comm: mesh, abort, deadline },
        )?
        .map_err(|diverged| self.diverged(diverged))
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
    ) -> Result<()> {
        self.settle(mesh, deadline)?;
        // The last step is saved before its body, and `before_step` has checked the one before it.
        let is_last = self.progress().step.0 >= self.config.training.steps;
        // On a new mesh, ranks that are at different points of the body would differ.
        if self.is_new_mesh || (self.steps_optimizer && !is_last) {
            self.run_body(mesh, abort, deadline)?;
        }
        policy::check_integrity(self, &mut Context { comm: mesh, abort, deadline })
    }

    fn prepare(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Vec<u8>> {
        if self.accumulates {
            self.count_items(mesh, deadline)?;
        }
        let ballot = match self.shards {
            Some(_) => self.compute_sharded_gradient(mesh, abort, deadline),
            None => self.compute_gradient(mesh, abort, deadline),
        }?;
        if self.accumulates {
            self.share_metrics(mesh, deadline)?;
        }
        Ok(ballot)
    }

    fn tally(&self, ballots: &[Vec<u8>]) -> Result<Vec<u8>> {
        let (step, leaves) = (self.progress().step, (self.shares.total(), 1));
        let blocks = self.shards.as_ref().map_or(self.sizes.parameters, Shards::blocks);
        let verdict = Verdict::of(ballots, step, leaves, self.scaling.divisor, blocks);
        Ok(job::codec::encode(&verdict.map_err(fatal)?))
    }

    fn apply(&mut self, verdict: &[u8]) -> Result<Applied> {
        self.update(&Verdict::decode(verdict).map_err(fatal)?)
    }

    /// `enter` follows, and frees the gradient.
    fn discard(&mut self) {}

    fn leave(&mut self) {
        self.shards.iter_mut().for_each(Shards::leave);
    }

    fn sync(
        &mut self,
        mesh: &mut dyn Communicator,
        sources: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<()> {
        let Some(shards) = &mut self.shards else {
            return self.replicate(mesh, receivers, deadline);
        };
        let donors: BTreeSet<_> = sources.iter().map(|source| source.rank).collect();
        let lacking: Vec<_> =
            receivers.iter().copied().filter(|rank| !donors.contains(rank)).collect();
        if lacking.contains(&(self.rank as u32)) {
            (self.progress, self.modified) = (None, true);
            shards.store.clear();
            self.replica.run("forget_sources", ())?;
        }
        self.replicate(mesh, &lacking, deadline)?;
        self.stage_shards(mesh, (sources, receivers), deadline)
    }

    fn commit_sync(&mut self) -> Result<()> {
        self.commit_shards()
    }

    fn load(&mut self, checkpoint: &Path) -> Result<Step> {
        self.read_checkpoint(checkpoint)
    }

    fn snapshot(&mut self) -> Result<Box<dyn Snapshot>> {
        self.stage_checkpoint()
    }

    fn validate(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Option<f64>> {
        if self.body.exists {
            let reports = self.rank == 0 && !self.body.settled;
            self.run_body(mesh, abort, deadline)?;
            return Ok(self.progress().validated.filter(|_| reports));
        }
        let loss = self.run_validation(mesh, abort, deadline)?;
        Ok((self.rank == 0).then_some(loss))
    }

    fn finish(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<FinalReport> {
        self.settle(mesh, deadline)?;
        if let Some(report) = self.earlier_end(mesh, deadline)? {
            return Ok(report);
        }
        self.run_body(mesh, abort, deadline)?;
        let has_loss = self.validates() || self.body.exists && self.progress().validated.is_some();
        let validate = has_loss.then_some(|of: &mut Self, cx: &mut Context| {
            of.last_validation(cx.comm, cx.abort, cx.deadline)
        });
        let (loss, cx) = (self.progress().loss, &mut Context { comm: mesh, abort, deadline });
        let (report, checksums) = policy::finish(self, loss, validate, Self::final_digests, cx)?
            .map_err(|diverged| self.diverged(diverged))?;
        self.checksums = checksums;
        self.end_script(report, mesh, deadline)
    }

    fn final_checksums(&self) -> Option<[String; 2]> {
        self.checksums.clone()
    }
}
