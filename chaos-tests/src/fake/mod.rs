//! A trainer whose state is a few thousand numbers (TRAJ-1).
//!
//! It does what training does as far as faults can tell: a gradient per
//! micro-batch that depends on weights, seed and step, the sum in tree order over
//! the mesh, a vote whose verdict every rank checks, moments, a chain of losses,
//! sharded checkpoints and live transfer. A wrong weight anywhere changes every
//! digest after it. Time passes by sleeping, so many ranks fit on few cores.
//!
//! `ELASTIC_FAKE_PACE` is a file with the time that a micro-batch takes,
//! `ELASTIC_FAKE_LOAD_MICROS` the time until a checkpoint is read,
//! `ELASTIC_FAKE_SAVE_MICROS` what it takes to write a share of one,
//! `ELASTIC_FAKE_PROCESSOR` the kind of processor that is played, and [`TRAPS`] names
//! where to die.

mod arithmetic;
mod background;
mod checkpoint;
mod loader;
mod sparse;
mod traps;

use std::{
    fs,
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

use actors::worker::{
    Applied, Connector, Factory, Monitor, Settings, Snapshot, Start, Trainer, TrainerError,
};
use job::{failure::FailureKind, report::Digests};
use job_types::{
    Step, Token, codec,
    divergence::Divergence,
    finish::FinalReport,
    shard::{Shard, Source},
    shares::Shares,
    tokens::{HEADER_BYTES, TRAIN_FILE},
};
use layouts::{
    Sharding,
    pipeline::{Action, Pass},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use transport::collective::{Communicator, Topology, View, ViewMut};

pub use arithmetic::State;
use arithmetic::{Sum, hash};
pub use background::{CONNECT_FAILS, CONNECT_GATE};
pub use loader::BUG;
use settings::{Config, schema::AsyncMode};
pub use traps::{HANG, PANIC, Point, TRAPS};

/// Environment variable with a file that holds the time of a micro-batch in
/// microseconds. Each one looks: what a test has nothing more to do to may hurry.
pub const PACE: &str = "ELASTIC_FAKE_PACE";

/// Environment variable with the time before a checkpoint is read in microseconds.
pub const LOAD_MICROS: &str = "ELASTIC_FAKE_LOAD_MICROS";
/// Environment variable that names the kind of processor that is played.
pub const PROCESSOR: &str = "ELASTIC_FAKE_PROCESSOR";
/// Environment variable with the time of writing a checkpoint in microseconds.
pub const SAVE_MICROS: &str = "ELASTIC_FAKE_SAVE_MICROS";

/// Environment variable that makes the host mesh sparse, as it is beside NCCL.
pub const SPARSE: &str = "ELASTIC_FAKE_SPARSE";

/// Environment variable with what follows the first save: `stop` ends training at the saved step,
/// and `diverge` reports a divergence a few steps later.
pub const AFTER_SAVE: &str = "ELASTIC_FAKE_AFTER_SAVE";

/// Builds the trainer of a `fake-worker` process.
#[derive(Clone, Copy, Debug, Default)]
pub struct FakeFactory;

impl Factory for FakeFactory {
    fn build(
        self,
        start: &Start,
    ) -> Result<(Box<dyn Trainer>, Settings), actors::worker::BuildError> {
        let config: Config = serde_json::from_str(&start.config)
            .map_err(|error| format!("the job's configuration does not fit: {error}"))?;
        if config.sharding() != Sharding::Replicated {
            return Err("the fake trainer keeps whole replicas: parallelism.sharding = none".into());
        }
        let timeouts = config.timeouts().map_err(|error| error.to_string())?;
        let settings = Settings {
            digests: digests(&config.training.dataset_path),
            checkpoint_interval: config.checkpoint.interval,
            checkpoint_first: config.checkpoint.enable_first_step_checkpoint,
            checkpoint_async: config.checkpoint.async_mode != AsyncMode::Disabled,
            validation_freq: 0,
            step: timeouts.step,
            connect: timeouts.connect,
            fence: timeouts.fence,
        };
        let trainer = FakeTrainer {
            seed: config.training.seed,
            loader: loader::Loader::new(start)?,
            pace: std::env::var_os(PACE).map(PathBuf::from),
            loading: duration(LOAD_MICROS)?,
            save: duration(SAVE_MICROS)?,
            after_save: std::env::var(AFTER_SAVE).unwrap_or_default(),
            saved: None,
            divergence: None,
            state: None,
            prepared: None,
            place: None,
            monitor: None,
            loss: f32::NAN,
        };
        Ok((Box::new(trainer), settings))
    }
}

/// The dataset's digest as the engine takes it, and that of a processor.
fn digests(dataset: &str) -> Digests {
    let mut header = fs::read(Path::new(dataset).join(TRAIN_FILE)).unwrap_or_default();
    header.truncate(HEADER_BYTES);
    let processor = std::env::var(PROCESSOR).unwrap_or_default();
    Digests { dataset: Sha256::digest(header).into(), arithmetic: Sha256::digest(processor).into() }
}

/// One rank.
#[derive(Debug)]
struct FakeTrainer {
    seed: u64,
    loader: loader::Loader,
    pace: Option<PathBuf>,
    loading: Duration,
    save: Duration,
    after_save: String,
    /// The step of the latest snapshot.
    saved: Option<u64>,
    divergence: Option<Divergence>,
    state: Option<State>,
    prepared: Option<Sum>,
    place: Option<(u32, Shares)>,
    monitor: Option<Monitor>,
    loss: f32,
}

/// What a rank brings to the vote on a step.
#[derive(Serialize, Deserialize)]
struct Ballot {
    step: u64,
    micro_batches: (u32, u32),
    sum: u64,
}

/// What all ranks conclude from the ballots.
#[derive(Serialize, Deserialize)]
struct Verdict {
    step: u64,
    loss: f32,
}

impl FakeTrainer {
    fn state(&self) -> Result<&State, TrainerError> {
        self.state.as_ref().ok_or_else(|| fatal("there is no state to train"))
    }

    fn micro_batch(&self) -> Duration {
        let text = self.pace.as_ref().and_then(|path| fs::read_to_string(path).ok());
        Duration::from_micros(text.and_then(|text| text.trim().parse().ok()).unwrap_or(0))
    }

    fn place(&self) -> Result<(u32, Shares), TrainerError> {
        self.place.clone().ok_or_else(|| fatal("no generation was entered"))
    }
}

fn duration(variable: &str) -> Result<Duration, String> {
    let micros = std::env::var(variable).unwrap_or_else(|_| "0".into());
    let number = micros.parse().map_err(|_| format!("{variable}={micros} is no number"))?;
    Ok(Duration::from_micros(number))
}

fn fatal(why: impl Into<String>) -> TrainerError {
    TrainerError::Fatal(why.into())
}

fn forward(micro_batch: u32) -> Action {
    Action { pass: Pass::Forward, chunk: 0, micro_batch }
}

impl Trainer for FakeTrainer {
    fn set_monitor(&mut self, monitor: Monitor) {
        self.monitor = Some(monitor);
    }

    fn schedule(&self) -> Vec<Action> {
        self.place
            .iter()
            .flat_map(|(rank, shares)| shares.of(*rank as usize))
            .map(forward)
            .collect()
    }

    fn position(&self) -> Option<Step> {
        self.state.as_ref().map(|state| Step(state.step))
    }

    fn shard(&self) -> Shard {
        Point::Sealing.pass();
        Shard::WHOLE
    }

    fn initialize(&mut self) -> Result<(), TrainerError> {
        self.state = Some(State::initial(self.seed));
        Ok(())
    }

    fn enter(
        &mut self,
        token: Token,
        rank: u32,
        _: u32,
        shares: &Shares,
    ) -> Result<(), TrainerError> {
        self.loader.enter(token, rank);
        self.prepared = None;
        self.place = Some((rank, shares.clone()));
        Ok(())
    }

    fn connector(&self) -> Option<Connector> {
        background::connector()
    }

    fn topology(&self) -> Topology {
        if std::env::var_os(SPARSE).is_some() { Topology::Sparse } else { Topology::Full }
    }

    fn stops_early(&self) -> bool {
        self.after_save == "stop" && self.saved.is_some()
    }

    fn failure_kind(&mut self) -> FailureKind {
        self.divergence.map_or(FailureKind::Other, FailureKind::Diverged)
    }

    fn prepare(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Vec<u8>, TrainerError> {
        let (rank, shares) = self.place()?;
        let state = self.state()?;
        if self.after_save == "diverge" && self.saved.is_some_and(|saved| state.step > saved + 20) {
            let step = Step(state.step);
            let divergence = self.divergence.insert(Divergence { first: step, last: step });
            return Err(fatal(divergence.to_string()));
        }
        let own = shares.of(rank as usize);
        let mut leaves = Vec::with_capacity(own.len());
        for micro_batch in own.clone() {
            self.monitor.iter().for_each(|monitor| monitor.begin(forward(micro_batch)));
            sleep(self.micro_batch());
            Point::Open.pass();
            if abort() {
                return Err(TrainerError::Aborted);
            }
            leaves.push(state.gradient(self.seed, self.loader.read(state.step, micro_batch)));
        }
        let pieces: Vec<Vec<f32>> = shares
            .pieces(rank as usize)
            .into_iter()
            .map(|node| arithmetic::partial(node, shares.total(), own.start, &leaves))
            .collect();
        let mut sum = Sum::empty();
        if self.topology() == Topology::Sparse {
            sparse::all_reduce(mesh, &shares, &pieces, sum.as_mut(), deadline)?;
        } else {
            let pieces: Vec<View> = pieces.iter().map(View::from).collect();
            mesh.all_reduce_tree(&shares, &pieces, ViewMut::of(sum.as_mut()), deadline)?;
        }
        let ballot =
            Ballot { step: state.step, micro_batches: (own.start, own.end), sum: sum.digest() };
        self.prepared = Some(sum);
        Ok(codec::encode(&ballot))
    }

    fn tally(&self, ballots: &[Vec<u8>]) -> Result<Vec<u8>, TrainerError> {
        Point::Prepared.pass();
        let (_, shares) = self.place()?;
        let sum = self.prepared.as_ref().ok_or_else(|| fatal("nothing is prepared"))?;
        let digest = sum.digest();
        let step = self.state()?.step;
        let mut next = 0;
        for (rank, ballot) in ballots.iter().enumerate() {
            let ballot: Ballot = codec::decode(ballot).map_err(|error| fatal(error.to_string()))?;
            // DATA-2: every micro-batch once, in rank order.
            if ballot.step != step || ballot.micro_batches.0 != next || ballot.sum != digest {
                return Err(fatal(format!(
                    "rank {rank} votes on step {} with micro-batches {:?} and another sum than \
                     this rank on step {step} from micro-batch {next} on",
                    ballot.step, ballot.micro_batches
                )));
            }
            next = ballot.micro_batches.1;
        }
        if next != shares.total() {
            return Err(fatal(format!("{next} of {} micro-batches were computed", shares.total())));
        }
        Ok(codec::encode(&Verdict { step, loss: sum.loss(shares.total()) }))
    }

    fn apply(&mut self, verdict: &[u8]) -> Result<Applied, TrainerError> {
        let Verdict { step, loss } =
            codec::decode(verdict).map_err(|error| fatal(error.to_string()))?;
        let (_, shares) = self.place()?;
        let sum = self.prepared.take().ok_or_else(|| fatal("nothing is prepared"))?;
        let state = self.state.as_mut().ok_or_else(|| fatal("there is no state to train"))?;
        if step != state.step {
            return Err(fatal(format!("a verdict on step {step} for the state of {}", state.step)));
        }
        let grad_norm = state.apply(&sum, shares.total());
        self.loss = loss;
        let tokens = u64::from(shares.total());
        let (step, learning_rate, usage) = (Step(state.step), State::RATE, Default::default());
        Ok(Applied { step, loss, max_loss: loss, grad_norm, learning_rate, tokens, usage })
    }

    fn discard(&mut self) {
        self.prepared = None;
    }

    fn sync(
        &mut self,
        mesh: &mut dyn Communicator,
        sources: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<(), TrainerError> {
        self.prepared = None;
        if receivers.is_empty() {
            return Ok(());
        }
        match receivers.contains(&(mesh.rank() as u32)) {
            true => Point::Growing.pass(),
            false => Point::Giving.pass(),
        }
        let donor = sources.first().ok_or_else(|| fatal("the seal names no source"))?.rank as usize;
        let mut bytes = match (&self.state, mesh.rank() == donor) {
            (Some(state), true) => codec::encode(state),
            (None, true) => return Err(fatal("this rank is a source without state")),
            (_, false) => vec![0; State::encoded_len()],
        };
        let mut digest = hash(&bytes);
        mesh.broadcast(donor, ViewMut::of(&mut bytes), deadline)?;
        mesh.broadcast(donor, ViewMut::of(&mut digest), deadline)?;
        if hash(&bytes) != digest {
            return Err(fatal(format!("the state from rank {donor} arrived damaged")));
        }
        if receivers.contains(&(mesh.rank() as u32)) {
            let state = codec::decode(&bytes).map_err(|error| fatal(error.to_string()))?;
            self.state = Some(state);
        } else if self.state.as_ref().is_some_and(|own| codec::encode(own) != bytes) {
            return Err(fatal(format!(
                "this rank and rank {donor} hold different states (TRAJ-1)"
            )));
        }
        Ok(())
    }

    fn load(&mut self, folder: &Path) -> Result<Step, TrainerError> {
        self.prepared = None;
        sleep(self.loading);
        Point::Loading.pass();
        let state = checkpoint::load(folder)?;
        let step = Step(state.step);
        self.state = Some(state);
        Ok(step)
    }

    fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, TrainerError> {
        let (_, shares) = self.place()?;
        let state = self.state()?.clone();
        self.saved = Some(state.step);
        Ok(Box::new(checkpoint::Copied { state, ranks: shares.ranks() as u64, time: self.save }))
    }

    fn validate(
        &mut self,
        mesh: &mut dyn Communicator,
        _: &dyn Fn() -> bool,
        _: Instant,
    ) -> Result<Option<f64>, TrainerError> {
        Ok((mesh.rank() == 0).then_some(f64::from(self.loss)))
    }

    fn finish(
        &mut self,
        mesh: &mut dyn Communicator,
        _: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<FinalReport, TrainerError> {
        let state = self.state()?;
        let mut weights = Sha256::new();
        weights.update(State::bytes(&state.weights));
        let own = codec::encode(state);
        // TRAJ-1: every replica, not only the one that reports.
        for (rank, theirs) in mesh.all_gather_bytes(&hash(&own), 32, deadline)?.iter().enumerate() {
            if theirs[..] != hash(&own) {
                return Err(fatal(format!("rank {rank} ended with another state (TRAJ-1)")));
            }
        }
        Ok(FinalReport {
            step: Step(state.step),
            loss: self.loss,
            validation_loss: None,
            weights_sha256: hex::encode(weights.finalize()),
            state_sha256: hex::encode(hash(&own)),
            loss_sha256: hex::encode(state.losses),
            sample: String::new(),
        })
    }
}
