//! `gpu-rank SOCKET...`: the ranks of a test. Rank N uses GPU N, and executes the requests from the
//! Nth Unix socket until it is closed.

mod double;
mod fused;
mod kernels;
mod process;
mod zero_llama;

use std::{
    cell::Cell,
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    os::unix::net::UnixStream,
    sync::{Mutex, mpsc::channel},
    time::{Duration, Instant},
};

use dcp::staging::Buffers;
use engine::{Config, Device, Engine, PendingSnapshot};
use gpu_tests::protocol::{Options, Reply, Request, mesh};
use job_types::{Era, Generation, JobId, NodeId, Token, shares::Shares};
use layouts::{estimate::Estimator, model::Footprint, peers::Host};
use serde_json::{Value, json};
use settings::schema::Algorithm;
use transport::collective::{AbortHandle, Communicator, Listener, MeshSpec, Recorder, Reduction};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const BALLOT_LIMIT: usize = 1 << 20;

/// The abort handle of the current generation.
static ABORT: Mutex<Option<AbortHandle>> = Mutex::new(None);

fn main() -> Result<()> {
    let sockets = std::env::args().skip(1).map(UnixStream::connect);
    let sockets = sockets.collect::<std::io::Result<Vec<_>>>()?;
    engine::keep_memory();
    engine::load_cuda()?;
    zero_llama::register();
    // SAFETY: loading the libraries starts no thread, and does not initialize CUDA.
    let (index, mut socket) = unsafe { process::fork_each(sockets) }?;
    if gpu_tests::machine::is_simulated() {
        // Creates the counter file.
        double::reset_peak()?;
    }
    let listener = Listener::bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
    let input = BufReader::new(socket.try_clone()?);
    let mut reply = |reply: Reply| socket.write_all(format!("{}\n", json!(reply)).as_bytes());
    reply(Ok(json!((std::process::id(), listener.local_addr()))))?;

    let (sender, requests) = channel();
    std::thread::spawn(move || {
        for line in input.lines().map_while(std::io::Result::ok) {
            match serde_json::from_str(&line).expect("a request") {
                Request::Abort => abort(),
                request => sender.send(request).expect("the main thread is running"),
            }
        }
        process::exit();
    });
    let mut rank = Rank { index, ..Rank::default() };
    for request in requests {
        reply(rank.execute(request, &listener).map_err(|error| error.to_string()))?;
    }
    Ok(())
}

fn abort() {
    if let Some(handle) = &*ABORT.lock().expect("no thread has panicked") {
        handle.abort("another rank failed");
    }
}

/// Later than the test's own timeout, so that no deadline rescues a stuck rank.
fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(600)
}

/// The engine polls for an abort before each pass.
fn passes(engine: &mut Engine, comm: &mut dyn Communicator, count: u32) -> Result<()> {
    let (began, polls) = (Cell::new(false), Cell::new(0));
    let abort = || began.get() && polls.replace(polls.get() + 1) >= count;
    match engine.prepare_observed(comm, &abort, &|_| began.set(true), deadline()) {
        Err(error) if error.is_abort() => Ok(()),
        Err(error) => Err(error.into()),
        Ok(_) => Err("the step has fewer passes".into()),
    }
}

#[derive(Default)]
struct Rank {
    index: usize,
    engine: Option<Engine>,
    comm: Option<Box<dyn Communicator>>,
    reduction: Reduction,
    async_tensor_parallel: bool,
    recorder: Recorder,
    verdict: Vec<u8>,
    staging: Option<Buffers>,
    saving: Option<PendingSnapshot>,
}

impl Rank {
    fn execute(&mut self, request: Request, listener: &Listener) -> Result<Value> {
        let engine = self.engine.as_mut().ok_or("no engine was created");
        let comm = self.comm.as_deref_mut().ok_or("no generation was joined");
        match request {
            Request::Create(config, settings, options) => {
                let settings::Config { optimizer, lr_scheduler, .. } = *settings;
                self.create(Config { optimizer, lr_scheduler, ..*config }, options)?;
            }
            Request::AsyncTensorParallel(enabled) => self.async_tensor_parallel = enabled,
            Request::Join(generation, addresses) => self.join(listener, generation, addresses)?,
            Request::CheckKernels => {
                return Ok(json!(engine::check_kernels(self.index, true, true)?));
            }
            Request::Initialize => engine?.initialize(),
            Request::Sync(from, to) => engine?.sync(comm?, &from, &to, deadline())?,
            Request::Protect => {
                let (engine, comm, machine) = (engine?, comm?, format!("n{}", self.index));
                let host =
                    Host { node: NodeId::new(&machine)?, domain: None, machine, capacity: 2 };
                engine.introduce(comm, &host, deadline())?;
                engine.before_step(comm, &|| false, deadline())?;
            }
            Request::Arrange(on_node, most) => arrange(engine?, comm?, on_node, most)?,
            Request::Passes(count) => passes(engine?, comm?, count)?,
            Request::Vote => {
                let (engine, comm) = (engine?, comm?);
                let ballot = engine.prepare(comm, &|| false, deadline())?;
                let ballots = comm.all_gather_bytes(&ballot, BALLOT_LIMIT, deadline())?;
                self.verdict = engine.tally(&ballots)?;
            }
            Request::Apply => return Ok(json!(engine?.apply(&self.verdict)?.loss)),
            Request::Snapshot => {
                self.saving = None;
                self.saving = Some(engine?.start_snapshot(&mut self.staging)?);
            }
            Request::Digests => return Ok(json!(engine?.digests(comm?, deadline())?)),
            Request::HostTensorBytes => return Ok(json!(self.recorder.host_tensor_bytes())),
            Request::Abort => abort(),
            Request::Leave => self.leave(),
            Request::Destroy => self.destroy(),
            Request::CompareKernels(length) => return kernels::compare(self.index, length),
            Request::CheckFused(group) => fused::check(self.index, &group)?,
            Request::Inject(fault) => double::inject(&fault)?,
            Request::IgnoreWait(nth) => double::ignore_wait(nth)?,
            Request::ResetPeak => double::reset_peak()?,
        }
        Ok(Value::Null)
    }

    fn create(&mut self, mut config: Config, wanted: Options) -> Result<()> {
        self.destroy();
        if let Device::Gpu(gpu) = &mut config.device {
            *gpu = self.index;
        }
        self.reduction = if wanted.fast { Reduction::Fast } else { Reduction::Ordered };
        config.reduction = self.reduction;
        config.async_tensor_parallel = self.async_tensor_parallel;
        config.cpu_offload = wanted.cpu_offload;
        config.pinned_staging = wanted.pinned_staging;
        if wanted.muon {
            config.optimizer.name = Algorithm::Muon;
        }
        config.z_loss = wanted.z_loss;
        config.bfloat16_sums = wanted.bfloat16_sums;
        self.engine = Some(Engine::new(config)?);
        Ok(())
    }

    fn join(&mut self, listener: &Listener, number: u64, addresses: Vec<SocketAddr>) -> Result<()> {
        let engine = self.engine.as_mut().ok_or("no engine was created")?;
        let (config, generation) = (engine.config(), Generation(number));
        let mesh = mesh(config, addresses.len());
        let token = Token { job: JobId(Default::default()), era: Era(1), generation };
        let spec = MeshSpec { token, key: [1; 32], rank: self.index, addresses };
        let abort = AbortHandle::new()?;
        *ABORT.lock()? = Some(abort.clone());
        let host = listener.connect(spec, deadline(), &abort)?;
        self.recorder = host.recorder().clone();
        self.comm = Some(engine::connect(config.device, self.reduction, host, deadline())?);
        let shares = Shares::even(config.micro_batches(), mesh.degree());
        Ok(engine.enter(token, self.index, mesh.width(), &shares)?)
    }

    fn leave(&mut self) {
        if let Some(engine) = &mut self.engine {
            engine.leave();
        }
        (self.saving, self.staging, self.comm) = (None, None, None);
    }

    fn destroy(&mut self) {
        self.leave();
        self.engine = None;
    }
}

fn arrange(
    engine: &mut Engine,
    comm: &mut dyn Communicator,
    on_node: usize,
    most: u32,
) -> Result<()> {
    let node = NodeId::new(format!("n{}", comm.rank() / on_node))?;
    let host = Host { node, domain: None, machine: String::new(), capacity: 0 };
    engine.locate(comm, &host, deadline())?;
    engine.connect_groups(comm, deadline())?;
    // Memory is unlimited, so any model's cost will do.
    let config = engine.config();
    let run = Estimator {
        model: Footprint::of(&engine::model::Shape::default().outline()?),
        seq_len: 1,
        local_batch: 1,
        micro_batches: config.micro_batches(),
        compute_bytes: 2,
        sharding: config.sharding,
        schedule: config.parallelism.schedule,
        chunks: 1,
        deal: config.parallelism.deal.clone(),
        recompute: config.training.activation_checkpoint,
        reshards: true,
        node: on_node as u32,
        bfloat16_sums: false,
    };
    Ok(engine.group_micro_batches(comm, run, (most, u64::MAX), deadline())?)
}
