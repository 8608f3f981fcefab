//! The clock of a world and what happens in it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use actors::agent::{
    Outcome,
    core::io::{Input, WorkerEvent},
};
use dcp::folder::Record;
use job::{
    activity,
    failure::FailureKind,
    leader::Moment,
    plan::{Timestamp, WorkerRef},
    state::{JobState, Phase},
    vocabulary::{AgentMessage, Event as Fact, FromWorker},
};
use job_types::{Era, Generation, Step, StoreId};
use layouts::{Sharding, mesh::Parallel};
use settings::timeouts::Timeouts;

use crate::{
    agent::{Agent, Do},
    carry::{Done, Work},
    gray::Process,
    hardware::Hardware,
    history::History,
    links::Links,
    node::Node,
    queue::{Micros, Queue},
    random::Random,
    replica::Facts,
    storage::Memory,
    views::Latency,
    worker::{Happening, Mesh, Place, Worker},
};

/// What a world is made of.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Nodes at the beginning.
    pub nodes: usize,
    /// See [`job::spec::JobSpec`].
    pub min_nodes: u32,
    /// See [`job::spec::JobSpec`].
    pub max_nodes: u32,
    /// See [`job::spec::JobSpec`].
    pub micro_batches: Option<u32>,
    /// Steps of the job.
    pub steps: u64,
    /// Steps between two checkpoints.
    pub save_every: u64,
    /// See [`job::spec::JobSpec`].
    pub keep_latest_k: u32,
    /// See [`job::spec::JobSpec`].
    pub sharding: Sharding,
    /// Ranks that compute together.
    pub parallel: Parallel,
    /// Longest time in which a rank computes its gradient.
    pub step_micros: Micros,
}

/// Something that a test may want to know.
#[derive(Clone, Debug)]
pub enum Seen {
    /// An event, and the state after the log entry that it came with.
    Fact {
        era: Era,
        event: Fact,
        state: Arc<JobState>,
    },
    /// A worker has the state with which its generation begins.
    Began {
        worker: usize,
        at: Place,
        state: History,
    },
    /// A worker applied a step. The first rank had `voted` for it then, and this one had checked
    /// its lease at `leased`.
    Applied {
        worker: usize,
        at: Place,
        state: History,
        voted: Micros,
        leased: Micros,
    },
    EraBegun {
        era: Era,
        node: usize,
    },
    /// A worker's process ended, for whatever reason.
    WorkerExited {
        worker: usize,
        how: String,
    },
    /// An agent ended by its own decision.
    AgentExited {
        node: usize,
        outcome: Outcome,
    },
    /// What a node's `checkpoint.command` does, after `World::enable_commands`.
    Command(usize, crate::commands::CommandEvent),
    /// A node sends an alert, after `World::enable_alerts`.
    Alert(usize, actors::agent::core::stall::Alert),
    /// The leader sends an alert of this kind, which is not about a stall.
    Announced {
        event: &'static str,
        message: String,
    },
    /// A node prints a warning.
    Warning(usize, String),
    /// An input or an effect of a process, after `World::enable_trace`.
    Trace(String),
    /// Something that must be impossible, whatever was decided.
    Broken(String),
}

/// See [`World::costs`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Costs {
    /// Shard files that its workers wrote.
    pub shards_written: u64,
    /// Shard files that its agent read.
    pub shards_read: u64,
    /// Shard indexes in the heartbeats that it sent to other nodes.
    pub indexes_sent: u64,
}

pub(crate) enum Event {
    Start(usize),
    Turn(usize),
    PollCommands,
    Synced { node: usize, boot: u64, count: usize },
    Tick { node: usize, boot: u64 },
    Input { node: usize, boot: u64, input: Box<Input> },
    Mail { to: StoreId, from: usize, sender: StoreId, mail: Mail },
    Work { node: usize, boot: u64, number: u64 },
    Query { node: usize, boot: u64, work: Box<dyn FnOnce() -> Input + Send> },
    Worker(usize, Happening),
    Deschedule { process: Process, until: Micros, gap: Option<Micros> },
    KeepAlive,
    Link(usize),
    LinkTimeout { node: usize, boot: u64, peer: StoreId },
}

#[derive(Clone)]
pub(crate) enum Mail {
    Raft(Vec<u8>),
    Agent(Box<AgentMessage>),
}

/// Work on the checkpoint folder that is under way, or its outcome.
pub(crate) enum Task {
    Open(Work),
    /// With the requests that are still to be answered.
    Done(Done, u64),
}

/// A job and everything around it.
pub struct World {
    pub(crate) now: Micros,
    pub(crate) random: Random,
    pub(crate) settings: Settings,
    pub(crate) timeouts: Timeouts,
    /// The longest length of each phase that does not have its default.
    pub(crate) phases: BTreeMap<activity::Phase, Micros>,
    pub(crate) divergence: Option<job_types::divergence::Divergence>,
    /// The arguments of [`Self::fail_from`].
    pub(crate) fatal: Option<(job_types::Step, FailureKind, String)>,
    pub(crate) worker_error: Option<crate::worker_errors::WorkerError>,
    /// The argument of [`Self::stop_early_at`].
    pub(crate) early_stop: Option<Step>,
    pub(crate) saves_in_background: bool,
    pub(crate) max_failures: u32,
    /// Workers per node.
    pub(crate) slots: u32,
    /// How often the survivors' heartbeat has been written.
    pub(crate) announcements: u64,
    /// The number of failure domains, or 0.
    pub(crate) zones: usize,
    traces: bool,
    /// Whether shards without a replica have a copy on another node.
    pub peer_copies: bool,
    /// `elastic.max_peer_copies`.
    pub max_peer_copies: u32,
    /// The peer copies that each rank has host memory for.
    pub peer_capacity: u32,
    /// Whether workers that start from now on create communicators in the background.
    pub connects_in_background: bool,
    /// The percentage of a connect that needs the device even then: freeing the old communicators,
    /// and first contact with each peer.
    pub(crate) foreground_percent: Micros,
    /// The percentage of such attempts that fail, on each rank.
    pub background_failures: u64,
    /// Phases that take exactly this long on every rank.
    pub(crate) exact: BTreeMap<activity::Phase, Micros>,
    pub(crate) queue: Queue<Event>,
    /// The next node that starts restarts the job.
    pub(crate) requeued: bool,
    pub(crate) save_minutes: Option<f64>,
    /// `checkpoint.recovery`.
    pub(crate) saves_for_recovery: bool,
    /// One micro-batch on one rank, if steps have an exact length. An integrity check takes that
    /// long, and an abort much less.
    pub(crate) turn: Option<Micros>,
    pub(crate) hardware: Option<Arc<Hardware>>,
    pub(crate) volume: Option<crate::volume::Volume>,
    pub(crate) keeps_record: bool,
    /// The job's history in the checkpoint folder, and when it was written.
    pub(crate) record: Option<(job::incident::History, Micros)>,
    /// The end of each worker's lease on its node's clock, by worker number.
    pub(crate) leases: BTreeMap<usize, Duration>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) workers: Vec<Worker>,
    pub(crate) by_id: BTreeMap<(Era, WorkerRef), usize>,
    pub(crate) meshes: BTreeMap<(Era, Generation), Mesh>,
    pub(crate) links: Links,
    pub(crate) memory: Memory,
    pub(crate) latency: Latency,
    /// For latencies, so that they change nothing else in a world.
    pub(crate) storage_random: Random,
    /// How often the job was restarted with changed keys.
    pub(crate) revision: u8,
    pub(crate) commands: crate::commands::Commands,
    pub(crate) alerts: bool,
    /// Until when the checkpoint folder is slow.
    pub(crate) slow_until: Micros,
    /// Until when it is full.
    pub(crate) full_until: Micros,
    /// Until when each node's own disk is full.
    pub(crate) full_disks: BTreeMap<usize, Micros>,
    /// By number, each of a process start.
    pub(crate) tasks: BTreeMap<u64, (u64, Task)>,
    pub(crate) numbers: u64,
    /// Facts of each entry, as the first member that applied it told them.
    pub(crate) log: BTreeMap<(Era, u64), Vec<Fact>>,
    /// The steps whose validation loss a rank has reported.
    pub validated: BTreeSet<u64>,
    truth: Option<Arc<JobState>>,
    pub(crate) seen: Vec<Seen>,
}

/// Where a node listens.
pub(crate) fn address(node: usize) -> SocketAddr {
    (Ipv4Addr::new(10, 0, (node >> 8) as u8, node as u8), 29_400).into()
}

impl World {
    /// A world out of a seed: its first node founds the job, the others join it.
    #[must_use]
    pub fn new(seed: u64, settings: Settings, timeouts: Timeouts) -> Self {
        let mut world = Self {
            now: 0,
            random: Random::new(seed),
            timeouts,
            phases: BTreeMap::new(),
            divergence: None,
            fatal: None,
            worker_error: None,
            early_stop: None,
            peer_copies: !seed.is_multiple_of(5),
            max_peer_copies: layouts::peers::DEFAULT_COPIES,
            peer_capacity: u32::MAX,
            foreground_percent: 30,
            connects_in_background: !seed.is_multiple_of(11),
            background_failures: 5,
            saves_in_background: !seed.is_multiple_of(3),
            max_failures: 1_000,
            slots: 1,
            announcements: 0,
            zones: 0,
            traces: false,
            exact: BTreeMap::new(),
            requeued: false,
            save_minutes: None,
            saves_for_recovery: false,
            turn: None,
            hardware: None,
            volume: None,
            keeps_record: false,
            record: None,
            leases: BTreeMap::new(),
            queue: Queue::new(),
            nodes: Vec::new(),
            workers: Vec::new(),
            by_id: BTreeMap::new(),
            meshes: BTreeMap::new(),
            links: Links::new(),
            memory: Memory::default(),
            latency: Latency::default(),
            storage_random: Random::new(!seed),
            revision: 0,
            commands: Default::default(),
            alerts: false,
            slow_until: 0,
            full_until: 0,
            full_disks: BTreeMap::new(),
            validated: BTreeSet::new(),
            tasks: BTreeMap::new(),
            numbers: 0,
            log: BTreeMap::new(),
            truth: None,
            seen: Vec::new(),
            settings,
        };
        world.found();
        (1..world.settings.nodes).for_each(|_| world.add_node());
        world
    }

    /// From now on a phase takes up to `longest`, with another length on each rank.
    pub fn set_phase_length(&mut self, phase: activity::Phase, longest: Micros) {
        self.phases.insert(phase, longest);
    }

    /// Sets `checkpoint.interval_minutes`. Call it before the first [`World::step`].
    pub fn set_save_interval(&mut self, interval: Micros) {
        self.save_minutes = Some(interval as f64 / 60e6);
        self.create_job();
    }

    /// Turns `checkpoint.recovery` on. Call it before the first [`World::step`].
    pub fn enable_recovery_checkpoints(&mut self) {
        self.saves_for_recovery = true;
        self.create_job();
    }

    /// Sets `elastic.max_failures`. Call it before the first [`World::step`].
    pub fn set_max_failures(&mut self, max_failures: u32) {
        self.max_failures = max_failures;
        self.create_job();
    }

    /// A dump of what a node's agent keeps besides the replicated state.
    #[must_use]
    pub fn soft_state(&self, node: usize) -> Option<String> {
        self.nodes[node].agent.as_ref().map(|agent| agent.core.soft_state())
    }

    /// Whether every rank of a generation is still in its mesh, with a valid lease and no abort.
    #[must_use]
    pub fn can_vote(&self, era: Era, generation: Generation) -> bool {
        let votes = |w: &usize| {
            let Worker { at, node, .. } = self.workers[*w];
            at.is_some_and(|at| (at.era, at.generation) == (era, generation))
                && !self.workers[*w].device.aborted
                && self.leases.get(w).is_some_and(|until| *until > self.clock(node))
        };
        self.meshes.get(&(era, generation)).is_some_and(|mesh| mesh.workers.iter().all(votes))
    }

    /// Makes these steps non-finite. The trainer gives up after the last of them.
    pub fn diverge(&mut self, divergence: job_types::divergence::Divergence) {
        self.divergence = Some(divergence);
        let kind = FailureKind::Diverged(divergence);
        self.fail_from(divergence.last, kind, &divergence.to_string());
    }

    /// Makes every trainer that has applied `step` return a fatal error.
    pub fn fail_from(&mut self, step: job_types::Step, kind: FailureKind, why: &str) {
        self.fatal = Some((step, kind, why.into()));
    }

    /// What checkpoints have cost a node since its agent started.
    #[must_use]
    pub fn costs(&self, node: usize) -> Costs {
        Costs { shards_read: self.nodes[node].mount.shards_read(), ..self.nodes[node].costs }
    }

    /// Microseconds since the beginning.
    #[must_use]
    pub fn now(&self) -> Micros {
        self.now
    }

    /// Whether the job is finished.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.state().is_some_and(|state| matches!(state.phase, Phase::Finished(_)))
    }

    /// A worker by its number in [`Seen`].
    #[must_use]
    pub fn worker(&self, number: usize) -> &Worker {
        &self.workers[number]
    }

    /// The worker of a rank of a generation.
    #[must_use]
    pub fn rank(&self, era: Era, generation: Generation, rank: usize) -> Option<&Worker> {
        let mesh = self.meshes.get(&(era, generation))?;
        Some(&self.workers[*mesh.workers.get(rank)?])
    }

    /// The ledger beside the checkpoints.
    ///
    /// # Errors
    /// When it is damaged.
    pub fn ledger(&self) -> Result<Vec<(u64, Record)>, String> {
        self.memory.open().records().map_err(|error| error.to_string())
    }

    pub(crate) fn trace(&mut self, process: Process, arrow: &str, what: &dyn std::fmt::Debug) {
        if self.traces {
            self.seen.push(Seen::Trace(format!("{process:?} {arrow} {what:?}")));
        }
    }

    /// Lets the next thing happen.
    pub fn step(&mut self) {
        let Some((at, event)) = self.queue.pop() else {
            // Every process has exited, and the host may be waiting to start one.
            self.now += self.timeouts.beat.as_micros() as Micros;
            return;
        };
        self.now = at;
        self.happen(event);
    }

    pub(crate) fn later(&mut self, after: Micros, event: Event) {
        self.queue.push(self.now + after, event);
    }

    /// An input for one process start of an agent.
    pub(crate) fn input_later(&mut self, after: Micros, (node, boot): (usize, u64), input: Input) {
        self.later(after, Event::Input { node, boot, input: Box::new(input) });
    }

    pub(crate) fn confused(&mut self, worker: usize, what: &str) {
        let id = &self.workers[worker].id;
        let place = format!("worker {} of node {}", id.worker, id.node);
        self.seen.push(Seen::Broken(format!("{place}: {what}")));
    }

    /// The time on a node's own clock.
    pub(crate) fn clock(&self, node: usize) -> Duration {
        self.nodes[node].clock.now(self.now)
    }

    pub(crate) fn moment(&self, node: usize) -> Moment {
        let clock = &self.nodes[node].clock;
        Moment { now: clock.now(self.now), clock: Timestamp(clock.wall(self.now)) }
    }

    pub(crate) fn step_limit(&self) -> Micros {
        self.timeouts.step.as_micros() as Micros
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Start(node) => self.start(node),
            Event::PollCommands => self.poll_commands(),
            Event::Deschedule { process, until, gap } => self.deschedule(process, until, gap),
            Event::LinkTimeout { node, boot, peer } => {
                // A new process with that store has replaced the link.
                if !(0..self.nodes())
                    .any(|of| self.agent(of).is_some_and(|of| of.me().store == peer))
                {
                    self.agents(Event::Input {
                        node,
                        boot,
                        input: Box::new(Input::LinkDown(peer)),
                    });
                }
            }
            Event::KeepAlive => self.keep_alive(),
            Event::Link(node) => self.update_link(node),
            Event::Worker(worker, what) => self.on_worker(worker, what),
            Event::Mail { to, from, sender, mail } => self.deliver(to, (from, sender), mail),
            Event::Input { node, boot, input }
                if self.nodes[node].former_boots.contains(&boot)
                    && matches!(*input, Input::Worker(..) | Input::Wish(_)) =>
            {
                if let Some((_, backlog)) = &mut self.nodes[node].between_eras {
                    // As `NodeAgent` does.
                    if !matches!(
                        *input,
                        Input::Worker(_, WorkerEvent::Message(FromWorker::Activity(_)))
                    ) {
                        backlog.push(*input);
                    }
                } else if let Some(agent) = &self.nodes[node].agent {
                    self.agents(Event::Input { node, boot: agent.core.me().boot, input });
                }
            }
            event => self.agents(event),
        }
    }

    /// What concerns one process start of an agent, if it is there and runs.
    fn agents(&mut self, event: Event) {
        let (node, boot) = match &event {
            Event::Turn(node) => (*node, None),
            Event::Synced { node, boot, .. }
            | Event::Tick { node, boot }
            | Event::Work { node, boot, .. }
            | Event::Query { node, boot, .. }
            | Event::Input { node, boot, .. } => (*node, Some(*boot)),
            _ => return,
        };
        let Some(agent) = &self.nodes[node].agent else { return };
        if boot.is_some_and(|boot| boot != agent.core.me().boot) {
            return;
        }
        let hangs_until = match event {
            Event::Synced { .. } => self.nodes[node].disk_hangs_until,
            Event::Work { .. } | Event::Query { .. } => self.nodes[node].folder_hangs_until,
            _ => 0,
        };
        let hangs = Some(hangs_until).filter(|until| *until > self.now);
        if let Some(until) = self.nodes[node].stopped(self.now).or(hangs) {
            return self.later(until - self.now, event);
        }
        match event {
            Event::Turn(_) => self.turn(node),
            Event::Synced { count, .. } => self.synced(node, count),
            Event::Tick { boot, .. } => {
                let agent = self.nodes[node].agent.as_ref();
                let error = agent.and_then(|agent| agent.group.store_error());
                if self.full_disks.contains_key(&node) {
                    self.input(node, Input::Store(error));
                }
                self.input(node, Input::Tick);
                self.write_record(node);
                let beat = self.timeouts.beat.as_micros() as Micros;
                let late = self.random.range(0, 500);
                self.later(beat + late, Event::Tick { node, boot });
            }
            Event::Work { number, .. } => self.work(node, number),
            Event::Query { boot, work, .. } => self.answer_query((node, boot), work),
            Event::Input { input, .. } => self.input(node, *input),
            _ => {}
        }
    }

    pub(crate) fn input(&mut self, node: usize, input: Input) {
        let agent = Process::Agent(node);
        match &input {
            Input::Peer(_, message) => self.trace(agent, "<-", message),
            Input::Worker(worker, event) => self.trace(agent, "<-", &(worker, event)),
            Input::LinkUp(_, peer) => self.trace(agent, "<- LinkUp", peer),
            Input::LinkDown(peer) => self.trace(agent, "<- LinkDown", peer),
            _ => {}
        }
        self.with(node, |agent, at, todo| agent.handle(input, at, todo));
    }

    /// An agent's turn, and what it wants done.
    pub(crate) fn with(&mut self, node: usize, act: impl FnOnce(&mut Agent, Moment, &mut Vec<Do>)) {
        let (at, mut todo) = (self.moment(node), Vec::new());
        let Some(agent) = &mut self.nodes[node].agent else { return };
        act(agent, at, &mut todo);
        todo.into_iter().for_each(|what| self.carry_out(node, what));
    }

    /// Takes down what a member applied: all apply the same (GEN-1).
    pub(crate) fn note(&mut self, era: Era, index: u64, facts: Vec<Facts>) {
        let events: Vec<Fact> = facts.iter().flat_map(|facts| facts.events.clone()).collect();
        if let Some(known) = self.log.get(&(era, index)) {
            if *known != events {
                let what = format!("entry {index} of era {era}: {known:?} and {events:?}");
                self.seen.push(Seen::Broken(what));
            }
            return;
        }
        for Facts { events, state } in facts {
            for event in events {
                match &event {
                    Fact::Planned { .. } => self.connect(&state),
                    Fact::NodeAdmitted { node, .. } => self.rename_workers(era, &state.nodes[node]),
                    _ => {}
                }
                self.seen.push(Seen::Fact { era, event, state: Arc::clone(&state) });
            }
            if self.truth.as_ref().is_none_or(|truth| truth.era <= era) {
                self.truth = Some(state);
            }
        }
        self.log.insert((era, index), events);
    }

    /// Workers from an earlier era get their agent's new incarnation.
    fn rename_workers(&mut self, era: Era, admitted: &job::state::Node) {
        for (number, worker) in self.workers.iter_mut().enumerate() {
            if worker.boot == admitted.boot {
                worker.id.incarnation = admitted.incarnation;
                self.by_id.insert((era, worker.id.clone()), number);
            }
        }
    }

    /// The mesh of a new plan.
    fn connect(&mut self, state: &JobState) {
        let Some(plan) = &state.plan else { return };
        let number = |worker: &WorkerRef| self.by_id.get(&(plan.era, worker.clone())).copied();
        let members = plan.members.iter().map(|member| number(&member.worker));
        match members.collect::<Option<Vec<usize>>>() {
            Some(workers) => {
                self.meshes.insert((plan.era, plan.generation), Mesh::new(workers));
            }
            None => self.seen.push(Seen::Broken(format!("a plan names nobody: {plan:?}"))),
        }
    }
}
/// Sets the course of training, and observes it.
impl World {
    /// The newest committed state of the newest era.
    #[must_use]
    pub fn state(&self) -> Option<&JobState> {
        self.truth.as_deref()
    }

    /// What a checkpoint of a state holds, published or still in its stage.
    ///
    /// # Errors
    /// Says what is wrong with it.
    pub fn load_checkpoint(&self, state: &JobState, step: Step) -> Result<History, String> {
        let record = state.checkpoints.get(&step).ok_or("there is no record of it")?;
        self.memory.load(step.0, &record.stage)
    }

    /// From now on a phase takes exactly this long on every rank.
    pub fn set_exact_length(&mut self, phase: activity::Phase, length: Micros) {
        self.exact.insert(phase, length);
    }

    /// Makes every trainer end training once it has applied `step`, as a script's callback can.
    pub fn stop_early_at(&mut self, step: Step) {
        self.early_stop = Some(step);
    }

    /// The step at which the job is to finish.
    #[must_use]
    pub fn last_step(&self) -> Step {
        Step(self.settings.steps).min(self.early_stop.unwrap_or(Step(u64::MAX)))
    }

    /// What happened since the last call.
    pub fn observe(&mut self) -> Vec<Seen> {
        std::mem::take(&mut self.seen)
    }

    /// From now on, the messages of agents, and the inputs and effects of workers, are observed.
    pub fn enable_trace(&mut self) {
        self.traces = true;
    }
}
