//! Machines: their clocks and disks, and the process starts of their agents.

use std::{sync::Arc, time::Duration};

use actors::{
    agent::{
        Outcome, checkpoints,
        core::{AgentCore, Identity, io::Input},
        ledger,
    },
    control_group::{Founding, VirtualDisk},
};
use dcp::folder::Genesis;
use job::{
    plan::Timestamp, reforming::Begun, replicated::StateMachine, spec::JobSpec, state::JobState,
    vocabulary::ToWorker,
};
use job_types::{Era, JobId, NodeId, Step, StoreId};

use crate::{
    agent::Agent,
    arrival::Arrival,
    links::Connection,
    queue::Micros,
    storage::{BUCKET, Memory, Mount},
    views::{Access, Latency},
    worker::Happening,
    world::{Costs, Event, Seen, World, address},
};

/// A clock that counts suspended time, and a wall clock, which may jump.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    since_boot: Micros,
    /// Parts per million.
    drift: i64,
    wall: i64,
}

impl Clock {
    pub(crate) fn now(&self, at: Micros) -> Duration {
        let drifted = at as i64 + at as i64 * self.drift / 1_000_000;
        Duration::from_micros(self.since_boot + drifted as u64)
    }

    pub(crate) fn wall(&self, at: Micros) -> u64 {
        (BEGIN + at as i64 + self.wall) as u64
    }

    pub(crate) fn jump(&mut self, micros: i64) {
        self.wall += micros;
    }
}

/// Wall time when a world begins: late enough that clocks can be wrong.
const BEGIN: i64 = 1_000_000_000_000;

/// What is left of a node while no process runs.
#[derive(Clone)]
pub(crate) struct Home {
    pub(crate) disk: VirtualDisk,
    /// What an empty disk begins with.
    founding: Option<Founding>,
}

pub(crate) struct Node {
    pub(crate) name: NodeId,
    pub(crate) clock: Clock,
    pub(crate) home: Option<Home>,
    pub(crate) agent: Option<Box<Agent>>,
    /// Between two eras: the previous core, and the inputs for the next.
    pub(crate) between_eras: Option<(Box<AgentCore>, Vec<Input>)>,
    /// The boot ids that the current process had in earlier eras.
    pub(crate) former_boots: Vec<u64>,
    pub(crate) storage: Memory,
    /// Its own, if that differs from the others'.
    pub(crate) latency: Option<Latency>,
    pub(crate) mount: Arc<Mount>,
    pub(crate) link: crate::bandwidth::Link,
    /// The [`World::revision`] that its command line has.
    pub(crate) revision: u8,
    pub(crate) costs: Costs,
    /// Its command is that of the first node of `--join`.
    pub(crate) is_first: bool,
    /// Without it, a node that has no store knows the addresses of all others.
    pub(crate) arrival: Option<Arrival>,
    /// Its connections end without a reset.
    pub(crate) is_silent: bool,
    /// What a replacement can take over.
    pub(crate) detached_disk: Option<Home>,
    pub(crate) last_process: Option<Identity>,
    /// Its process was told to leave.
    pub(crate) is_leaving: bool,
    /// It left for good.
    pub(crate) left: bool,
    /// Its agent does not run until then.
    stopped_until: Micros,
    pub(crate) stopped_since: Micros,
    pub(crate) disk_hangs_until: Micros,
    pub(crate) folder_hangs_until: Micros,
    pub(crate) reads_hang_until: Micros,
    /// When the Raft member's timer fires.
    pub(crate) turn_at: Option<Micros>,
    turn_asked: bool,
    syncing: bool,
}

impl Node {
    /// Until when its agent does not run.
    pub(crate) fn stopped(&self, now: Micros) -> Option<Micros> {
        (self.stopped_until > now).then_some(self.stopped_until)
    }

    pub(crate) fn stop(&mut self, now: Micros, until: Micros) {
        if self.stopped(now).is_none() {
            self.stopped_since = now;
        }
        self.stopped_until = self.stopped_until.max(until);
    }

    pub(crate) fn runs(&self, now: Micros) -> bool {
        self.agent.is_some() && self.stopped(now).is_none()
    }
}

impl World {
    /// The first node's claim of the folder, and what it founds (LG-1).
    pub(crate) fn found(&mut self) {
        let claimed = self.memory.open().append(0, &dcp::folder::Record::Genesis(genesis()));
        debug_assert!(claimed.is_ok());
        self.add_node();
        self.create_job();
    }

    pub(crate) fn create_job(&mut self) {
        let state = self.new_job(Era(0), Timestamp(BEGIN as u64));
        self.nodes[0].home = Some(home(self.store(), &state));
    }

    /// As an agent creates it: all nodes are known to share a bucket.
    fn new_job(&self, era: Era, at: Timestamp) -> JobState {
        let mut state = JobState::found(self.spec(), era, at);
        if self.memory.is_bucket() && state.spec.checkpoints {
            state.reforming = job::reforming::Reforming::on();
        }
        state
    }

    fn spec(&self) -> JobSpec {
        let settings = &self.settings;
        let is_auto = self.hardware.as_ref().is_some_and(|it| it.costs.model.auto_recompute);
        let recompute = if is_auto { r#""activation_checkpoint": {"mode": "auto"}, "# } else { "" };
        JobSpec {
            job: JobId(uuid::Uuid::nil()),
            config: format!(
                r#"{{{recompute}"checkpoint": {{"recovery": {}, "interval_minutes": {}, "folder": "{}"}}}}"#,
                self.saves_for_recovery,
                self.save_minutes.map_or("null".into(), |minutes| minutes.to_string()),
                if self.memory.is_bucket() { BUCKET } else { "" },
            ),
            config_digest: [self.revision; 32],
            min_nodes: settings.min_nodes,
            max_nodes: settings.max_nodes,
            micro_batches: settings.micro_batches,
            total_steps: Step(settings.steps),
            sharding: settings.sharding,
            parallel: settings.parallel,
            max_failures: self.max_failures,
            max_preemptions: 1_000,
            exact: true,
            checkpoints: true,
            keep_latest_k: settings.keep_latest_k,
            encrypt_tensors: false,
            authority: String::new(),
            join_secret: String::new(),
        }
    }

    /// The identity of an empty disk.
    fn store(&mut self) -> StoreId {
        StoreId(uuid::Uuid::from_u64_pair(self.random.next(), self.random.next()))
    }

    /// One more machine, whose agent starts soon.
    pub fn add_node(&mut self) {
        let number = self.nodes.len();
        // Names do not sort as the nodes came.
        let name = format!("n{:02}-{number}", self.random.range(0, 99));
        let clock = Clock {
            since_boot: self.random.range(1, 1 << 40),
            drift: self.random.range(0, 200) as i64 - 100,
            wall: self.random.range(0, 2_000_000) as i64 - 1_000_000,
        };
        let storage = self.memory.for_new_node();
        self.nodes.push(Node {
            name: NodeId::new(name).unwrap_or_else(|error| unreachable!("{error}")),
            clock,
            home: None,
            agent: None,
            between_eras: None,
            former_boots: Vec::new(),
            turn_asked: false,
            mount: storage.mount(),
            storage,
            link: Default::default(),
            latency: None,
            revision: self.revision,
            costs: Costs::default(),
            is_first: number == 0,
            arrival: None,
            is_silent: false,
            detached_disk: None,
            last_process: None,
            is_leaving: false,
            left: false,
            stopped_until: 0,
            stopped_since: 0,
            disk_hangs_until: 0,
            folder_hangs_until: 0,
            reads_hang_until: 0,
            turn_at: None,
            syncing: false,
        });
        let after = self.random.range(0, 300_000);
        self.later(after, Event::Start(number));
    }

    /// The launcher starts a node's agent: from its store, or into the group.
    pub(crate) fn start(&mut self, node: usize) {
        if self.nodes[node].agent.is_some() || self.nodes[node].left {
            return;
        }
        // A process that cannot open its folder exits, and its launcher tries again.
        let is_new_process = self.nodes[node].between_eras.is_none();
        let is_refused = matches!(self.access(node), Access::Failing | Access::ReadOnly);
        if self.drains_commands(node) || (is_new_process && is_refused) {
            return self.later(RETRY, Event::Start(node));
        }
        let home = self.nodes[node].home.clone().or_else(|| self.join(node));
        let Some(home) = home else { return self.later(RETRY, Event::Start(node)) };
        let me = Identity {
            node: self.nodes[node].name.clone(),
            store: home.disk.id(),
            boot: self.random.next() >> 1,
            address: address(node),
            slots: self.slots,
            pid: 1,
        };
        let (boot, store) = (me.boot, me.store);
        if is_new_process {
            self.nodes[node].mount = self.nodes[node].storage.mount();
            self.nodes[node].costs = Costs::default();
        }
        let Home { disk, founding } = home.clone();
        self.nodes[node].home = Some(home);
        match Agent::start(me, &disk, founding, self.timeouts, self.moment(node)) {
            Ok(mut agent) => {
                agent.core.set_failure_domain(self.zone(node));
                self.nodes[node].agent = Some(Box::new(agent));
            }
            Err(error) => {
                let what = format!("node {} does not start: {error}", self.nodes[node].name);
                return self.seen.push(Seen::Broken(what));
            }
        }
        (self.nodes[node].turn_at, self.nodes[node].syncing) = (None, false);
        self.nodes[node].turn_asked = false;
        self.lend_backlog(node);
        self.inherit(node, boot);
        self.ask_turn(node);
        self.later(0, Event::Tick { node, boot });
        for peer in 0..self.nodes.len() {
            self.link(node, peer, (boot, store));
        }
    }

    /// The agent of a new era takes over its process's workers.
    fn inherit(&mut self, node: usize, boot: u64) {
        let Some((previous, backlog)) = self.nodes[node].between_eras.take() else { return };
        let workers = self.workers.iter_mut().filter(|worker| worker.boot == previous.me().boot);
        workers.for_each(|worker| worker.boot = boot);
        self.with(node, |agent, _, _| agent.core.inherit(*previous));
        backlog.into_iter().for_each(|input| self.input(node, input));
    }

    /// Two agents of one era get to know each other.
    pub(crate) fn link(&mut self, node: usize, peer: usize, (boot, store): (u64, StoreId)) {
        let era = self.nodes[node].agent.as_ref().map(|agent| agent.core.job().era);
        let other =
            self.nodes[peer].agent.as_ref().filter(|agent| Some(agent.core.job().era) == era);
        let Some(other) = other.filter(|_| peer != node) else { return };
        let (peer_boot, peer_store) = (other.core.me().boot, other.core.me().store);
        *self.links.connection(node, peer) = Connection { heard: self.now, is_closed: false };
        let after = self.random.range(1_000, 200_000);
        self.input_later(after, (node, boot), Input::LinkUp(peer_store, self.name(peer).clone()));
        self.input_later(after, (peer, peer_boot), Input::LinkUp(store, self.name(node).clone()));
    }

    /// All agents link again: the network changed.
    pub(crate) fn link_all(&mut self) {
        for node in 0..self.nodes.len() {
            let Some(agent) = &self.nodes[node].agent else { continue };
            let me = (agent.core.me().boot, agent.core.me().store);
            (0..node).for_each(|peer| self.link(node, peer, me));
        }
    }

    /// Asks the others to be let in: any member can, unless the name is taken.
    fn join(&mut self, node: usize) -> Option<Home> {
        // A frozen node has outlived a requeue and runs again, so the job is not silent after all.
        if self.requeued && (0..self.nodes.len()).any(|old| self.runs(old)) {
            self.requeued = false;
            let new = self.nodes.iter_mut().filter(|node| node.home.is_none());
            new.for_each(|node| node.arrival = Some(Arrival::new(self.now)));
        }
        if self.restarts_job(node) {
            self.requeued = true;
            return self.found_again(node);
        }
        let name = self.nodes[node].name.clone();
        let knows_all = self.memory.is_bucket()
            || self.nodes[node].arrival.as_ref().is_none_or(|of| of.trusts_folder);
        let both = |peer: &usize| {
            self.links.pass(node, *peer, self.now) && self.links.pass(*peer, node, self.now)
        };
        let admits = |peer: &Node| {
            knows_all
                || peer.is_first
                || peer.agent.as_ref().is_some_and(|of| of.core.is_stranded())
        };
        let runs = |peer: &usize| self.runs(*peer) && admits(&self.nodes[*peer]);
        let runs =
            |peer: &usize| runs(peer) && self.nodes[*peer].revision == self.nodes[node].revision;
        let peers: Vec<usize> = (0..self.nodes.len()).filter(runs).filter(both).collect();
        let Some(peer) = self.random.pick(&peers) else { return self.found_again(node) };
        let agent = self.nodes[peer].agent.as_ref()?;
        // Its old store is gone: it is somebody else, once the group knows that. Without a
        // leader nobody will (LG-3).
        let free = agent.core.job().nodes.get(&name).is_none_or(|known| !known.is_live());
        let free = free || agent.core.raft().leader.is_none() || agent.core.has_lost_quorum();
        let founding = agent.group.founding().clone();
        let store = self.store();
        free.then(|| Home { disk: VirtualDisk::new(store), founding: Some(founding) })
    }

    /// No store is left anywhere: a person says so, and the job is founded again from
    /// the folder (`--reform`).
    fn found_again(&mut self, node: usize) -> Option<Home> {
        if !self.can_write(node) || self.nodes[node].revision != self.revision {
            return None;
        }
        if !std::mem::take(&mut self.requeued) && self.nodes.iter().any(|node| node.home.is_some())
        {
            return None;
        }
        let folder = self.memory.open();
        let era = Era(folder.next_era().ok()?);
        let contest =
            actors::agent::folder::new_era::restart_as(&folder, era, &founder(node), &self.spec())
                .ok()?;
        let ledger::Contest::Won { checkpoints } = contest else { return None };
        let at = Timestamp(self.nodes[node].clock.wall(self.now));
        let recorded = checkpoints::recorded(checkpoints);
        let mut state = self.new_job(era, at).going_on(recorded);
        if let Some((past, _)) = &self.record {
            state.continue_history(past.clone(), "lost all nodes", at);
        }
        self.seen.push(Seen::EraBegun { era, node });
        let store = self.store();
        Some(home(store, &state))
    }

    /// This node has won an era, and a store of its own in it.
    pub(crate) fn begin(&mut self, node: usize, state: &JobState) -> Begun {
        self.seen.push(Seen::EraBegun { era: state.era, node });
        let store = self.store();
        self.nodes[node].home = Some(home(store, state));
        Begun { era: state.era, address: address(node).to_string(), ca_pin: String::new() }
    }

    /// The era of the node at `to`, if that is reachable and has the token of the members of `job`.
    pub(crate) fn find_era(
        &self,
        node: usize,
        to: std::net::SocketAddr,
        job: &JobState,
    ) -> Option<Begun> {
        let peer = (0..self.nodes.len()).find(|peer| address(*peer) == to && self.runs(*peer))?;
        let founding = self.nodes[peer].agent.as_ref()?.group.founding();
        let next = JobState::restore(&founding.state).ok()?;
        let answers = self.links.pass(node, peer, self.now)
            && self.links.pass(peer, node, self.now)
            && next.era.0 == job.era.0 + 1
            && !next.chain.is_empty()
            && next.spec.config_digest == job.spec.config_digest;
        answers.then(|| Begun { era: next.era, address: to.to_string(), ca_pin: String::new() })
    }

    /// A member of a newer era lets a node in: its founder if it is there, or another
    /// one that left word in the folder.
    pub(crate) fn enter_era(&mut self, node: usize, era: Era, founder: &str) -> bool {
        let there = |peer: &usize| {
            self.links.pass(node, *peer, self.now)
                && self.links.pass(*peer, node, self.now)
                && self.nodes[*peer].runs(self.now)
                && self.nodes[*peer].agent.as_ref().is_some_and(|agent| agent.core.job().era == era)
        };
        let mut peers: Vec<usize> = (0..self.nodes.len()).filter(there).collect();
        peers.sort_by_key(|peer| address(*peer).to_string() != founder);
        let host = peers.first().and_then(|peer| self.nodes[*peer].agent.as_ref());
        let digest = [self.nodes[node].revision; 32];
        let host = host.filter(|agent| agent.core.job().spec.config_digest == digest);
        let Some(founding) = host.map(|agent| agent.group.founding().clone()) else { return false };
        let store = self.store();
        let home = Home { disk: VirtualDisk::new(store), founding: Some(founding) };
        self.nodes[node].home = Some(home);
        true
    }

    /// The group's member is to be turned soon.
    pub(crate) fn ask_turn(&mut self, node: usize) {
        if !std::mem::replace(&mut self.nodes[node].turn_asked, true) {
            self.later(0, Event::Turn(node));
        }
    }

    fn turn_after(&mut self, node: usize, after: Micros) {
        let at = self.now + after;
        if self.nodes[node].turn_at.is_none_or(|planned| at + DRIFT < planned) {
            self.nodes[node].turn_at = Some(at);
            self.later(after, Event::Turn(node));
        }
    }

    pub(crate) fn turn(&mut self, node: usize) {
        let fired = self.nodes[node].turn_at.take_if(|at| *at <= self.now).is_some();
        if !std::mem::take(&mut self.nodes[node].turn_asked) && !fired {
            return;
        }
        let mut next = Ok(Duration::ZERO);
        self.with(node, |agent, at, todo| next = agent.turn(at, todo));
        match next {
            Ok(next) => {
                let now = self.clock(node);
                let after = next.saturating_sub(now).as_micros() as Micros + 1;
                // A slow clock must have reached that time too.
                self.turn_after(node, after + after / 9_000 + 1);
            }
            Err(why) => {
                let what = format!("the member of {} stopped: {why}", self.nodes[node].name);
                self.seen.push(Seen::Broken(what));
            }
        }
        self.sync(node);
    }

    /// The disk takes its time, and everything that queued up meanwhile.
    fn sync(&mut self, node: usize) {
        let Some(home) = &self.nodes[node].home else { return };
        let count = home.disk.queued();
        let Some(boot) = self.nodes[node].agent.as_ref().map(|agent| agent.core.me().boot) else {
            return;
        };
        if count == 0 || self.nodes[node].syncing {
            return;
        }
        self.nodes[node].syncing = true;
        let after = match self.random.percent(3) {
            true => self.random.range(10_000, 80_000),
            false => self.random.range(300, 4_000),
        };
        self.later(after, Event::Synced { node, boot, count });
    }

    pub(crate) fn synced(&mut self, node: usize, count: usize) {
        let is_full = self.full_disks.get(&node).is_some_and(|until| self.now < *until);
        if let Some((home, agent)) =
            self.nodes[node].home.as_ref().zip(self.nodes[node].agent.as_ref())
        {
            if is_full {
                home.disk.fail("the node store: the disk is full");
                let boot = agent.core.me().boot;
                return self.later(500_000, Event::Synced { node, boot, count });
            }
            home.disk.sync(count);
        }
        self.nodes[node].syncing = false;
        self.ask_turn(node);
        self.sync(node);
    }

    /// An agent ends by itself; its launcher starts it again unless it is over.
    pub(crate) fn ended(&mut self, node: usize, outcome: Option<Outcome>) {
        self.nodes[node].left |= matches!(
            outcome,
            Some(
                Outcome::Finished | Outcome::Left | Outcome::Refused(_) | Outcome::Failed(_, true)
            )
        );
        if let Some(outcome) = outcome {
            self.seen.push(Seen::AgentExited { node, outcome });
            let after = self.random.range(100_000, 1_000_000);
            self.end_agent(node, after);
        } else if let Some(core) = self.close(node, 50_000) {
            self.nodes[node].former_boots.push(core.me().boot);
            self.nodes[node].between_eras = Some((core, Vec::new()));
        }
    }

    /// The process is gone. Its worker notices when the pipe closes (LS-3).
    pub(crate) fn end_agent(&mut self, node: usize, restart_after: Micros) {
        self.nodes[node].former_boots.clear();
        self.nodes[node].is_leaving = false;
        let previous = self.nodes[node].between_eras.take().map(|(core, _)| core);
        let Some(core) = self.close(node, restart_after).or(previous) else { return };
        let orphans: Vec<usize> = (0..self.workers.len())
            .filter(|w| self.workers[*w].alive && self.workers[*w].boot == core.me().boot)
            .collect();
        for worker in orphans {
            // All of them may go on for as long as their leases last (GN-4).
            let after = match self.random.percent(50) {
                true => self.random.range(10_000, 600_000),
                false => self.random.range(100, 5_000),
            };
            self.later(after, Event::Worker(worker, Happening::Order(ToWorker::End)));
        }
    }

    /// An agent leaves its Raft group. Others notice when its connections are reset (LS-2).
    fn close(&mut self, node: usize, restart_after: Micros) -> Option<Box<AgentCore>> {
        let core = Box::new(self.nodes[node].agent.take()?.core);
        self.nodes[node].stopped_until = 0;
        let (peer, peer_boot) = (core.me().store, core.me().boot);
        self.abandon(peer_boot);
        if let Some(home) = &mut self.nodes[node].home {
            let kept = self.random.range(0, home.disk.queued() as u64) as usize;
            home.disk.crash(kept);
            // An empty disk that was founded is one no more.
            home.founding = home.founding.take().filter(|_| home.disk.founding().is_none());
        }
        for other in 0..self.nodes.len() {
            // Some connections are cut silently.
            let sees = self.random.percent(85) && self.links.pass(node, other, self.now);
            let Some(boot) = self.nodes[other].agent.as_ref().map(|agent| agent.core.me().boot)
            else {
                continue;
            };
            if sees && !self.nodes[node].is_silent {
                let after = self.random.range(1_000, 60_000);
                self.input_later(after, (other, boot), Input::LinkDown(peer));
                self.input_later(after, (other, boot), Input::PeerDied(peer, peer_boot));
            }
        }
        self.later(restart_after, Event::Start(node));
        Some(core)
    }
}

/// A timer is not set again for a difference that clock drift explains.
const DRIFT: Micros = 5_000;

/// Between two rounds of asking to be let in.
const RETRY: Micros = 200_000;

fn home(store: StoreId, state: &JobState) -> Home {
    let founding = Founding {
        job: state.spec.job,
        founder: store.raft_id(),
        state: StateMachine::snapshot(state),
    };
    Home { disk: VirtualDisk::new(store), founding: Some(founding) }
}

fn genesis() -> Genesis {
    Genesis {
        job: uuid::Uuid::nil().to_string(),
        config_digest: job::state::hex(&[0; 32]),
        seed: 0,
        ca_pin: String::new(),
        config: Default::default(),
    }
}

fn founder(node: usize) -> ledger::Founder {
    ledger::Founder {
        nodes: vec![node.to_string()],
        address: address(node).to_string(),
        ca_pin: String::new(),
    }
}
