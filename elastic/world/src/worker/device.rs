//! A simulated GPU, which runs each operation of the real worker protocol as a sequence of parts:
//! local work and collectives. `w` is a worker's index, `drive` passes an input to its protocol,
//! and `confused` reports a violation of the protocol. A worker's `at` is its place in the current
//! mesh, and its `lineage` is the generation in which it reached its state.

use std::{collections::VecDeque, time::Duration};

use actors::worker::{
    Applied,
    protocol::{Failure, Operation, Output, Sample, SaveId, io::Input},
};
use job::{activity::Phase, plan::Restore, report::Usage};
use job_types::{Step, finish::FinalReport, shard::Shard};

use super::{
    Happening, History, Micros, Place, World, WriteState, background::Background, mesh::What,
    shards::Shards,
};
use crate::{
    worker_errors::WorkerError,
    world::{Event, Seen},
};

/// How often a micro-batch checks the abort flag: between model blocks, forward and backward.
const POLLS_PER_MICRO_BATCH: Micros = 64;

#[derive(Debug, Default)]
pub(crate) struct Device {
    /// An injected fault: the current or next local work never ends.
    pub(crate) hangs: bool,
    /// An injected fault: reading samples fails.
    pub(crate) has_no_data: bool,
    pub(crate) memory_fault: Option<super::MemoryFault>,
    /// Whether its generation trains, or only saves.
    pub(super) trains: bool,
    pub(super) built: bool,
    /// Identifies the current wait. A scheduled event with an older ticket is ignored.
    pub(super) ticket: u64,
    /// The running operation, and when it began.
    running: Option<(Operation, Micros)>,
    parts: VecDeque<Part>,
    pub(crate) aborted: bool,
    pub(super) shards: Shards,
    /// When its latest write of a checkpoint ends, and how long it takes.
    pub(crate) writes_until: Micros,
    pub(super) write_time: Micros,
    pub(super) writes: Vec<(SaveId, WriteState)>,
    pub(super) background: Option<Background>,
    /// Its backend starts from communicators that were created in the background.
    adopts: bool,
}

#[derive(Clone, Copy, Debug)]
enum Part {
    /// Work that cannot be aborted.
    Atomic(Phase),
    /// Work that polls the abort flag, as a real worker does between the blocks of a model.
    Blocks(Phase),
    Collective(What),
    /// A CUDA call behind a collective that a peer never starts. Only an abort ends it.
    Stuck,
}

impl Device {
    pub(super) fn end_write(&mut self, state: WriteState) {
        self.writes.last_mut().into_iter().for_each(|write| write.1 = state);
    }

    pub(super) fn is_writing(&self, save: &SaveId) -> bool {
        self.writes.last().is_some_and(|(latest, state)| {
            *state == WriteState::Running && latest.staging_name() == save.staging_name()
        })
    }

    /// A hang never affects `Connecting`, which has timeouts of its own.
    fn is_hung(&self) -> bool {
        match self.parts.front() {
            Some(Part::Atomic(it) | Part::Blocks(it)) => self.hangs && *it != Phase::Connecting,
            _ => false,
        }
    }
}

impl World {
    /// Draws the duration of a phase on one rank.
    pub(crate) fn length(&mut self, phase: Phase) -> Micros {
        if let Some(length) = self.exact.get(&phase) {
            return *length;
        }
        let (shortest, longest) = match (self.phases.get(&phase), phase) {
            (Some(longest), _) => (longest / 8, *longest),
            (_, Phase::Starting) => (50_000, 400_000),
            (_, Phase::Computing) => (self.settings.step_micros / 2, self.settings.step_micros),
            (_, Phase::Initializing | Phase::Loading) => (1_000, 100_000),
            (_, Phase::Applying) => (0, 30_000),
            (_, Phase::Saving) => (5_000, 300_000),
            _ => (0, 2_000),
        };
        self.random.range(shortest, longest)
    }

    /// The interval at which work shows progress. It is long, as with a large model block.
    fn block_time(&self) -> Micros {
        self.step_limit() / 3
    }

    /// The progress counters that the worker's hang detection reads.
    pub(super) fn sample(&self, w: usize) -> Sample {
        let device = &self.workers[w].device;
        let in_collective = matches!(device.parts.front(), Some(Part::Collective(_) | Part::Stuck));
        let is_computing =
            !device.built || !(device.parts.is_empty() || in_collective || device.is_hung());
        let blocks = if device.is_hung() { 0 } else { self.now / self.block_time() };
        Sample {
            compute: if is_computing { blocks } else { 0 },
            storage: blocks,
            in_collective,
            lazy_backend: false,
        }
    }

    /// Changes while the worker's upload advances.
    pub(super) fn write_count(&self, w: usize) -> u64 {
        let device = &self.workers[w].device;
        let is_uploading = matches!(device.writes.last(), Some((_, WriteState::Running)))
            && self.now >= self.nodes[self.workers[w].node].folder_hangs_until
            && !device.is_hung();
        if is_uploading { self.now } else { 0 }
    }

    pub(super) fn run(&mut self, w: usize, operation: Operation) {
        self.workers[w].device.adopts =
            matches!(operation, Operation::StartBackend) && self.adopts_background(w);
        if matches!(operation, Operation::Prepare) {
            self.begin_step(w);
        }
        let (worker, phase) = (&mut self.workers[w], operation.phase());
        let parts = match &operation {
            Operation::Connect { plan, rank, .. } => {
                let rank = *rank as usize;
                worker.at = Some(Place { era: plan.era, generation: plan.generation, rank });
                worker.device.aborted = false;
                vec![Part::Collective(What::Connect)]
            }
            Operation::Restore(from) => match &**from {
                Restore::Live { sources, receivers, .. } => {
                    let rank = worker.at.map_or(0, |at| at.rank as u32);
                    let shards = &mut worker.device.shards;
                    if receivers.contains(&rank) {
                        (worker.state, worker.lineage, shards.held) = (None, None, Vec::new());
                    }
                    shards.prune(sources[0].shard.layout());
                    let mut to_send = sources.iter().filter(|source| source.rank == rank);
                    if to_send.any(|source| !shards.held.contains(&source.shard)) {
                        return self
                            .confused(w, "it is the source of a shard that it does not hold");
                    }
                    let source = sources.first().map_or(0, |source| source.rank as usize);
                    vec![Part::Collective(What::Sync { source }), Part::Blocks(phase)]
                }
                _ => {
                    (worker.state, worker.lineage) = (None, None);
                    worker.device.shards.held.clear();
                    let all_checked =
                        (phase == Phase::Loading).then_some(Part::Collective(What::Barrier));
                    [Part::Blocks(phase)].into_iter().chain(all_checked).collect()
                }
            },
            Operation::Agree(flag) => vec![Part::Collective(What::Agree(*flag))],
            Operation::CheckIntegrity if self.turn.is_some() => {
                vec![Part::Blocks(phase), Part::Collective(What::Barrier)]
            }
            Operation::Barrier | Operation::CheckIntegrity => vec![Part::Collective(What::Barrier)],
            &Operation::Vote(_, save_age) => {
                vec![Part::Collective(What::Vote { step: worker.step().0, save_age })]
            }
            Operation::Prepare | Operation::StartBackend => vec![Part::Blocks(phase)],
            Operation::Validate | Operation::Finish => {
                vec![Part::Blocks(phase), Part::Collective(What::Barrier)]
            }
            Operation::Apply(_) | Operation::CatchUp(_) | Operation::Leave => {
                vec![Part::Atomic(phase)]
            }
            Operation::Inspect | Operation::Enter { .. } | Operation::Snapshot { .. } => {
                vec![Part::Atomic(Phase::Idle)]
            }
        };
        worker.device.parts = parts.into();
        if worker.device.running.replace((operation, self.now)).is_some() {
            self.confused(w, "two operations run at once");
        }
        self.begin_part(w);
    }

    /// Starts the next part of the running operation, or reports its result if none is left.
    fn begin_part(&mut self, w: usize) {
        let device = &mut self.workers[w].device;
        device.ticket += 1;
        let (ticket, aborted) = (device.ticket, device.aborted);
        match device.parts.front().copied() {
            Some(Part::Blocks(_) | Part::Collective(_) | Part::Stuck) if aborted => self.abort(w),
            Some(Part::Stuck) => {}
            Some(Part::Atomic(phase) | Part::Blocks(phase)) => {
                let (adopts, length) = (device.adopts, self.length(phase));
                let length = if adopts { self.foreground(length) } else { length };
                self.transmit(w, self.traffic(w, phase), length, Happening::Wake(ticket));
            }
            Some(Part::Collective(what)) => {
                if let Some((Operation::Connect { timeout, .. }, _)) = device.running {
                    let timed_out = Event::Worker(w, Happening::Broke(ticket, None));
                    self.later(timeout.as_micros() as Micros, timed_out);
                }
                self.enter(w, what);
            }
            None => {
                let Some((operation, began)) = device.running.take() else { return };
                if matches!(operation, Operation::Prepare) && self.fails_step(w)
                    || self.runs_out_of_memory(w, &operation)
                {
                    return;
                }
                let result = self.result(w, operation, began);
                self.drive(w, Input::Done(result));
            }
        }
    }

    /// What a phase moves over the worker's link. In a transfer, all ranks send equal parts of what
    /// the mesh lacks, while they receive.
    fn traffic(&self, w: usize, phase: Phase) -> Micros {
        let Some((volume, (mesh, _))) = self.volume.zip(self.mesh_of(w)) else { return 0 };
        let tensor = self.settings.parallel.tensor.max(1);
        let missing = |w: &usize| {
            let Shards { wanted, held, .. } = &self.workers[*w].device.shards;
            volume.time_to_receive(wanted, held, tensor)
        };
        match phase {
            Phase::Loading => {
                volume.time_to_receive(&self.workers[w].device.shards.wanted[..1], &[], tensor)
            }
            Phase::Resharding => {
                let total: Micros = mesh.workers.iter().map(missing).sum();
                missing(&w).max(total / mesh.workers.len() as Micros)
            }
            _ => 0,
        }
    }

    /// Injects the [`WorkerError`] of a step, if the worker has one.
    fn fails_step(&mut self, w: usize) -> bool {
        let Some(error) = self.take_error(w, Some(self.workers[w].step())) else { return false };
        match error.crashes {
            true => self.exit(w, "crashes"),
            false => self.drive(w, Input::Done(Err(Failure::Fatal(WorkerError::TEXT.into())))),
        }
        true
    }

    pub(super) fn end_part(&mut self, w: usize) {
        if !self.workers[w].device.is_hung() {
            let computes = matches!(self.workers[w].device.running, Some((Operation::Prepare, _)));
            let is_stuck = computes && self.has_peer_stopped_before_step(w);
            let cannot_load = self.loading(w).is_some_and(|(step, _)| self.load(w, step).is_err());
            let parts = &mut self.workers[w].device.parts;
            parts.pop_front();
            if cannot_load {
                parts.clear();
            }
            if is_stuck {
                parts.push_front(Part::Stuck);
            }
            self.begin_part(w);
        }
    }

    /// Sets the abort flag, and schedules the failure of the current part for when it would notice.
    pub(super) fn abort(&mut self, w: usize) {
        self.workers[w].device.aborted = true;
        let longest = match self.workers[w].device.parts.front().copied() {
            Some(Part::Blocks(phase)) => match self.turn {
                Some(turn) => turn / POLLS_PER_MICRO_BATCH,
                None => (self.length(phase) / 4).min(self.block_time()),
            },
            Some(Part::Collective(_) | Part::Stuck) => 2_000,
            Some(Part::Atomic(_)) | None => return,
        };
        let (after, ticket) = (self.random.range(0, longest), self.next_ticket(w));
        self.later(after, Event::Worker(w, Happening::Broke(ticket, None)));
    }

    /// Fails the operation. It blames `peer`, or else the first rank that missed the collective.
    pub(super) fn fail(&mut self, w: usize, peer: Option<u32>) {
        if self.workers[w].device.is_hung() {
            return;
        }
        let peer = peer.or_else(|| self.missing(w));
        self.workers[w].device.parts.clear();
        self.workers[w].device.running = None;
        self.update_link(self.workers[w].node);
        self.leave_mesh(w);
        self.drive(w, Input::Done(Err(lost_peer(peer))));
    }

    pub(super) fn wake(&mut self, w: usize, after: Micros) {
        let ticket = self.next_ticket(w);
        self.later(after, Event::Worker(w, Happening::Wake(ticket)));
    }

    /// Schedules the failure of the worker's collective, caused by the loss of `rank`.
    pub(super) fn breaks(&mut self, w: usize, rank: u32, after: Micros) {
        let ticket = self.next_ticket(w);
        self.later(after, Event::Worker(w, Happening::Broke(ticket, Some(rank))));
    }

    fn next_ticket(&mut self, w: usize) -> u64 {
        self.workers[w].device.ticket += 1;
        self.workers[w].device.ticket
    }

    /// Applies the effects of an operation whose parts have all ended, and returns its output.
    fn result(&mut self, w: usize, operation: Operation, began: Micros) -> Result<Output, Failure> {
        if matches!(operation, Operation::StartBackend) && self.saves_without_gpu(w) {
            self.workers[w].device.shards.want_no_new_copies();
        }
        let worker = &mut self.workers[w];
        let (step, at) = (worker.step(), worker.at);
        Ok(match operation {
            Operation::Connect { .. } | Operation::StartBackend | Operation::CheckIntegrity => {
                Output::Done
            }
            Operation::Barrier => {
                worker.device.shards.commit();
                Output::Done
            }
            Operation::Inspect => Output::Holding(
                worker.state.as_ref().map(|_| step),
                worker.device.shards.held.first().copied().unwrap_or(Shard::WHOLE),
            ),
            Operation::Enter { plan, rank, discard } => {
                if let Some(shares) = &plan.shares {
                    let mesh =
                        self.settings.parallel.of(self.settings.sharding, plan.width(), shares);
                    let room = self.volume.map(|volume| volume.copies(mesh.shard(0).of));
                    let capacity = room.unwrap_or(self.peer_capacity) * u32::from(self.peer_copies);
                    let zone = |of: &job::plan::Member| {
                        let node = self.nodes.iter().rposition(|it| it.name == of.worker.node)?;
                        Some(node.checked_rem(self.zones)?.to_string())
                    };
                    let copy_limits = (self.max_peer_copies, capacity);
                    worker.device.shards.enter(&plan, mesh, rank, copy_limits, zone);
                }
                worker.prepared &= !discard;
                worker.device.trains = plan.purpose == job::plan::Purpose::Train;
                Output::Done
            }
            Operation::Agree(_) => {
                let agreed = self.agreed(w);
                // A generation that only saves can begin here. One that trains begins in `restore`.
                let worker = &self.workers[w];
                let has_begun = worker.lineage == worker.at.map(|at| (at.era, at.generation));
                if agreed && !worker.device.trains && !has_begun {
                    self.begin_generation(w);
                }
                Output::Agreed(agreed)
            }
            Operation::Restore(from) => self.restore(w, &from)?,
            Operation::Prepare => {
                if let Some((.., why)) = self.fatal.as_ref().filter(|(from, ..)| step >= *from) {
                    return Err(Failure::Fatal(why.clone()));
                }
                if self.early_stop.is_some_and(|last| step >= last) {
                    return Ok(Output::Done);
                }
                if worker.device.has_no_data {
                    return Err(Failure::Data("the dataset cannot be read".into()));
                }
                // After loading a checkpoint, the first step creates the peer copies.
                worker.device.shards.commit();
                worker.prepared = true;
                Output::Ballot(Vec::new())
            }
            Operation::Vote(..) => Output::Verdict(step.0.to_le_bytes().into(), self.save_age(w)),
            Operation::CatchUp(verdict) => self.apply(w, &verdict),
            Operation::Apply(verdict) => {
                let (output, voted) = (self.apply(w, &verdict), self.voted_at(w));
                let state = self.workers[w].state.clone().unwrap_or_default();
                if let Some(at) = at {
                    self.seen.push(Seen::Applied { worker: w, at, state, voted, leased: began });
                }
                output
            }
            Operation::Snapshot { save, .. } => {
                let write = Happening::Write(save, worker.state.clone().unwrap_or_default());
                if worker.device.shards.held.first() != worker.device.shards.wanted.first() {
                    self.confused(w, "it saves another rank's shard");
                }
                let after = self.length(Phase::Saving) + self.request_time(self.workers[w].node, 2);
                let ranks = self.mesh_of(w).map_or(1, |(mesh, _)| mesh.workers.len() as u64);
                let time = self.volume.map_or(0, |volume| volume.save / ranks);
                let size = self.volume.map_or(0.0, |volume| volume.upload_rate() * time as f64);
                self.workers[w].device.writes_until = self.now + after + time;
                self.workers[w].device.write_time = after + time;
                self.workers[w].device.writes.push((save, WriteState::Running));
                self.transmit(w, size as Micros, after, write);
                Output::Done
            }
            Operation::Validate => Output::Validated(at.filter(|at| at.rank == 0).map(|_| 1.0)),
            Operation::Finish => {
                let digest = if at.is_some_and(|at| at.rank == 0) { "digest" } else { "" };
                Output::Finished(FinalReport {
                    step,
                    loss: 1.0,
                    validation_loss: None,
                    weights_sha256: digest.into(),
                    state_sha256: digest.into(),
                    loss_sha256: digest.into(),
                    sample: String::new(),
                })
            }
            Operation::Leave => {
                self.leave_mesh(w);
                Output::Done
            }
        })
    }

    fn apply(&mut self, w: usize, verdict: &[u8]) -> Output {
        let worker = &mut self.workers[w];
        let fits = verdict == worker.step().0.to_le_bytes();
        let step = worker.step().next();
        match (std::mem::take(&mut worker.prepared) && fits, &mut worker.state, worker.lineage) {
            (true, Some(state), Some((era, generation))) => state.reach(step.0, era, generation),
            _ => self.confused(w, "it applies a step that it has not prepared"),
        }
        let is_finite = self.divergence.is_none_or(|found| step < found.first);
        let [loss, max_loss, grad_norm] = [if is_finite { 1.0 } else { f32::NAN }; 3];
        let applied = Applied {
            step,
            loss,
            max_loss,
            grad_norm,
            learning_rate: 1.0,
            tokens: 1,
            usage: Usage::default(),
        };
        Output::Applied(applied, Duration::ZERO)
    }

    fn restore(&mut self, w: usize, from: &Restore) -> Result<Output, Failure> {
        let worker = &self.workers[w];
        let state = match from {
            Restore::Initial => Some(History::default()),
            Restore::Checkpoint { step } => Some(self.load(w, *step).map_err(Failure::Damaged)?),
            Restore::Live { .. } if worker.device.shards.is_complete() => worker.state.clone(),
            Restore::Live { sources, .. } => {
                match sources.iter().find(|source| self.has_left(w, source.rank)) {
                    Some(source) => return Err(lost_peer(Some(source.rank))),
                    None => self.given(w), // This is the state that the collective delivered.
                }
            }
        };
        let worker = &mut self.workers[w];
        worker.state = state;
        worker.device.shards.stage();
        if !matches!(from, Restore::Live { .. }) {
            worker.device.shards.held.truncate(1); // It has its own shard, but no peer copies yet.
        }
        let step = worker.state.as_ref().map(|_| worker.step());
        self.begin_generation(w);
        Ok(Output::Restored(step))
    }

    fn load(&self, w: usize, step: Step) -> Result<History, String> {
        let saved = self.state().and_then(|job| job.checkpoints.get(&step));
        let stage = saved.filter(|_| self.memory.is_bucket()).map_or("", |of| &of.stage);
        self.nodes[self.workers[w].node].storage.load(step.0, stage)
    }

    /// The checkpoint that the worker is reading, and since when.
    fn loading(&self, w: usize) -> Option<(Step, Micros)> {
        let device = &self.workers[w].device;
        match (device.parts.front()?, device.running.as_ref()?) {
            (Part::Blocks(Phase::Loading), (Operation::Restore(from), began)) => {
                Some((from.step(), *began))
            }
            _ => None,
        }
    }

    pub(super) fn read_stall(&self, w: usize) -> Duration {
        let hangs = self.nodes[self.workers[w].node].reads_hang_until > self.now;
        Duration::from_micros(
            self.loading(w).filter(|_| hangs).map_or(0, |(_, began)| self.now - began),
        )
    }

    fn begin_generation(&mut self, w: usize) {
        let worker = &mut self.workers[w];
        let Some(at) = worker.at else { return };
        worker.lineage = Some((at.era, at.generation));
        let state = worker.state.clone().unwrap_or_default();
        self.seen.push(Seen::Began { worker: w, at, state });
    }
}

fn lost_peer(peer: Option<u32>) -> Failure {
    Failure::Collective {
        peer,
        blamed: Vec::new(),
        reason: String::new(),
        operations: Vec::new(),
        stuck: false,
    }
}
