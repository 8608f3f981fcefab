//! The training step, from the point of view of one rank (ST-1 to ST-3).
//!
//! ```text
//!            prepare            tally, apply
//! Open(s) ------------> Prepared(s) ------------> Open(s+1)
//!    ^                      |
//!    +------ discard -------+
//! ```
//!
//! Only `prepare` talks to other ranks and only `prepare` can be aborted; the
//! caller holds the vote: it gathers the ballots of all ranks, and no rank
//! applies before its vote succeeded. `apply` has no collective and always
//! finishes.
//!
//! TRAJ-1: what a rank computes depends on its place, what comes out does not.
//! Micro-batches are numbered over the global batch and summed in one tree; how
//! they are driven through the model is in `executor`.

use std::{
    collections::VecDeque,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use datasets::Corpus;
use job_types::{
    Step, Token, codec,
    shard::Shard,
    shares::{Shares, TreeNode, cover},
};
use layouts::pipeline::Action;
use settings::schema::ComputePrecision;
use shards::{
    Cluster,
    layout::Layout,
    matrices::{Directions, Plan, direction},
    norm,
    optimizer::{adamw::Update, clip},
    policy::{Context, Protection},
    vote::cast,
};
use tch::Kind;
use trajectory::{
    ledger::Ledger,
    vote::{Ballot, Verdict},
};
use transport::collective::{Communicator, Reduction};

use super::{
    build::{Built, build},
    executor::{Executor, Outputs},
    grad_reduce::Reducer,
    matrices, update,
};
use crate::{
    Error,
    config::Config,
    data::Batches,
    device::Flat,
    optimizer::{LossScale, Schedule, rules::Optimizers},
    parallel::{
        fsdp::ComputeWeights,
        groups::ParallelContext,
        sharding::{Placement, Portion},
    },
    params::sharded::Sharded,
    resilience::integrity::Checksums,
    state::{Progress, State, Store, cursor::Cursor},
};

/// The longest ballot that is exchanged ahead of the vote.
const BALLOT_LIMIT: usize = 16 << 20;

/// One rank's training engine: its state, and its place in the generation that
/// it has entered.
#[derive(Debug)]
pub struct Engine {
    pub(crate) config: Config,
    pub(crate) layout: Arc<Layout>,
    pub(crate) placement: Placement,
    pub(crate) state: State,
    /// Opened by the first [`Self::enter`]: text is generated without data.
    pub(crate) batches: Option<Batches>,
    pub(crate) corpus: Option<Corpus>,
    pub(crate) cursor: Cursor,
    pub(crate) skips: Vec<(u64, u64)>,
    ledger: Option<Ledger>,
    pub(crate) optimizers: Arc<Optimizers>,
    pub(crate) schedule: Schedule,
    pub(crate) parallel: Option<ParallelContext>,
    /// This rank's shard of the prepared gradient.
    gradient: Option<(Sharded, Directions<Flat>)>,
    /// For the generation entered, if the optimizer needs whole matrices.
    pub(super) matrices: Option<Plan<Flat>>,
    pub(crate) protection: Protection,
    /// The threads that update the peer copy.
    pub(crate) copy_threads: usize,
    pub(crate) flips_bits: bool,
}

/// What applying a step did.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StepReport {
    /// Steps applied now.
    pub step: Step,
    /// Mean loss over the target tokens.
    pub loss: f32,
    /// The largest mean loss of a micro-batch.
    pub max_loss: f32,
    /// Global gradient norm before clipping.
    pub grad_norm: f64,
    /// Learning rate of the step.
    pub lr: f64,
    /// Target tokens of the step, over all ranks.
    pub tokens: u64,
    /// Time in which this rank read its data.
    pub reading: Duration,
    /// No target tokens, a spike, or a loss or gradient that is not finite: weights and
    /// moments stayed as they were.
    pub update_skipped: bool,
    /// In half precision, the scale of the next step and how many overflowed so far.
    pub loss_scale: Option<LossScale>,
}

impl Engine {
    /// An engine without state (HEAL-1).
    ///
    /// # Errors
    /// [`Error::Config`].
    pub fn new(config: Config) -> Result<Self, Error> {
        config.device.select(config.reduction)?;
        if config.threads > 1 {
            tch::set_num_threads(config.threads.into());
        }
        let Built { model, layout, placement, base } = build(&config)?;
        crate::data::schedule::check(&config)?;
        let compute = ComputeWeights::new(&config, &placement, base.clone(), model);
        let state_device =
            if config.cpu_offload { tch::Device::Cpu } else { config.device.torch() };
        let optimizers = Optimizers::new(&config.optimizer, &layout)?;
        let (slots, devices) = (optimizers.state, [state_device, config.device.torch()]);
        let is_ordered = config.reduction == Reduction::Ordered;
        Ok(Self {
            state: State::fresh(compute, Store::fresh(placement.clone(), slots, devices), base),
            optimizers: Arc::new(optimizers),
            schedule: config.schedule(),
            batches: None,
            corpus: None,
            cursor: Cursor::default(),
            skips: Vec::new(),
            ledger: None,
            parallel: None,
            gradient: None,
            matrices: None,
            protection: Protection {
                check_interval: if is_ordered { config.sdc_check_interval } else { 0 },
                rebalances: config.rebalance,
                replace_after: config.replace_straggler_after,
                sharding: config.sharding,
                cluster: None,
                corruption: None,
            },
            copy_threads: 1,
            flips_bits: false,
            placement,
            layout,
            config,
        })
    }

    /// The configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Where the parameters lie, and how their buffer is cut.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The size of the model, frozen weights included.
    #[must_use]
    pub fn parameter_count(&self) -> usize {
        self.layout.parameter_count()
            + self.state.base.as_ref().map_or(0, |base| base.parameter_count())
    }

    /// Steps applied; none while the rank is fresh.
    #[must_use]
    pub fn position(&self) -> Option<Step> {
        self.state.progress().map(|progress| progress.step)
    }

    /// Whether a complete gradient for the step after [`Self::position`] is
    /// ready to be applied (ST-1).
    #[must_use]
    pub fn is_prepared(&self) -> bool {
        self.gradient.is_some()
    }

    /// How far the state is; none while the rank is fresh.
    #[must_use]
    pub fn progress(&self) -> Option<Progress> {
        self.state.progress()
    }

    /// The part of the training state that this rank holds; none while fresh.
    #[must_use]
    pub fn shard(&self) -> Option<Shard> {
        self.state.progress().map(|_| self.state.shard())
    }

    /// Writes down from now on which samples this rank reads (DATA-1), in a
    /// file of this process that must not exist yet.
    ///
    /// # Errors
    /// [`Error::Data`] when the file cannot be made.
    pub fn keep_ledger(&mut self, path: &Path) -> Result<(), Error> {
        let mut ledger = Ledger::create(path)?;
        if let Some(parallel) = &self.parallel {
            ledger.enter(parallel.token, parallel.rank);
        }
        self.ledger = Some(ledger);
        Ok(())
    }

    /// Makes the state of step 0: a function of the configuration (TRAJ-1).
    ///
    /// # Panics
    /// When [`Self::try_initialize`] would fail.
    pub fn initialize(&mut self) {
        self.try_initialize().expect("memory for the state");
    }

    /// Makes the state of step 0: a function of the configuration (TRAJ-1).
    ///
    /// # Errors
    /// [`Error::Model`] when it does not fit in memory. The rank is fresh then.
    pub fn try_initialize(&mut self) -> Result<(), Error> {
        self.initialize_abortable(&|| false)
    }

    /// [`Self::try_initialize`], polling `abort` between tensors.
    ///
    /// # Errors
    /// [`Error::Model`]. The rank is fresh then.
    pub fn initialize_abortable(&mut self, abort: &dyn Fn() -> bool) -> Result<(), Error> {
        self.discard();
        self.cursor = Cursor::default();
        self.state.initialize(&self.layout, self.config.training.seed, self.target(), abort)
    }

    /// The number of parameters that this rank's place in the mesh owns.
    #[must_use]
    pub fn shard_elements(&self) -> usize {
        self.placement.portion(self.target()).len()
    }

    /// Takes a place in a new generation: rank `rank` of a mesh in which `width` ranks
    /// compute each micro-batch together, and over whose pipelines they are shared. What
    /// was prepared in the one before is dropped (GN-3: apply it first where the
    /// seal says so).
    ///
    /// The first time, opens and checks the training data.
    ///
    /// # Errors
    /// [`Error::Place`] when the shares are not of this configuration's global
    /// batch or the rank is not in the mesh; [`Error::Tokens`], [`Error::Data`] or
    /// [`Error::Vocabulary`] when the data does not suit.
    pub fn enter(
        &mut self,
        token: Token,
        rank: usize,
        width: u32,
        shares: &Shares,
    ) -> Result<(), Error> {
        // The engine may have moved to another thread.
        crate::ffi::prepare_libtorch();
        let (expected, given) = (self.config.micro_batches(), shares.total());
        let (sharding, parallel) = (self.config.sharding, &self.config.parallelism);
        let degree = shares.ranks() as u32;
        let mesh = parallel.mesh.of(sharding, width, shares);
        let ranks = mesh.ranks() as usize;
        let fits = mesh.width() == width && mesh.degree() == degree;
        if given != expected || rank >= ranks || !fits {
            return Err(Error::Place { rank, ranks, given, expected });
        }
        if self.batches.is_none() {
            self.batches = Some(self.open_batches()?);
        }
        (self.gradient, self.protection.cluster, self.protection.corruption) = (None, None, None);
        // A gather that broke off ended at some ranks and not at others: in a
        // new generation either all gather or none does.
        self.state.forget_gathered();
        if let Some(ledger) = &mut self.ledger {
            ledger.enter(token, rank);
        }
        let parallel =
            ParallelContext::new(token, rank, mesh, given, &self.placement, sharding, parallel);
        self.parallel = Some(parallel);
        let device = self.config.device.torch();
        self.matrices = matrices::plan(&self.optimizers, &self.placement, (mesh, rank), device);
        Ok(())
    }

    /// Creates the generation's process groups, which the first step does otherwise. All ranks
    /// call it together. With NCCL it can take longer than a step may.
    ///
    /// # Errors
    /// [`Error::Collective`].
    pub fn connect_groups(
        &mut self,
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.check_mesh(comm)?;
        let parallel = self.parallel.as_mut().ok_or(Error::NotEntered)?;
        let device = self.config.device;
        parallel.connect_peers(comm, (device, self.config.reduction), deadline)?;
        let plan = self.matrices.as_ref().filter(|_| comm.is_stream_ordered());
        plan.map_or(Ok(()), |plan| Ok(plan.connect_peers(comm, deadline)?))
    }

    /// Open(s) to Prepared(s): computes this rank's micro-batches, sums the
    /// gradients of all, and returns this rank's ballot for the vote. `abort`
    /// is polled at block boundaries.
    ///
    /// # Errors
    /// Any error leaves the rank Open(s) (a dropped gradient is recomputed).
    /// [`Error::Collective`] ends the generation for this rank.
    pub fn prepare(
        &mut self,
        comm: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Vec<u8>, Error> {
        self.prepare_observed(comm, abort, &|_| (), deadline)
    }

    /// This rank's pipeline actions in each step of the generation entered.
    #[must_use]
    pub fn schedule(&self) -> Vec<Action> {
        let Some(parallel) = &self.parallel else { return Vec::new() };
        parallel.timeline.ranks[parallel.place.stage as usize]
            .iter()
            .map(|slot| slot.action)
            .collect()
    }

    /// [`Self::prepare`], calling `on_action` before each action of [`Self::schedule`].
    ///
    /// # Errors
    /// As [`Self::prepare`].
    pub fn prepare_observed(
        &mut self,
        comm: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        on_action: &dyn Fn(Action),
        deadline: Instant,
    ) -> Result<Vec<u8>, Error> {
        let _span = tracing::trace_span!(target: "profile", "compute", name = "prepare").entered();
        let step = self.open("prepare")?;
        let partners =
            self.protection.cluster.as_ref().map(Cluster::rounds).unwrap_or_default().to_vec();
        let (gradient, outputs) =
            self.executor(comm, abort, on_action, deadline)?.run(&partners)?;
        let ballot = self.ballot(step, &gradient, outputs, comm, deadline)?;
        let leaves = (self.micro_batches(step), self.place()?.mesh.context);
        let ballot = cast(&ballot, leaves, self.layout.blocks(), comm, deadline)?;
        let mut directions = Directions::default();
        if self.matrices.is_some() {
            let ballots = comm.all_gather_bytes(&ballot, BALLOT_LIMIT, deadline)?;
            if let Some(update) = self.update(&self.verdict(&ballots, step)?) {
                let cx = Context { comm, abort, deadline };
                directions = self.directions((update, &gradient), &partners, cx)?;
            }
        }
        self.gradient = Some((gradient, directions));
        Ok(ballot)
    }

    /// Checksums of a micro-batch of the next step.
    pub(crate) fn recompute(
        &mut self,
        index: u32,
        comm: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Checksums, Error> {
        self.executor(comm, abort, &|_| (), deadline)?.recompute(index)
    }

    fn executor<'a>(
        &'a mut self,
        comm: &'a mut dyn Communicator,
        abort: &'a dyn Fn() -> bool,
        on_action: &'a dyn Fn(Action),
        deadline: Instant,
    ) -> Result<Executor<'a>, Error> {
        let step = self.position().ok_or(Error::Fresh)?;
        self.check_mesh(comm)?;
        self.settle()?;
        let divisor = self.divisor();
        self.follow_batch_size(step);
        self.seek_data(step, abort)?;
        let (Some(parallel), Some(batches)) = (&mut self.parallel, &mut self.batches) else {
            return Err(Error::NotEntered);
        };
        Ok(Executor {
            reducer: Reducer::new(&self.config, &self.placement, &self.state, parallel),
            comms: parallel.connect(comm, deadline)?,
            step,
            divisor,
            config: &self.config,
            layout: &self.layout,
            placement: &self.placement,
            state: &mut self.state,
            batches,
            ledger: self.ledger.as_mut(),
            abort,
            on_action,
            upcoming: VecDeque::new(),
            exchange: None,
            checksums: None,
            timer: self.protection.cluster.as_mut().and_then(Cluster::timer),
            flips_bits: self.flips_bits,
        })
    }

    /// The verdict on the step that is prepared here: a pure function of the
    /// ballots of all ranks, in rank order.
    ///
    /// # Errors
    /// [`Error::Vote`] when the ballots contradict each other.
    pub fn tally(&self, ballots: &[Vec<u8>]) -> Result<Vec<u8>, Error> {
        Ok(codec::encode(&self.verdict(ballots, self.prepared("tally")?.step)?))
    }

    fn verdict(&self, ballots: &[Vec<u8>], step: Step) -> Result<Verdict, Error> {
        let leaves = (self.micro_batches(step), self.place()?.mesh.context);
        Ok(Verdict::of(ballots, step, leaves, self.divisor(), self.layout.blocks())?)
    }

    /// The update of the next step, unless it is skipped. Its learning rate is the schedule's factor.
    fn update(&self, verdict: &Verdict) -> Option<Update> {
        let is_spike = self.cursor.losses.is_spike(self.config.spikes, verdict);
        Some(Update {
            scale: verdict.scale(self.divisor()).filter(|_| verdict.updates() && !is_spike)?,
            lr: self.schedule.factor(verdict.step),
            number: self.progress()?.updates + 1,
            clip: clip::coefficient(verdict.grad_norm, self.config.training.max_norm),
            decay: true,
        })
    }

    /// Prepared(s) to Open(s+1), by the verdict of [`Self::tally`].
    ///
    /// # Errors
    /// When nothing is prepared or the verdict is on another step. If the device fails
    /// halfway, the rank is fresh.
    pub fn apply(&mut self, verdict: &[u8]) -> Result<StepReport, Error> {
        let _span = tracing::trace_span!(target: "profile", "compute", name = "apply").entered();
        let progress = self.prepared("apply")?;
        let Progress { step, updates, tokens, mut loss_chain, mut loss_scale } = progress;
        let verdict = Verdict::decode(verdict)?;
        if verdict.step != step {
            return Err(Error::OtherStep { prepared: step, given: verdict.step });
        }
        let update = self.update(&verdict);
        let mut is_ordinary = verdict.is_finite();
        if self.config.training.dtype == ComputePrecision::Float16 {
            is_ordinary |= verdict.loss.is_finite() && loss_scale.exponent > 0;
            loss_scale = loss_scale.after(verdict.is_finite());
        }
        loss_chain.append(verdict.loss);
        let progress = Progress {
            step: step.next(),
            updates: updates + u64::from(update.is_some()),
            tokens: tokens.saturating_add(verdict.tokens),
            loss_chain,
            loss_scale,
        };
        let (gradient, Directions { own, copies }) = self.gradient.take().unwrap_or_default();
        self.state.advance(progress, |tensors| {
            let Some(update) = update else { return Ok(()) };
            let direction = |elements: &_| direction(&own, elements);
            update::apply(&self.optimizers, update, &self.layout, tensors, &gradient, direction)
        })?;
        if let Some(update) = update {
            let layout = Arc::clone(&self.layout);
            let apply = update::of_copies(Arc::clone(&self.optimizers), update, layout, copies);
            let updated = self.state.store.spares.update(&self.layout, self.copy_threads, apply);
            updated.inspect_err(|_| self.state.store.clear())?;
        }
        self.cursor = self.next_cursor(&verdict, is_ordinary);
        Ok(StepReport {
            step: step.next(),
            loss: verdict.loss,
            max_loss: verdict.max_loss,
            grad_norm: verdict.grad_norm,
            lr: self.schedule.lr(step),
            tokens: verdict.tokens,
            reading: self.batches.as_ref().map(Batches::take_reading).unwrap_or_default(),
            update_skipped: update.is_none(),
            loss_scale: (self.config.training.dtype == ComputePrecision::Float16)
                .then_some(loss_scale),
        })
    }

    /// Prepared(s) to Open(s): drops the gradient.
    pub fn discard(&mut self) {
        self.gradient = None;
    }

    /// Gives up the communicators made of the generation's mesh: whoever waits in one
    /// of them learns that this rank is gone.
    pub fn leave(&mut self) {
        if let Some(parallel) = &mut self.parallel {
            parallel.disconnect();
        }
        self.state.forget_gathered();
    }

    /// What losses are divided by in the step after [`Self::position`].
    fn divisor(&self) -> f64 {
        let Progress { step, loss_scale, .. } = self.progress().unwrap_or_default();
        self.config.divisor(self.batch_size(step), loss_scale)
    }

    /// The shard that this rank's place asks for: all of it before it has one.
    pub(crate) fn target(&self) -> Shard {
        match &self.parallel {
            Some(parallel) => parallel.mesh.shard(parallel.rank as u32),
            None => Shard::WHOLE,
        }
    }

    pub(crate) fn check_mesh(&self, comm: &dyn Communicator) -> Result<(), Error> {
        let parallel = self.parallel.as_ref().ok_or(Error::NotEntered)?;
        let (rank, ranks) = (parallel.rank, parallel.mesh.ranks() as usize);
        if (comm.token(), comm.rank(), comm.size()) == (parallel.token, rank, ranks) {
            return Ok(());
        }
        let given = format!("{}, rank {} of {}", comm.token(), comm.rank(), comm.size());
        Err(Error::OtherMesh { entered: parallel.token, rank, ranks, given })
    }

    /// This rank's place in the generation entered.
    pub(crate) fn place(&self) -> Result<&ParallelContext, Error> {
        self.parallel.as_ref().ok_or(Error::NotEntered)
    }

    /// The part of the elements held for which this rank speaks, of all that hold
    /// them: with all ranks' parts everything is said once.
    pub(crate) fn spoken_for(&self) -> Result<Portion, Error> {
        let ParallelContext { mesh, rank, .. } = self.place()?;
        Ok(self.state.store.spoken_for(*mesh, *rank))
    }

    /// Zeros for the nodes of the norm tree that no rank holds; see [`Placement::vacant`].
    fn vacant_norms(&self) -> Result<Vec<(TreeNode, f64)>, Error> {
        let ParallelContext { mesh, rank, .. } = self.place()?;
        let vacant = self.placement.vacant(self.target()).into_iter();
        let vacant = vacant.filter(|_| mesh.copy(*rank as u32) == 0);
        let nodes =
            vacant.flat_map(|range| cover(self.layout.blocks_of(&range), self.layout.blocks()));
        Ok(nodes.map(|node| (node, 0.0)).collect())
    }

    /// The step of an open rank.
    pub(crate) fn open(&self, call: &'static str) -> Result<Step, Error> {
        let step = self.position().ok_or(Error::Fresh)?;
        if self.gradient.is_some() {
            return Err(Error::Position { call, needed: "open", step });
        }
        Ok(step)
    }

    fn prepared(&self, call: &'static str) -> Result<Progress, Error> {
        let progress = self.progress().ok_or(Error::Fresh)?;
        if self.gradient.is_none() {
            return Err(Error::Position { call, needed: "prepared", step: progress.step });
        }
        Ok(progress)
    }

    /// Gives up what the rank's place no longer asks for.
    pub(crate) fn settle(&mut self) -> Result<(), Error> {
        self.state.narrow(self.target())
    }

    /// Waits for the device and downloads the losses and norms, in one copy.
    fn ballot(
        &self,
        step: Step,
        gradient: &Sharded,
        outputs: Outputs,
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Ballot, Error> {
        let Outputs { losses, targets, consumed, tokens } = outputs;
        let device = self.config.device.torch();
        let (nodes, norms) = norm::partials(&self.layout, gradient, &self.spoken_for()?, device)?;
        let losses = Flat::concat(&losses, Kind::Double, device)?;
        let scalars = Flat::concat(&[norms, losses], Kind::Double, device)?;
        // ST-2: the gradient is complete only if every queued collective has succeeded.
        comm.synchronize(deadline)?;
        // PEER-1: this waits for compute, and so for the download of the partner's gradient.
        let scalars = scalars.to_device(tch::Device::Cpu)?;
        let (norms, losses) = scalars.values::<f64>().split_at(nodes.len());
        let norms =
            nodes.into_iter().zip(norms.iter().copied()).chain(self.vacant_norms()?).collect();
        let norms = norm::share(norms, self.layout.blocks(), comm, deadline)?;

        let counted = losses.iter().zip(&targets).filter(|(_, (_, count))| *count > 0);
        let means =
            counted.map(|(loss, (_, count))| (loss * self.divisor() / *count as f64) as f32);
        let max_loss = means.fold(0.0, f32::max);
        let (parallel, losses) = (self.place()?, losses.iter().map(|loss| *loss as f32));
        let losses = if parallel.strided {
            targets.iter().map(|&(index, _)| TreeNode { level: 0, index }).zip(losses).collect()
        } else {
            job_types::tree::partials(
                parallel.own().start,
                parallel.shares.total(),
                losses,
                |a, b| a + b,
            )
        };
        Ok(Ballot { step, norms, part: parallel.place.context, losses, max_loss, tokens, consumed })
    }
}
