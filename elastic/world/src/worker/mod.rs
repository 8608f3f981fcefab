//! A simulated worker process: the real worker protocol, on a device that holds a [`History`]
//! instead of tensors.

mod background;
mod device;
mod memory;
mod mesh;
mod saves;
mod shards;

use actors::{
    agent::core::io::{Death, Input as AgentInput, WorkerEvent},
    worker::{
        Settings,
        protocol::{
            BEATS_PER_SAMPLE, Failure, Protocol, SaveId,
            io::{Effect, Input},
        },
    },
};
use job::{
    activity::Phase,
    failure::FailureKind,
    plan::WorkerRef,
    report::Digests,
    state::JobState,
    vocabulary::{FromWorker, ToWorker},
};
use job_types::{Era, Generation, Step, shard::Shard};

use crate::{
    gray::Process,
    history::History,
    queue::Micros,
    worker_errors::WorkerError,
    world::{Event, Seen, World, address},
};
use background::Background;
use device::Device;
pub use memory::MemoryFault;
pub(crate) use mesh::Mesh;
pub use saves::WriteState;

/// A worker process. Fields that are public are the truth about it, which nobody in
/// the world knows at once.
#[derive(Debug)]
pub struct Worker {
    /// Who it is.
    pub id: WorkerRef,
    /// Its node's number.
    pub node: usize,
    /// Whether its process exists.
    pub alive: bool,
    /// What it went through; none without state.
    pub state: Option<History>,
    /// Holds a complete gradient of its step (ST-1).
    pub prepared: bool,
    /// Generation in which the state was reached.
    pub lineage: Option<(Era, Generation)>,
    /// The generation at work.
    pub at: Option<Place>,
    pub(crate) boot: u64,
    pub(crate) stopped: Option<(Micros, Micros)>,
    /// A fault was injected into it.
    pub(crate) faulty: bool,
    pub(crate) device: Device,
    protocol: Protocol,
}

/// A worker's place in a mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The era.
    pub era: Era,
    /// The generation.
    pub generation: Generation,
    /// The rank.
    pub rank: usize,
}

/// What happens to a worker process.
pub(crate) enum Happening {
    Built,
    Order(ToWorker),
    Sample,
    /// The wait with this ticket is over.
    Wake(u64),
    /// The collective with this ticket lost a rank, or timed out.
    Broke(u64, Option<u32>),
    Write(SaveId, History),
    WriteCancelled(SaveId),
    /// An attempt succeeds or fails, if it is still in this state.
    Background(Background, bool),
}

/// From a process to another one on the same machine.
pub(crate) const PIPE: Micros = 100;
/// How often a read that hangs is tried again.
const READ_POLL: Micros = 1_000_000;

impl Worker {
    /// Steps applied.
    #[must_use]
    pub fn step(&self) -> Step {
        Step(self.state.as_ref().map_or(0, History::steps))
    }
}

/// What invariants need to know of a worker.
impl Worker {
    /// The shards of its state that it holds, peer copies included.
    #[must_use]
    pub fn shards(&self) -> &[Shard] {
        &self.device.shards.held
    }

    /// Whether an injected fault killed it or its agent, or made it hang for ever.
    #[must_use]
    pub fn is_faulty(&self) -> bool {
        self.faulty
    }

    /// When its latest write of a checkpoint ends.
    #[must_use]
    pub fn writes_until(&self) -> Micros {
        self.device.writes_until
    }

    /// Every write that it has begun, oldest first.
    #[must_use]
    pub fn writes(&self) -> &[(SaveId, WriteState)] {
        &self.device.writes
    }
}

impl World {
    pub(crate) fn spawn(&mut self, id: WorkerRef, node: usize, boot: u64, job: &JobState) {
        let w = self.workers.len();
        self.by_id.insert((job.era, id.clone()), w);
        self.workers.push(Worker {
            id,
            node,
            alive: true,
            state: None,
            prepared: false,
            lineage: None,
            at: None,
            boot,
            stopped: None,
            faulty: false,
            device: Device::default(),
            protocol: Protocol::new(job.spec.clone()),
        });
        self.tell_agent(w, WorkerEvent::Spawned { pid: w as u32, log: String::new() }, 0);
        let after = self.length(Phase::Starting);
        self.later(after, Event::Worker(w, Happening::Built));
        self.later(0, Event::Worker(w, Happening::Sample));
    }

    pub(crate) fn on_worker(&mut self, w: usize, what: Happening) {
        let worker = &mut self.workers[w];
        if !worker.alive {
            if let Happening::Write(save, _) = what {
                self.tear(w, save);
            }
            return;
        }
        if let Some((_, until)) = worker.stopped.filter(|(_, until)| *until > self.now) {
            return self.later(until - self.now, Event::Worker(w, what));
        }
        let hangs_until = self.nodes[worker.node].folder_hangs_until;
        match what {
            Happening::Write(save, _) if !worker.device.is_writing(&save) => {}
            Happening::Write(..) | Happening::WriteCancelled(_) if hangs_until > self.now => {
                self.later(hangs_until - self.now, Event::Worker(w, what))
            }
            Happening::Built => {
                worker.device.built = true;
                let (node, address) = (worker.node, address(worker.node));
                if self.take_error(w, None).is_some() {
                    let why = WorkerError::TEXT.into();
                    return self.drive(w, Input::Failed(FailureKind::Other, why));
                }
                let reports =
                    self.hardware.as_ref().map(|of| of.reports(self.name(node), self.zone(node)));
                reports.into_iter().flatten().for_each(|report| self.report(w, report));
                if self.connects_in_background {
                    self.drive(w, Input::ConnectsInBackground);
                }
                self.drive(w, Input::Built(self.worker_settings(), address));
            }
            Happening::Order(order) => self.drive(w, Input::Agent(order)),
            Happening::Sample => {
                if self.sees_peer_leave(w) {
                    self.drive(w, Input::PeerLeft);
                }
                let device = &self.workers[w].device;
                let left = 100 * device.writes_until.saturating_sub(self.now);
                let percent = (left / device.write_time.max(1)) as u32;
                self.drive(w, Input::Unwritten(percent, self.write_count(w)));
                self.drive(w, Input::ReadStall(self.read_stall(w)));
                self.drive(w, Input::Sample(self.sample(w)));
                let interval = (self.timeouts.beat * BEATS_PER_SAMPLE).as_micros() as Micros;
                self.later(interval, Event::Worker(w, Happening::Sample));
            }
            Happening::Wake(ticket) | Happening::Broke(ticket, _)
                if ticket != worker.device.ticket => {}
            Happening::Wake(_) | Happening::Broke(..) if !self.read_stall(w).is_zero() => {
                self.later(READ_POLL, Event::Worker(w, what))
            }
            Happening::Wake(_) => self.end_part(w),
            Happening::Broke(_, peer) => self.fail(w, peer),
            Happening::Write(save, state) => self.write(w, save, &state),
            Happening::WriteCancelled(save) => {
                let report = save.report(Err("cancelled".into()), std::time::Duration::ZERO);
                self.drive(w, Input::Written(report));
            }
            Happening::Background(from, succeeded) => self.end_background(w, from, succeeded),
        }
    }

    /// Whether `what` ends the work of a device, as opposed to being control traffic.
    pub(crate) fn ends_work(&self, w: usize, what: &Happening) -> bool {
        let worker = &self.workers[w];
        match what {
            Happening::Wake(ticket) | Happening::Broke(ticket, _) => {
                worker.alive && *ticket == worker.device.ticket
            }
            Happening::Write(save, _) => worker.alive && worker.device.is_writing(save),
            Happening::WriteCancelled(_) | Happening::Built => worker.alive,
            Happening::Background(from, _) => worker.device.background == Some(*from),
            Happening::Order(_) | Happening::Sample => false,
        }
    }

    fn worker_settings(&self) -> Settings {
        Settings {
            digests: Digests { dataset: [1; 32], arithmetic: [2; 32] },
            checkpoint_interval: self.settings.save_every,
            checkpoint_first: false,
            checkpoint_async: self.saves_in_background,
            validation_freq: if self.phases.contains_key(&Phase::Validating) { 2 } else { 0 },
            step: self.timeouts.step,
            connect: self.timeouts.connect,
            fence: self.timeouts.fence,
        }
    }

    fn drive(&mut self, w: usize, input: Input) {
        if matches!(input, Input::Done(_))
            && let Some(health) = self.workers[w].device.shards.news()
        {
            self.tell_agent(w, WorkerEvent::Message(FromWorker::Health(health)), PIPE);
        }
        let input = match (input, &self.fatal) {
            // As the device thread asks the trainer.
            (Input::Done(Err(Failure::Fatal(why))), Some((_, kind, _))) => {
                Input::Failed(*kind, why)
            }
            (input, _) => input,
        };
        let now = self.clock(self.workers[w].node);
        self.trace(Process::Worker(w), "<-", &input);
        for effect in self.workers[w].protocol.on_input(input, now) {
            self.trace(Process::Worker(w), "->", &effect);
            match effect {
                Effect::Report(report) => self.report(w, report),
                Effect::Run(operation) => self.run(w, operation),
                Effect::Abort(_) => self.abort(w),
                Effect::Exit(code) => self.exit(w, &format!("exits with code {code}")),
                Effect::CancelWrite(save) => {
                    let after = self.request_time(self.workers[w].node, 2);
                    self.workers[w].device.end_write(WriteState::Cancelled);
                    self.update_link(self.workers[w].node);
                    self.workers[w].device.writes_until = self.now + after;
                    self.later(after, Event::Worker(w, Happening::WriteCancelled(save)));
                }
                Effect::ProbeLinks(..) => {}
                Effect::Leavers(ranks) => self.workers[w].device.shards.leavers = ranks,
                Effect::Connect { plan, timeout, .. } => {
                    self.connect_in_background(w, (plan.era, plan.generation), timeout)
                }
                Effect::CancelConnect => self.cancel_background(w),
            }
        }
    }

    fn report(&mut self, w: usize, report: FromWorker) {
        if let FromWorker::Validated { step, .. } = report {
            self.validated.insert(step.0);
        }
        self.tell_agent(w, WorkerEvent::Message(report), PIPE);
    }

    fn tell_agent(&mut self, w: usize, event: WorkerEvent, after: Micros) {
        let Worker { node, boot, ref id, .. } = self.workers[w];
        self.input_later(after, (node, boot), AgentInput::Worker(id.worker, event));
    }

    /// The process ends.
    pub(crate) fn exit(&mut self, w: usize, how: &str) {
        if !std::mem::replace(&mut self.workers[w].alive, false) {
            return;
        }
        self.seen.push(Seen::WorkerExited { worker: w, how: how.into() });
        self.leave_mesh(w);
        self.cancel_background(w);
        // The kernel frees its memory before it says that it is gone.
        let gone = self.random.range(100, 60_000);
        self.tell_agent(w, WorkerEvent::Dying(Death::crash("died")), PIPE);
        self.tell_agent(w, WorkerEvent::Exited(Death::crash("died")), PIPE + gone);
    }
}
