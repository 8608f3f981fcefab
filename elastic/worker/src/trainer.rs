//! The engine behind the actors' trait.

#![allow(clippy::result_large_err, reason = "the engine's public error type")]

mod answers;
mod failure;
mod patience;

use std::{
    cell::Cell,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use actors::worker::{
    Applied, Connector, Monitor, Settings, Snapshot, Start, Trainer, TrainerError,
};
use anyhow::{Context as _, Result, anyhow};
use chat::Stop;
use common::error::describe;
use dcp::staging::Buffers;
use engine::{
    Device, Engine, all_reduce_in_one_hop, catch_out_of_memory, final_digests, flip_gradient_bits,
    gpu_without_cache, keep_weights_gathered, last_loss, recompute_activations,
    wide_attention_falls_back,
};
use hub::tokenizer::Tokenizer;
use job::{
    failure::FailureKind,
    gpu_reports::KernelCheck,
    measurements::Profile,
    report::{Digests, Usage},
};
use job_types::{
    NodeId, Step, Token,
    explosion::Rise,
    finish::FinalReport,
    health::Health,
    shard::{Shard, Source},
    shares::Shares,
};
use layouts::{
    cost::{Costs, Evaluation, Retreat},
    mesh::{Mesh, Parallel},
    peers::Policy,
    pipeline::Action,
    recompute::Recompute,
};
use memmap2::MmapMut;
use settings::Config;
use shards::{
    final_digests::{PartialHash, Request, TASK},
    policy::Context,
    transfer::all_gather,
};
use startup::{
    machine::{self, RankPlan},
    model::RemoteWeights,
};
use transport::collective::{self, Communicator, Gpu, HostMesh, Topology};

use self::{answers::Moment, failure::Cause, patience::Patience};
use crate::{
    bit_flips::BitFlips,
    cuda, dataset,
    engine_config::{engine_config, reduction, shape},
    generate::speak_until,
    out_of_memory,
    profile::Profiler,
};

/// What the sample at the end looks like.
const SAMPLE_TOKENS: usize = 240;
/// Larger models take too long over it, and may not fit one rank.
const SAMPLE_PARAMETERS: usize = 10_000_000;
const SAMPLE_TEMPERATURE: f64 = 0.8;

/// What a save maps besides its copy of the state, such as the stacks of its threads.
const SAVE_OVERHEAD: usize = 32 << 20;

/// So many NCCL start-ups in a row may fail without a lost peer before a rank gives up, if it
/// has no state to lose or no other node to blame.
const START_ATTEMPTS: u32 = 3;

/// An engine, once the global batch is known.
pub(crate) struct EngineTrainer {
    config: Config,
    checkpoint_folder: PathBuf,
    corpus: datasets::Corpus,
    /// What is asked of the mesh, as the job was founded with.
    parallel: Parallel,
    device: Device,
    engine: Option<Engine>,
    /// Memory for the copies that are saved.
    staging: Option<Buffers>,
    /// Address space for the first of them.
    reserve: Option<MmapMut>,
    /// The data ledger of this process (DATA-1).
    ledger: PathBuf,
    skipped_spike: bool,
    /// Bytes of memory of this machine.
    memory: u64,
    /// Floating-point operations in a second that the device can do.
    peak_flops: f64,
    profiler: Option<Profiler>,
    monitor: Option<Monitor>,
    /// See [`Trainer::final_checksums`].
    checksums: Option<[String; 2]>,
    partial_hash: PartialHash,
    /// The checksum of the final weights and their validation loss, for later generations.
    final_validation: Option<(u64, f64)>,
    patience: Patience,
    node: NodeId,
    mesh: Mesh,
    rank: usize,
    peers: Policy,
    bit_flips: BitFlips,
    failed_starts: u32,
    /// The cause of the fatal error that is being returned.
    cause: Cell<Cause>,
    /// The layout of this generation, once the ranks have agreed on it.
    layout: Option<(Costs, Evaluation)>,
    /// See [`Retreat::cap`].
    cap: Option<u64>,
    kernel_check: Option<KernelCheck>,
}

/// A snapshot whose download the checkpoint writer waits for.
struct Downloading(engine::PendingSnapshot);

impl Snapshot for Downloading {
    fn write(self: Box<Self>, stage: &Path, rank: u32) -> Result<dcp::ShardIndex, String> {
        let snapshot = self.0.wait().map_err(|error| error.to_string())?;
        snapshot.write(stage, rank).map_err(|error| error.to_string())
    }
}

/// Builds the trainer, and the engine as far as the global batch is known.
pub(crate) fn build(start: &Start) -> Result<(EngineTrainer, Settings)> {
    let config: Config = serde_json::from_str(&start.config)
        .context("the job's configuration does not fit this worker")?;
    out_of_memory::silence_panics();
    startup::machine::check_memory(&config, start.spec.min_nodes, 1)?;
    config.check_encryption()?;
    let corpus = dataset::open(&config)?;
    let device = cuda::device(config.elastic.device, start.slot).map_err(anyhow::Error::msg)?;
    let kernel_check = cuda::check_kernels(device, &config)?;
    let mut arithmetic = catch_out_of_memory(|| {
        engine::canary_digest(device, config.training.mixed_precision_param)
    })
    .map_err(|error| anyhow!(cuda::explain_first_use(error)))?;
    // Async TP rounds differently, which the canary's single rank cannot show.
    let has_tp = matches!(device, Device::Gpu(_)) && config.parallelism.tensor_parallel_degree > 1;
    arithmetic[0] ^= u8::from(has_tp && config.parallelism.enable_async_tensor_parallel);
    // So do LoRA's fused sums, which stored jobs may have begun without.
    let is_narrow =
        config.training.mixed_precision_param != settings::schema::ComputePrecision::Float32;
    let fuses_lora = matches!(device, Device::Gpu(_)) && is_narrow && config.uses_lora();
    arithmetic[0] ^= u8::from(fuses_lora) << 1;
    // So do the kernels that replace FlashAttention if it fails its check.
    let shape = shape(&config)?;
    let falls_back = catch_out_of_memory(|| {
        wide_attention_falls_back(device, config.training.mixed_precision_param, &shape)
    });
    arithmetic[1] ^= u8::from(falls_back?);
    let patience = Patience::new(&config, corpus.digest());
    let settings = Settings::new(&config, Digests { dataset: corpus.digest(), arithmetic })?;
    let folder = start.dump_folder.join("nodes").join(start.node.as_str()).join("ledger");
    let ledger = folder.join(format!("{}.jsonl", std::process::id()));
    let parallel = start.spec.parallel;
    let peak_flops =
        catch_out_of_memory(|| engine::peak_flops(device, config.training.mixed_precision_param))?;
    let profiler = Profiler::new(&config, &start.dump_folder);
    let mut trainer = EngineTrainer {
        peers: startup::machine::peer_policy(&config),
        config,
        checkpoint_folder: start.checkpoint_folder.clone(),
        corpus,
        parallel,
        device,
        engine: None,
        staging: None,
        reserve: None,
        ledger,
        skipped_spike: false,
        memory: machine::memory().unwrap_or(0),
        peak_flops,
        profiler,
        monitor: None,
        checksums: None,
        partial_hash: PartialHash::default(),
        final_validation: None,
        patience,
        node: start.node.clone(),
        mesh: Mesh::SOLO,
        rank: 0,
        bit_flips: BitFlips::from_environment(),
        failed_starts: 0,
        cause: Cell::default(),
        layout: None,
        cap: None,
        kernel_check,
    };
    if let Some(micro_batches) = start.spec.micro_batches {
        trainer.engine = Some(trainer.new_engine(micro_batches)?);
    }
    Ok((trainer, settings))
}

impl EngineTrainer {
    fn new_engine(&self, micro_batches: u32) -> Result<Engine> {
        let mut config = engine_config(&self.config, micro_batches, Some(&self.checkpoint_folder))?;
        config.parallelism.mesh = self.parallel;
        config.device = self.device;
        let mut engine = catch_out_of_memory(|| Engine::new(config))?;
        engine.use_corpus(self.corpus.clone());
        engine.skip_batches(&self.config.training.skip_batches.0);
        engine.keep_ledger(&unused(&self.ledger))?;
        Ok(engine)
    }

    fn engine(&mut self) -> Result<&mut Engine, TrainerError> {
        self.engine.as_mut().ok_or_else(|| TrainerError::Fatal("no generation was entered".into()))
    }

    /// Under a limit of the address space, the heap would keep all that a failed step has taken.
    /// This follows a step, so the attempt after a save does not lack the reserved memory.
    fn reserve_for_save(&mut self) {
        if let (Some((costs, _)), None, None) = (&self.layout, &self.staging, &self.reserve)
            && self.config.checkpoint.enable
        {
            let bytes = costs.model.run.staging_bytes(self.mesh) as usize + SAVE_OVERHEAD;
            self.reserve = MmapMut::map_anon(bytes).ok();
        }
    }

    fn usable_gpu_memory(&self) -> Result<Option<u64>, TrainerError> {
        self.device.usable_gpu_memory().map_err(|error| self.failed(error.into()))
    }

    /// Connects the process groups of the communicator that `world` returns.
    fn start_backend(
        &mut self,
        world: impl FnOnce(&Engine, Instant) -> Result<Box<dyn Communicator>, engine::Error>,
    ) -> Result<Box<dyn Communicator>, TrainerError> {
        let deadline = Instant::now() + self.config.init_timeout();
        let own = startup::machine::worker_node(&self.config, self.node.clone(), None).host(0);
        let connected = self.call(|engine| {
            let mut mesh = world(engine, deadline)?;
            if mesh.is_stream_ordered() {
                engine.locate(&mut *mesh, &own, deadline)?;
                engine.connect_groups(&mut *mesh, deadline)?;
            }
            Ok(mesh)
        });
        match &connected {
            Ok(_) => {
                self.failed_starts = 0;
                // A rank with state tries anyway, because a failed allocation gets that saved.
                if let (Some(usable), None) = (self.usable_gpu_memory()?, self.position()) {
                    startup::machine::check_usable_gpu_memory(&self.config, self.mesh, usable)
                        .map_err(fatal)?;
                }
            }
            Err(TrainerError::Collective(
                collective::Error::Aborted { .. } | collective::Error::Stuck { .. },
            )) => {}
            Err(TrainerError::Collective(error)) if error.peer().is_none() => {
                self.failed_starts += 1;
                let is_alone = self.mesh.ranks() <= self.config.elastic.nproc_per_node;
                if self.failed_starts >= START_ATTEMPTS && (is_alone || self.position().is_none()) {
                    return Err(TrainerError::Fatal(format!(
                        "NCCL failed to start {START_ATTEMPTS} times in a row: {error}; {}",
                        transport::collective::nccl_start_advice(is_alone)
                    )));
                }
            }
            Err(_) => {}
        }
        connected
    }

    /// Reports progress, and says whether the generation is over.
    fn abort_poll(&self) -> impl Fn() -> bool + use<> {
        let monitor = self.monitor.clone();
        move || {
            monitor.as_ref().inspect(|monitor| monitor.progress()).is_some_and(Monitor::is_aborted)
        }
    }

    /// Reads this rank's shard of the weights in a bucket that the job starts from.
    fn import(&mut self) -> Result<(), TrainerError> {
        let folder = dcp::Dir::at(&self.checkpoint_folder).map_err(|error| fatal(error.into()))?;
        // Any other source was copied to a checkpoint: other weights are no substitute.
        let Some(weights) = RemoteWeights::read(&folder).map_err(fatal)? else {
            let why = "what the job started from is damaged, and no checkpoint is left: start \
                       anew with --fresh";
            return Err(TrainerError::Fatal(why.into()));
        };
        let (config, abort) = (self.config.clone(), self.abort_poll());
        let imported = weights
            .with(&config, |model| self.call(|engine| engine.import(model, weights.url(), &abort)));
        imported.map_err(fatal)?
    }

    fn validation_batches(&self) -> Option<u64> {
        u64::try_from(self.config.validation.steps).ok()
    }
}

fn fatal(error: anyhow::Error) -> TrainerError {
    TrainerError::Fatal(describe(error))
}

fn sample(engine: &mut Engine, seed: u64) -> Option<String> {
    let tokenizer = Tokenizer::of_dataset(&engine.config().dataset).ok()??;
    let prompt = tokenizer.prompt("").ok()?;
    let stop = Stop::eos(&tokenizer);
    speak_until(
        engine,
        &tokenizer,
        &prompt,
        SAMPLE_TOKENS,
        (SAMPLE_TEMPERATURE, seed),
        (&stop, &|| false),
    )
    .ok()
}

/// Process ids come again.
fn unused(path: &Path) -> PathBuf {
    (0..)
        .map(|n| match n {
            0 => path.to_path_buf(),
            n => path.with_extension(format!("{n}.jsonl")),
        })
        .find(|path| !path.exists())
        .unwrap_or_else(|| path.to_path_buf())
}

impl Trainer for EngineTrainer {
    fn set_monitor(&mut self, monitor: Monitor) {
        self.monitor = Some(monitor);
    }

    fn schedule(&self) -> Vec<Action> {
        self.engine.as_ref().map(Engine::schedule).unwrap_or_default()
    }

    fn position(&self) -> Option<Step> {
        self.engine.as_ref()?.position()
    }

    fn shard(&self) -> Shard {
        self.engine.as_ref().and_then(Engine::shard).unwrap_or(Shard::WHOLE)
    }

    fn initialize(&mut self) -> Result<(), TrainerError> {
        if self.config.loads_weights()
            && !startup::model::starts_with_new_adapters(&self.config, &self.checkpoint_folder)
        {
            return self.import();
        }
        let abort = self.abort_poll();
        self.call(|engine| engine.initialize_abortable(&abort))
    }

    fn enter(
        &mut self,
        token: Token,
        rank: u32,
        width: u32,
        shares: &Shares,
    ) -> Result<(), TrainerError> {
        if self.engine.is_none() {
            self.engine = Some(self.new_engine(shares.total()).map_err(fatal)?);
        }
        (self.rank, self.layout) = (rank as usize, None);
        let mesh = self.parallel.of(self.config.sharding(), width, shares);
        if std::mem::replace(&mut self.mesh, mesh) != mesh {
            // The resharding may need it.
            self.reserve = None;
        }
        self.call(|engine| engine.enter(token, rank as usize, width, shares))
    }

    fn topology(&self) -> Topology {
        if self.device == Device::Host { Topology::Full } else { Topology::Sparse }
    }

    fn connect(&mut self, host: HostMesh) -> Result<Box<dyn Communicator>, TrainerError> {
        let (device, reduction) = (self.device, reduction(&self.config));
        self.start_backend(|_, deadline| Ok(engine::connect(device, reduction, host, deadline)?))
    }

    fn profile(&self) -> Option<Profile> {
        startup::machine::profile(
            &self.config,
            self.node.clone(),
            self.device.usable_gpu_memory().ok()?,
            Some(self.peak_flops),
        )
    }

    fn kernel_check(&self) -> Option<KernelCheck> {
        self.kernel_check.clone()
    }

    fn gpu_for_probe(&mut self) -> Option<Gpu> {
        gpu_without_cache(self.device)
    }

    fn connector(&self) -> Option<Connector> {
        let Device::Gpu(_) = self.device else { return None };
        let (connector, timeout) =
            (self.engine.as_ref().map(Engine::connector), self.config.init_timeout());
        Some(Arc::new(move |host, plan| match &connector {
            Some(connector) => connector.for_shares(plan.shares.as_ref()).connect(
                host,
                plan.width(),
                Instant::now() + timeout,
            ),
            None => Err(collective::Error::Refused { what: "the model is not built yet".into() }),
        }))
    }

    fn adopt(
        &mut self,
        mesh: Box<dyn Communicator>,
    ) -> Result<Box<dyn Communicator>, TrainerError> {
        self.start_backend(|engine, _| engine.free_previous_mesh().map(|()| mesh))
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
        let own = startup::machine::worker_node(
            &self.config,
            self.node.clone(),
            self.usable_gpu_memory()?,
        );
        let own = (own, self.cap);
        let all = self.call(|_| Ok(all_gather(mesh, &own, deadline)?))?;
        let (ranks, caps): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        let step = (self.mesh, self.engine()?.config().micro_batches());
        let ranks = (&ranks[..], caps.into_iter().flatten().min());
        let RankPlan { host, mut run, short_length, round, spare, layout } =
            startup::machine::rank_plan(&self.config, step, ranks, self.rank).map_err(fatal)?;
        self.layout = Some(layout);
        let nccl_deadline = Instant::now() + self.config.init_timeout();
        let (peers, is_auto) = (self.peers.clone(), self.config.recomputes_automatically());
        self.call(|engine| {
            engine.locate(mesh, &host, deadline)?;
            // Keys such as `training.enable_cpu_offload` are each node's own.
            let limit = (run.recompute != Recompute::Never).then_some(short_length);
            let own = (run.reshards, limit, spare);
            let all = all_gather(mesh, &own, deadline)?;
            run.reshards = all.iter().any(|(reshards, ..)| *reshards);
            keep_weights_gathered(engine, !run.reshards);
            if is_auto {
                let limit = all.iter().filter_map(|(_, limit, _)| *limit).min();
                let recomputes = limit.is_some();
                run.recompute = if recomputes { Recompute::Every(1) } else { Recompute::Never };
                recompute_activations(engine, recomputes, limit.unwrap_or(0));
            }
            if all.iter().any(|(.., spare)| *spare == 0) {
                all_reduce_in_one_hop(engine, mesh, nccl_deadline)?;
            }
            engine.group_micro_batches(mesh, run.clone(), round, deadline)?;
            engine.introduce_with(mesh, &host, &peers, deadline)?;
            engine.limit_rebalancing(mesh, run, spare, deadline)
        })
    }

    fn before_step(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<(), TrainerError> {
        let (flips, cx) = (self.bit_flips.poll(), &mut Context { comm: mesh, abort, deadline });
        flip_gradient_bits(self.engine()?, flips);
        let limit = self.config.training.max_non_finite_steps;
        self.call(|engine| shards::policy::before_step(engine, limit, cx))?
            .map_err(|diverged| self.diverged(diverged))?;
        self.judge_patience(cx)
    }

    fn stops_early(&self) -> bool {
        self.patience.has_run_out
    }

    fn check_integrity(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<(), TrainerError> {
        self.call(|engine| engine.check_integrity(mesh, abort, deadline))
    }

    fn failure_kind(&mut self) -> FailureKind {
        if let Cause::Kind(kind) = self.cause.get() { kind } else { FailureKind::Other }
    }

    fn retreat(&mut self) -> Option<Retreat> {
        let Cause::OutOfMemory { is_on_device } = self.cause.take() else { return None };
        let layout = if is_on_device { self.layout.as_ref() } else { None };
        let unchanged = Retreat { cap: self.cap, from: None };
        let mut retreat = layout.map_or(unchanged, |(costs, failed)| costs.retreat(failed));
        // Under the new cap, short micro-batches recompute their activations too.
        if let Some((costs, failed)) = layout
            && self.config.sft.enable
            && costs.short_length(failed) > 0
        {
            retreat.from = Some(failed.tradeoffs());
        }
        self.cap = retreat.cap;
        Some(retreat)
    }

    fn tokens_seen(&self) -> Option<u64> {
        Some(self.engine.as_ref()?.progress()?.tokens)
    }

    fn loss_rise(&self) -> Option<Rise> {
        self.engine.as_ref()?.loss_rise()
    }

    fn skipped_spike(&self) -> bool {
        self.skipped_spike
    }

    fn health(&self) -> Health {
        self.engine.as_ref().map(Engine::health).unwrap_or_default()
    }

    fn prepare(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Vec<u8>, TrainerError> {
        if let (Some(profiler), Some(step)) = (&self.profiler, self.position()) {
            profiler.begin(step.next().0);
        }
        let monitor = self.monitor.clone();
        let on_action = |action| monitor.iter().for_each(|monitor| monitor.begin(action));
        self.call(|engine| engine.prepare_observed(mesh, abort, &on_action, deadline))
    }

    fn tally(&self, ballots: &[Vec<u8>]) -> Result<Vec<u8>, TrainerError> {
        let engine = self.engine.as_ref();
        let engine = engine.ok_or_else(|| TrainerError::Fatal("nothing is prepared".into()))?;
        engine.tally(ballots).map_err(|error| self.failed(error))
    }

    fn apply(&mut self, verdict: &[u8]) -> Result<Applied, TrainerError> {
        let report = self.call(|engine| engine.apply(verdict))?;
        self.reserve_for_save();
        if let Some(profiler) = &self.profiler {
            profiler.end(report.step.0, self.rank);
        }
        let is_finite = report.loss.is_finite() && report.grad_norm.is_finite();
        self.skipped_spike = report.update_skipped && is_finite && report.tokens > 0;
        if self.skipped_spike {
            tracing::warn!(step = report.step.0, loss = report.loss, "no update: a spike");
        } else if let Some(scale) = report.loss_scale.filter(|_| report.update_skipped) {
            let (factor, overflows) = (scale.factor(), scale.overflows);
            tracing::warn!(
                step = report.step.0,
                overflows,
                "no update: overflow, loss scale {factor}"
            );
        } else if report.update_skipped {
            tracing::warn!(
                step = report.step.0,
                loss = report.loss,
                "no update: nothing finite to apply"
            );
        }
        let gpu = self.device.gpu_memory().map_err(|error| self.failed(error.into()))?;
        Ok(Applied {
            step: report.step,
            loss: report.loss,
            max_loss: report.max_loss,
            grad_norm: report.grad_norm as f32,
            learning_rate: report.lr as f32,
            tokens: report.tokens,
            usage: Usage {
                data_micros: u64::try_from(report.reading.as_micros()).unwrap_or(u64::MAX),
                memory: gpu.map_or_else(machine::most_used, |gpu| gpu.peak),
                memory_total: gpu.map_or(self.memory, |gpu| gpu.total),
                peak_flops: self.peak_flops,
            },
        })
    }

    fn discard(&mut self) {
        if let Some(engine) = &mut self.engine {
            engine.discard();
        }
    }

    fn leave(&mut self) {
        if let Some(engine) = &mut self.engine {
            engine.leave();
        }
        // The next generation has another share for this rank, or none.
        self.staging = None;
    }

    fn sync(
        &mut self,
        mesh: &mut dyn Communicator,
        sources: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<(), TrainerError> {
        self.call(|engine| engine.stage_sync(mesh, sources, receivers, deadline))
    }

    fn commit_sync(&mut self) -> Result<(), TrainerError> {
        self.call(Engine::commit_sync)
    }

    fn load(&mut self, checkpoint: &Path) -> Result<Step, TrainerError> {
        let abort = self.abort_poll();
        self.call(|engine| engine.load_abortable(checkpoint, &abort))
    }

    fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, TrainerError> {
        self.reserve = None;
        self.engine()?.note_save();
        let engine = self.engine.as_mut();
        let engine =
            engine.ok_or_else(|| TrainerError::Fatal("there is nothing to save".into()))?;
        let pending = catch_out_of_memory(|| engine.start_snapshot(&mut self.staging));
        Ok(Box::new(Downloading(pending.map_err(|error| self.failed(error))?)))
    }

    fn validate(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Option<f64>, TrainerError> {
        let batches = self.validation_batches();
        let rank = mesh.rank();
        let loss = self.call(|engine| engine.evaluate(mesh, batches, abort, deadline))?;
        let step = self.step()?;
        self.patience.latest = Some((step, loss));
        if step == Step(0) {
            self.record_answers(Moment::Before, &mut Context { comm: mesh, abort, deadline })?;
        }
        Ok((rank == 0).then_some(loss))
    }

    fn finish(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<FinalReport, TrainerError> {
        let batches = self.validation_batches();
        let mut validated = self.final_validation;
        let mut partial = self.partial_hash.clone();
        let (monitor, kind) = (self.monitor.clone(), self.config.elastic.final_digest);
        let validate =
            self.config.validation.enable.then_some(|of: &mut Engine, cx: &mut Context| {
                let weights = of.checksums(cx.comm, cx.abort, cx.deadline)?.weights;
                let mut known = all_gather(cx.comm, &validated, cx.deadline)?.into_iter().flatten();
                let loss = match known.find(|(checksum, _)| *checksum == weights) {
                    Some((_, loss)) => loss,
                    None => Monitor::validating(monitor.as_ref(), || {
                        of.evaluate(cx.comm, batches, cx.abort, cx.deadline)
                    })?,
                };
                validated = Some((weights, loss));
                Ok(loss)
            });
        let checksums = kind.is_checksum(self.engine()?.layout().parameter_count());
        let progress =
            |done, total| monitor.iter().for_each(|of| of.task_progress(TASK, done, total));
        let request = Request::new(kind.has_sha256(), checksums, &progress);
        let digests =
            |of: &mut Engine, cx: &mut Context| final_digests(of, &request, &mut partial, cx);
        let loss = last_loss(self.engine()?).unwrap_or(f32::NAN);
        let cx = &mut Context { comm: mesh, abort, deadline };
        let finished =
            self.call(|engine| shards::policy::finish(engine, loss, validate, digests, cx));
        self.final_validation = validated;
        self.partial_hash = partial;
        let (mut report, checksums) = finished?.map_err(|diverged| self.diverged(diverged))?;
        self.checksums = checksums;
        self.record_answers(Moment::After, &mut Context { comm: mesh, abort, deadline })?;
        if !self.config.sft.enable && self.engine()?.parameter_count() <= SAMPLE_PARAMETERS {
            // Text needs the whole model.
            self.call(|engine| engine.gather(mesh, deadline))?;
            let seed = self.config.training.seed;
            if mesh.rank() == 0 {
                // The run is as good without a sample, whatever is wrong with the tokenizer.
                let engine = self.engine()?;
                let text = catch_out_of_memory(|| Ok::<_, engine::Error>(sample(engine, seed)));
                report.sample = text.ok().flatten().unwrap_or_default().trim().into();
            }
        }
        Ok(report)
    }

    fn final_checksums(&self) -> Option<[String; 2]> {
        self.checksums.clone()
    }
}
