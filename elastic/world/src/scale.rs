//! How the control plane of a job grows with its nodes: from a loss to the plan and the
//! seal that go on without it, in virtual time, with the traffic and the CPU time that
//! planning takes.
//!
//! The voters are whole nodes with the real Raft core, planner and state. The others
//! beat, stop for plans and follow seals, with the reports that real nodes send. Their
//! copies of the log are those of a voter that follows: its traffic counts for each,
//! and the leader sends one copy after the other over a link of [`LINK`].

pub mod cluster;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use actors::{
    agent::core::{
        Identity,
        io::{Effect, Input, WorkerEvent},
    },
    control_group::{Founding, VirtualDisk},
};
use job::{
    leader::Moment,
    plan::{Member, Plan, Restore, Seal, Timestamp, WorkerRef},
    replicated::StateMachine,
    report::{Digests, ResumeTiming},
    spec::JobSpec,
    state::JobState,
    vocabulary::{AgentMessage, Command, Event, FromWorker, Heartbeat, ToWorker},
};
use job_types::{
    Era, Generation, Incarnation, JobId, NodeId, Step, StoreId, WorkerId, codec, shares::Shares,
};
use layouts::Sharding;
use settings::timeouts::Timeouts;

use self::cluster::Cluster;
use crate::{
    agent::{Agent, Do, Planning},
    queue::{Micros, Queue},
    random::Random,
    storage::{Memory, Mount},
    world::address,
};

/// What the leader's link carries: 25 Gbit/s, in bytes a second.
pub const LINK: u64 = 25_000_000_000 / 8;

const VOTERS: usize = 5;
const STEP: Step = Step(100);
const FIRST: Generation = Generation(1);

/// Messages and their bytes, sent and received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// How many.
    pub messages: u64,
    /// And their payload.
    pub bytes: u64,
}

/// What one loss cost.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    /// Nodes before.
    pub nodes: usize,
    /// Nodes that were killed together.
    pub lost: usize,
    /// Until the plan without them was committed.
    pub planned: Duration,
    /// Until its seal was.
    pub sealed: Duration,
    /// Until the last node that is left had heard of it.
    pub heard: Duration,
    /// Of a node that does not lead.
    pub node: Traffic,
    /// Of the one that does.
    pub leader: Traffic,
    /// Decisions of the planner.
    pub decisions: u32,
    /// The CPU time that they took in the agent's loop.
    pub planner: Duration,
    /// And the longest of them.
    pub longest: Duration,
}

enum Happens {
    Turn(usize),
    Synced(usize),
    Tick(usize),
    Decide(usize),
    Raft { to: usize, bytes: Vec<u8> },
    Told { to: usize, from: usize, message: AgentMessage },
    Worker { node: usize, worker: WorkerId, message: FromWorker },
    Reset { at: usize, lost: usize },
    Beat { node: usize, again: bool },
    News { node: usize, generation: Generation, sealed: bool },
}

struct Scale {
    now: Micros,
    random: Random,
    queue: Queue<Happens>,
    timeouts: Timeouts,
    mount: Arc<Mount>,
    members: Vec<Identity>,
    agents: Vec<Agent>,
    disks: Vec<VirtualDisk>,
    turns: Vec<Option<Micros>>,
    cluster: Cluster,
    heartbeats: Vec<Heartbeat>,
    alive: Vec<bool>,
    by_raft: BTreeMap<u64, usize>,
    leader: Option<usize>,
    /// Of the leader's log, to and from one voter that follows.
    log: Traffic,
    /// Bytes of it since the last facts.
    copy: u64,
    /// Of beats and answers.
    beats: Traffic,
    /// Until when the leader's link is busy.
    busy: Micros,
    planned: Micros,
    sealed: Micros,
    heard: Micros,
    wanted: usize,
}

/// Kills `lost` of `nodes` nodes of a job that trains, and follows what comes of it.
///
/// # Errors
/// When no plan comes of it within a minute.
pub fn measure(nodes: usize, lost: usize) -> Result<Figures, String> {
    cluster::measure_with_search(nodes, lost).map(|(figures, _)| figures)
}

fn run(scale: &mut Scale, nodes: usize, lost: usize) -> Result<Figures, String> {
    while scale.leader.is_none() {
        scale.step()?;
    }
    // Everybody was heard some times.
    let begin = scale.now + 500_000;
    while scale.now < begin {
        scale.step()?;
    }
    let leader = scale.leader.unwrap_or_default();
    scale.agents[leader].planning = Planning::default();
    (scale.log, scale.beats) = (Traffic::default(), Traffic::default());
    scale.lose(lost);
    let began = scale.now;
    while scale.sealed == 0 || scale.heard == 0 || scale.now < scale.heard {
        scale.step()?;
        if scale.now > began + 60_000_000 {
            return Err(format!(
                "{lost} of {nodes} nodes are lost, and no plan without them comes"
            ));
        }
    }
    let Planning { decisions, spent, longest, .. } = scale.agents[leader].planning;
    let left = (nodes - lost) as u64;
    let since = |at: Micros| Duration::from_micros(at - began);
    let (log, beats) = (scale.log, scale.beats);
    Ok(Figures {
        nodes,
        lost,
        planned: since(scale.planned),
        sealed: since(scale.sealed),
        heard: since(scale.heard.max(scale.sealed)),
        node: Traffic {
            messages: log.messages + beats.messages / left,
            bytes: log.bytes + beats.bytes / left,
        },
        leader: Traffic {
            messages: log.messages * (left - 1) + beats.messages,
            bytes: log.bytes * (left - 1) + beats.bytes,
        },
        decisions,
        planner: spent,
        longest,
    })
}

impl Scale {
    fn new(nodes: usize) -> Result<Self, String> {
        let mut random = Random::new(nodes as u64);
        let step = Duration::from_secs(60);
        let timeouts = Timeouts::derive(Duration::from_millis(1200), step);
        let cluster = Cluster::new(nodes).ok_or("the model has no layout")?;
        let members =
            Vec::from_iter((0..nodes).map(|node| identity(node, cluster.gpus, &mut random)));
        let state = training(&members, cluster.mesh);
        let voters: Vec<u64> =
            members.iter().take(VOTERS).map(|member| member.store.raft_id()).collect();
        let founding = Founding {
            job: state.spec.job,
            founder: voters[0],
            state: StateMachine::snapshot(&state),
        };
        let mut scale = Self {
            now: 0,
            random,
            queue: Queue::new(),
            timeouts: timeouts.map_err(|error| error.to_string())?,
            mount: Memory::default().mount(),
            agents: Vec::new(),
            disks: Vec::new(),
            turns: vec![None; VOTERS],
            heartbeats: (0..nodes).map(|node| cluster.heartbeat(node, &members[node])).collect(),
            cluster,
            alive: vec![true; nodes],
            by_raft: members.iter().enumerate().map(|(n, m)| (m.store.raft_id(), n)).collect(),
            members,
            leader: None,
            log: Traffic::default(),
            copy: 0,
            beats: Traffic::default(),
            busy: 0,
            planned: 0,
            sealed: 0,
            heard: 0,
            wanted: nodes,
        };
        for node in 0..VOTERS {
            let me = scale.members[node].clone();
            let disk = VirtualDisk::among(me.store, founding.clone(), &voters);
            let agent = Agent::start(me, &disk, None, scale.timeouts, scale.moment());
            scale.agents.push(agent.map_err(|error| error.to_string())?.with_fixed_members());
            for peer in (0..VOTERS).filter(|peer| *peer != node) {
                let Identity { node: name, store, .. } = scale.members[peer].clone();
                scale.input(node, Input::LinkUp(store, name));
            }
            scale.disks.push(disk);
            scale.ask_turn(node, 0);
            scale.later(1, Happens::Tick(node));
        }
        for node in VOTERS..nodes {
            let first = scale.random.range(0, 100_000);
            scale.later(first, Happens::Beat { node, again: true });
        }
        Ok(scale)
    }

    fn later(&mut self, after: Micros, what: Happens) {
        self.queue.push(self.now + after, what);
    }

    fn ask_turn(&mut self, node: usize, after: Micros) {
        let at = self.now + after;
        if self.turns[node].is_none_or(|planned| at < planned) {
            self.turns[node] = Some(at);
            self.later(after, Happens::Turn(node));
        }
    }

    fn latency(&mut self) -> Micros {
        self.random.range(50, 250)
    }

    /// Processes are killed: whoever was linked to them notices (LS-2).
    fn lose(&mut self, lost: usize) {
        let (nodes, count) = (self.alive.len(), lost);
        self.wanted = nodes - count;
        // Some of every part of the mesh.
        for lost in (0..count).map(|number| VOTERS + number * (nodes - VOTERS) / count) {
            self.alive[lost] = false;
            for at in 0..VOTERS {
                let after = self.random.range(100, 5_000);
                self.later(after, Happens::Reset { at, lost });
            }
        }
    }

    fn step(&mut self) -> Result<(), String> {
        let (at, what) = self.queue.pop().ok_or("nothing is to come")?;
        self.now = at;
        match what {
            Happens::Turn(node) => return self.turn(node),
            Happens::Synced(node) => {
                self.disks[node].sync(usize::MAX);
                self.ask_turn(node, 0);
            }
            Happens::Tick(node) => {
                for worker in (1..=self.cluster.gpus.into()).map(WorkerId) {
                    self.input(node, Input::Worker(worker, WorkerEvent::Message(FromWorker::Beat)));
                }
                self.input(node, Input::Tick);
                self.later(BEAT, Happens::Tick(node));
            }
            Happens::Decide(node) => self.input(node, Input::Flushed),
            Happens::Raft { to, bytes } => {
                self.agents[to].step(&bytes);
                self.ask_turn(to, 0);
            }
            Happens::Told { to, from, message } => {
                self.input(to, Input::Peer(self.members[from].store, message));
            }
            Happens::Worker { node, worker, message } => {
                self.input(node, Input::Worker(worker, WorkerEvent::Message(message)));
            }
            Happens::Reset { at, lost } => {
                let Identity { store, boot, .. } = self.members[lost];
                self.input(at, Input::PeerDied(store, boot));
            }
            Happens::Beat { node, again } => self.beat(node, again),
            Happens::News { node, generation, sealed } => self.news(node, generation, sealed),
        }
        Ok(())
    }

    fn turn(&mut self, node: usize) -> Result<(), String> {
        if self.turns[node].take_if(|at| *at <= self.now).is_none() {
            return Ok(());
        }
        let (at, mut todo) = (self.moment(), Vec::new());
        let next = self.agents[node].turn(at, &mut todo);
        todo.into_iter().for_each(|what| self.carry_out(node, what));
        let next = next?.as_micros() as Micros;
        self.ask_turn(node, next.saturating_sub(self.now) + 1);
        if self.disks[node].queued() > 0 {
            let after = self.random.range(300, 2_000);
            self.later(after, Happens::Synced(node));
        }
        if self.agents[node].core.leads() {
            self.leader = Some(node);
        }
        Ok(())
    }

    fn moment(&self) -> Moment {
        Moment { now: Duration::from_micros(self.now), clock: Timestamp(self.now) }
    }

    fn input(&mut self, node: usize, input: Input) {
        let (at, mut todo) = (self.moment(), Vec::new());
        self.agents[node].handle(input, at, &mut todo);
        todo.into_iter().for_each(|what| self.carry_out(node, what));
    }

    fn carry_out(&mut self, node: usize, what: Do) {
        match what {
            Do::Raft(messages) => {
                for message in messages {
                    let Some(to) = self.by_raft.get(&message.to).copied() else { continue };
                    self.count_log(node, to, message.bytes.len() as u64);
                    let after = self.latency();
                    self.later(after, Happens::Raft { to, bytes: message.bytes.to_vec() });
                }
            }
            Do::Facts(_, facts) => {
                for facts in facts {
                    facts.events.iter().for_each(|event| self.fact(node, event, &facts.state));
                }
            }
            Do::Turn => self.ask_turn(node, 0),
            Do::Effect(effect) => self.perform(node, *effect),
        }
    }

    fn perform(&mut self, node: usize, effect: Effect) {
        match effect {
            Effect::Send(to, message) => {
                let Some(to) = self.by_raft.get(&to.raft_id()).copied() else { return };
                self.count_beat(&message);
                if to < VOTERS {
                    let after = self.latency();
                    self.later(after, Happens::Told { to, from: node, message });
                }
            }
            Effect::Tell(worker, ToWorker::Plan { plan, .. }) => {
                let sealed = self.cluster.sealed(node, worker, plan.generation);
                let message = FromWorker::Sealed(sealed);
                let after = self.random.range(100, 2_000);
                self.later(after, Happens::Worker { node, worker, message });
            }
            Effect::Flush => self.later(5_000, Happens::Decide(node)),
            Effect::Probe { .. } => self.input(node, Input::Probed(Ok(()))),
            Effect::Storage(task) => self.input(node, Input::Storage(task.run(&*self.mount))),
            Effect::Spawn { worker, .. } => {
                self.input(
                    node,
                    Input::Worker(worker, WorkerEvent::Spawned { pid: 1, log: String::new() }),
                );
                for message in self.cluster.messages(node, &self.members[node], worker) {
                    self.later(1, Happens::Worker { node, worker, message });
                }
            }
            _ => {}
        }
    }

    /// A voter that follows: the last one that does not lead.
    fn follower(&self) -> Option<usize> {
        let leader = self.leader?;
        (0..VOTERS).rev().find(|node| *node != leader)
    }

    fn count_log(&mut self, from: usize, to: usize, bytes: u64) {
        let Some((leader, follower)) = self.leader.zip(self.follower()) else { return };
        if (from, to) == (leader, follower) {
            self.copy += bytes;
        }
        if [(leader, follower), (follower, leader)].contains(&(from, to)) {
            self.log.messages += 1;
            self.log.bytes += bytes;
        }
    }

    fn count_beat(&mut self, message: &AgentMessage) {
        self.beats.messages += 1;
        self.beats.bytes += codec::encode(message).len() as u64;
    }

    fn fact(&mut self, node: usize, event: &Event, state: &Arc<JobState>) {
        let (generation, sealed) = match event {
            Event::Planned { generation, .. } => (*generation, false),
            Event::Sealed { generation, .. } => (*generation, true),
            _ => return,
        };
        let mut members = state.plan.iter().flat_map(|plan| &plan.members);
        let without = members.all(|member| self.alive[member.worker.incarnation.0 as usize - 1]);
        if Some(node) == self.leader && without && self.wanted < self.alive.len() {
            let at = if sealed { &mut self.sealed } else { &mut self.planned };
            *at = self.now;
        }
        if Some(node) != self.follower() {
            return;
        }
        // One copy after the other leaves the leader.
        let copy = std::mem::take(&mut self.copy) * 1_000_000;
        let begin = self.busy.max(self.now);
        let others: Vec<usize> = (VOTERS..self.alive.len()).filter(|n| self.alive[*n]).collect();
        for (number, node) in (1_u64..).zip(others) {
            let at = begin + number * copy / LINK;
            let after = at - self.now + self.latency();
            self.busy = at;
            if sealed && without {
                self.heard = self.heard.max(self.now + after);
            }
            self.later(after, Happens::News { node, generation, sealed });
        }
    }

    fn news(&mut self, node: usize, generation: Generation, is_seal: bool) {
        if !self.alive[node] {
            return;
        }
        if !is_seal {
            for report in &mut self.heartbeats[node].workers {
                report.sealed = Some(self.cluster.sealed(node, report.worker, generation));
            }
            let after = self.random.range(100, 2_000);
            self.later(after, Happens::Beat { node, again: false });
        }
    }

    fn beat(&mut self, node: usize, again: bool) {
        if !self.alive[node] {
            return;
        }
        if again {
            self.later(BEAT, Happens::Beat { node, again });
        }
        let Some(to) = self.leader else { return };
        let message = Heartbeat { sent_micros: self.now, ..self.heartbeats[node].clone() }.into();
        self.count_beat(&message);
        let after = self.latency();
        self.later(after, Happens::Told { to, from: node, message });
    }
}

/// Between two beats of a node.
const BEAT: Micros = 100_000;

const DIGESTS: Digests = Digests { dataset: [1; 32], arithmetic: [2; 32] };

fn identity(node: usize, slots: u32, random: &mut Random) -> Identity {
    let name = NodeId::new(format!("node-{node:05}"));
    Identity {
        node: name.unwrap_or_else(|error| unreachable!("{error}")),
        store: StoreId(uuid::Uuid::from_u64_pair(random.next(), random.next())),
        boot: random.next() >> 1,
        address: address(node),
        slots,
        pid: 1,
    }
}

/// A job of which every node trains.
fn training(members: &[Identity], mesh: layouts::mesh::Mesh) -> JobState {
    let nodes = members.len() as u32;
    let spec = JobSpec {
        job: JobId(uuid::Uuid::nil()),
        config: String::new(),
        config_digest: [0; 32],
        min_nodes: 1,
        max_nodes: nodes,
        micro_batches: Some(cluster::TURNS * mesh.ranks()),
        total_steps: Step(1_000_000),
        sharding: Sharding::Zero3,
        parallel: layouts::mesh::Parallel::default(),
        max_failures: 10,
        max_preemptions: 10,
        exact: true,
        checkpoints: false,
        keep_latest_k: 1,
        encrypt_tensors: false,
        authority: String::new(),
        join_secret: String::new(),
    };
    let at = Timestamp(0);
    let mut state = JobState::found(spec, Era(0), at);
    let mut plan = Plan {
        generation: FIRST,
        shares: Some(Shares::even(cluster::TURNS * mesh.ranks(), mesh.ranks())),
        reason: "founded".into(),
        failure: false,
        ..job::era::empty_plan(Era(0), at)
    };
    for (number, member) in (1..).zip(members) {
        let Identity { node, store, boot, address, slots, .. } = member.clone();
        let incarnation = Incarnation(number);
        for (slot, worker) in (0..slots).zip((1..).map(WorkerId)) {
            let worker = WorkerRef { node: node.clone(), incarnation, worker };
            plan.members.push(Member { worker, slot, pid: 1, address });
        }
        state.execute(Command::Admit { node, store, boot, address, slots, pid: 1, at });
    }
    let timing = ResumeTiming { generation: FIRST, ..ResumeTiming::default() };
    let (restore, reason) = (Restore::Initial, String::new());
    for command in [
        Command::RecordDigests { digests: DIGESTS, at },
        Command::Plan(Plan { shards: Some(mesh.shards), ..plan }),
        Command::Seal(Seal { generation: FIRST, restore, reason, at }),
        Command::Resume { generation: FIRST, step: STEP, timing, at },
    ] {
        state.execute(command);
    }
    state
}
