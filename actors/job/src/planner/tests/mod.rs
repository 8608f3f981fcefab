//! Tables over small worlds: what is decided, one line a command.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use job_types::{
    Incarnation, NodeId, StoreId, WorkerId,
    finish::FinalReport,
    health::{Health, NodeHealth},
    shard::Shard,
};
use settings::Config;

use super::*;
use crate::{
    failure::FailureKind,
    hosts::HostChange,
    leader::Moment,
    plan::{Purpose, Restore, Stop, Timestamp, WorkerRef},
    planner::view::Heard,
    report::{Position, Progress, ResumeTiming, Sealed, WorkerReport, WorkerState},
    spec::JobSpec,
    state::{Phase, PlanCause},
    trust::Trust,
    vocabulary::Heartbeat,
};
use layouts::Sharding;

mod absence;
mod agreement;
mod capacity;
mod churn;
mod ending;
mod exclusion;
mod failures;
mod growth;
mod handover;
mod hosts;
mod integrity;
mod machines;
mod reforming;
mod sealing;
mod sharding;
mod staleness;
mod worker_errors;

const LIMITS: Limits = Limits {
    suspect: Duration::from_millis(800),
    lease: Duration::from_millis(700),
    seal: Duration::from_millis(2_400),
    step: Duration::from_secs(60),
    accusation: Duration::from_millis(300),
    settle: Duration::from_millis(100),
    settle_max: Duration::from_millis(2_400),
};

const LAST: u64 = 100;

/// A job and what its leader, `n1`, has heard. A node's boot is its number,
/// plus 100 for each further process start.
#[derive(Clone)]
pub(super) struct World {
    pub(super) state: JobState,
    pub(super) view: View,
    pub(super) health: BTreeMap<NodeId, NodeHealth>,
    pub(super) training_on: BTreeSet<NodeId>,
    pub(super) preempted: BTreeSet<NodeId>,
    pub(super) failures: BTreeMap<NodeId, Vec<(WorkerId, FailureKind)>>,
    pub(super) machines: BTreeMap<NodeId, crate::hosts::MachineId>,
    pub(super) unresponsive: BTreeMap<NodeId, Vec<WorkerId>>,
    pub(super) absences: super::view::Absences,
    pub(super) diagnosis: Option<crate::probe::Diagnosis>,
    pub(super) measurements: BTreeMap<NodeId, Box<crate::measurements::Measurements>>,
}

pub(super) fn id(number: u64) -> NodeId {
    NodeId::new(format!("n{number}")).expect("a good name")
}

fn micros(duration: Duration) -> Timestamp {
    Timestamp(duration.as_micros() as u64)
}

impl World {
    /// Nobody is there yet.
    pub(super) fn empty(tune: impl FnOnce(&mut JobSpec)) -> Self {
        let mut spec = JobSpec { total_steps: Step(LAST), ..JobSpec::plain() };
        tune(&mut spec);
        let now = Duration::from_secs(100);
        let state = JobState::found(spec, Era(1), micros(now));
        let view = View {
            leader_since: Duration::ZERO,
            evicted_at: Duration::ZERO,
            voters: Some(BTreeSet::new()),
            ..View::new(id(1), Config::default(), Moment { now, clock: micros(now) })
        };
        let (health, training_on, failures, absences, measurements) = Default::default();
        Self {
            state,
            view,
            preempted: BTreeSet::new(),
            health,
            training_on,
            failures,
            machines: BTreeMap::new(),
            unresponsive: BTreeMap::new(),
            absences,
            diagnosis: None,
            measurements,
        }
    }

    /// `nodes` nodes trained up to step 10 in generation 1.
    pub(super) fn training(nodes: u64, tune: impl FnOnce(&mut JobSpec)) -> Self {
        let mut world = Self::empty(tune);
        (1..=nodes).for_each(|number| world.join(number));
        world.pass(100);
        world.follow();
        world.seal_members(|_| Position::Fresh);
        world.follow();
        world.step(10);
        world.follow();
        assert_eq!(world.state.committed, Step(10), "the world trains");
        world
    }

    pub(super) fn pass(&mut self, millis: u64) {
        self.view.now += Duration::from_millis(millis);
        self.view.clock = micros(self.view.now);
        // Everybody keeps beating; who should be silent is set back by hand.
        let now = self.view.now;
        self.view.heard.values_mut().for_each(|heard| heard.at = now);
        for elapsed in [0, millis].map(Duration::from_millis) {
            self.absences.durations =
                self.observe(|view| super::absence::advance(&self.state, view, elapsed));
            self.absences.waited =
                self.observe(|view| self.absences.waited.after(&self.state, view, elapsed));
        }
    }

    /// A node with one ready worker beats.
    pub(super) fn join(&mut self, number: u64) {
        self.start(number);
        self.worker(number).state = WorkerState::Ready;
        self.view.quiet_since = self.view.now;
    }

    /// A process start of a node's agent beats, its worker is starting.
    pub(super) fn start(&mut self, number: u64) {
        let before = self.view.heard.get(&id(number)).map_or(0, |heard| heard.heartbeat.boot);
        let boot = if before == 0 { number } else { before + 100 };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 4000 + number as u16));
        let worker = WorkerReport {
            worker: WorkerId(1),
            slot: 0,
            pid: 1000 + number as u32,
            state: WorkerState::Starting,
            address: Some(address),
            digests: None,
            sealed: None,
            progress: None,
            resumed: None,
            saved: Vec::new(),
            accuses: None,
            save_failed: None,
            unloadable: None,
            finished: None,
        };
        let store = StoreId(uuid::Uuid::from_u128(u128::from(number)));
        let heartbeat =
            Heartbeat { workers: vec![worker], ..Heartbeat::new(id(number), store, boot, address) };
        self.view.heard.insert(id(number), Heard::new(heartbeat, self.view.now));
    }

    pub(super) fn report(&mut self, number: u64) -> &mut Heartbeat {
        &mut self.view.heard.get_mut(&id(number)).expect("it was heard").heartbeat
    }

    pub(super) fn worker(&mut self, number: u64) -> &mut WorkerReport {
        self.report(number).workers.last_mut().expect("it has a worker")
    }

    /// The worker of a node was killed, and its agent starts another.
    pub(super) fn kill_worker(&mut self, number: u64) {
        let mut young = self.worker(number).clone();
        let old = self.worker(number);
        old.state = WorkerState::Lost("killed".into());
        old.sealed = None;
        young.worker.0 += 1;
        young.state = WorkerState::Starting;
        (young.sealed, young.progress, young.finished) = (None, None, None);
        young.resumed = None;
        self.report(number).workers.push(young);
        self.view.quiet_since = self.view.now;
    }

    /// Members of the newest plan answer it.
    pub(super) fn seal_members(&mut self, position: impl Fn(u64) -> Position) {
        let lineage = self.state.chain.last().map(|link| (link.era, link.generation));
        for number in self.members() {
            let position = position(number);
            let open = matches!(position, Position::Open(_));
            self.answer(
                number,
                Sealed {
                    generation: self.state.generation(),
                    position,
                    lineage: lineage.filter(|_| position != Position::Fresh),
                    verdict: open.then(|| vec![7]),
                    shard: Shard::WHOLE,
                },
            );
        }
    }

    pub(super) fn answer(&mut self, number: u64, sealed: Sealed) {
        self.worker(number).sealed = Some(sealed);
    }

    /// Members apply a step in the newest generation.
    pub(super) fn step(&mut self, step: u64) {
        let generation = self.state.generation();
        for number in self.members() {
            let worker = self.worker(number);
            worker.progress = Some(Progress {
                generation,
                step: Step(step),
                loss: 1.0,
                max_loss: 1.0,
                grad_norm: 1.0,
                learning_rate: 1.0,
                tokens: 1,
                micros: 1000,
                communication_micros: 0,
                usage: Default::default(),
            });
            worker.resumed =
                Some(ResumeTiming { generation, step_micros: 1000, ..Default::default() });
        }
    }

    /// Numbers of the nodes in the newest plan.
    pub(super) fn members(&self) -> Vec<u64> {
        let members = self.state.plan.iter().flat_map(|plan| &plan.members);
        members.map(|member| member.worker.node.as_str()[1..].parse().expect("a number")).collect()
    }

    pub(super) fn checkpoint(&mut self, step: u64) {
        let link = *self.state.chain.last().expect("something was trained");
        let events = self.state.execute(Command::CommitCheckpoint {
            recovery: false,
            era: link.era,
            generation: link.generation,
            step: Step(step),
            stage: String::new(),
            files: Vec::new(),
            stall_micros: 0,
            at: self.view.clock,
        });
        assert!(events.is_some(), "step {step} is official");
    }

    pub(super) fn decide(&self) -> Decision {
        self.observe(|view| next_decision(&self.state, view, &LIMITS, [7; 32]))
    }

    pub(super) fn observe<T>(&self, look: impl FnOnce(&View) -> T) -> T {
        let mut view = self.view.clone();
        view.settings = Config::of_job(&self.state.spec.config);
        for (name, heard) in &mut view.heard {
            (heard.first_heard, heard.arrived) = (heard.at, heard.at);
            let heartbeat = &mut heard.heartbeat;
            heartbeat.health = self.health.get(name).cloned().unwrap_or_default();
            heartbeat.failures = self.failures.get(name).cloned().unwrap_or_default();
            heartbeat.unresponsive = self.unresponsive.get(name).cloned().unwrap_or_default();
            heartbeat.machine = self.machines.get(name).copied();
            heartbeat.trains_on = self.training_on.contains(name);
            heartbeat.preempted = self.preempted.contains(name);
        }
        view.diagnosis = self.diagnosis.clone();
        view.absences = self.absences.clone();
        view.pricing.nodes = self.measurements.clone();
        view.pricing.refresh(&self.state, &view.settings, view.clock);
        look(&view)
    }

    /// Makes one decision a fact, as the leader's shell does. Applying it once
    /// more changes nothing (level-triggered).
    pub(super) fn act(&mut self) -> Decision {
        let decision = self.decide();
        let before = self.state.generation();
        for command in decision.commands.clone() {
            assert!(self.state.execute(command.clone()).is_some(), "{command:?} does not fit");
            if let Command::Evict { node, .. } | Command::Refuse { node, .. } = command {
                self.view.evicted_at = self.view.now;
                self.view.heard.remove(&node);
            }
        }
        for command in &decision.commands {
            let events = self.state.clone().execute(command.clone());
            assert!(events.is_none(), "{command:?} twice: {events:?}");
        }
        if self.state.generation() != before {
            self.view.planned_since = self.view.now;
            self.view.accused_since = None;
        }
        for (name, heard) in &mut self.view.heard {
            let known = self.state.nodes.get(name).filter(|node| node.boot == heard.heartbeat.boot);
            heard.heartbeat.incarnation = known.map(|node| node.incarnation);
        }
        decision
    }

    /// Acts until nothing is left to do.
    pub(super) fn follow(&mut self) {
        for _ in 0..10 {
            if self.act().commands.is_empty() {
                return;
            }
        }
        panic!("decisions do not end: {:?}", self.decide());
    }
}

/// The decision in `world`, then what follows from it, one line each.
#[track_caller]
pub(super) fn check(world: &mut World, expected: &[&str]) {
    let lines = lines(&world.act());
    assert_eq!(lines, expected);
}

fn lines(decision: &Decision) -> Vec<String> {
    let commands = decision
        .commands
        .iter()
        .flat_map(|command| [line(command)].into_iter().chain(details(command)));
    let effects = decision.effects.iter().map(|effect| match effect {
        Effect::Assemble { generation, step, shards, .. } => {
            format!("assemble {step} of generation {generation} from {} shards", shards.len())
        }
        Effect::Discard { generation, step, .. } => {
            format!("discard {step} of generation {generation}")
        }
        Effect::Verify(step) => format!("verify {step}"),
    });
    let waiting = decision.waiting.iter().map(|waiting| format!("... {waiting}"));
    commands.chain(effects).chain(waiting).collect()
}

/// What a plan comes with, one line each.
fn details(command: &Command) -> Vec<String> {
    let Command::Plan(plan) = command else { return Vec::new() };
    let layout = plan.shards.map(|shards| format!("shard over {shards}"));
    let excuse = plan.is_excused.then(|| "excuse".to_owned());
    // The reason of a plan already names a lost machine.
    let cause = plan.cause.filter(|cause| *cause != PlanCause::LostMachine);
    let cause = cause.map(|cause| format!("{cause:?}"));
    [layout, excuse, cause].into_iter().flatten().collect()
}

fn line(command: &Command) -> String {
    match command {
        Command::Admit { node, .. } => format!("admit {node}"),
        Command::Evict { node, cause, .. } => format!("evict {node}: {cause}"),
        Command::HoldBack { node, stays, .. } => format!("hold {node} back after {stays} stays"),
        Command::Leave { node, .. } => format!("leave {node}"),
        Command::RecordDigests { digests, .. } => {
            format!("record {} {}", digests.dataset[0], digests.arithmetic[0])
        }
        Command::Refuse { node, cause, .. } => format!("refuse {node}: {}", brief(cause)),
        Command::Tolerate { node, cause, .. } => format!("tolerate {node}: {}", brief(cause)),
        Command::ChangeTokens(_) => "tokens".into(),
        Command::SetReforming(reforming) => format!(
            "re-forming {}: {}",
            if reforming.automatic { "on" } else { "off" },
            reforming.why.split(':').next().unwrap_or_default()
        ),
        Command::Plan(plan) => {
            let nodes: Vec<&str> = plan.members.iter().map(|m| m.worker.node.as_str()).collect();
            let stop = match plan.stop {
                Stop::Now => "now",
                Stop::AtStepBoundary => "at the boundary",
            };
            let purpose = match plan.purpose {
                Purpose::Train => "",
                Purpose::SaveAndStop => " to save",
            };
            let failure = if plan.failure { " (failure)" } else { "" };
            let (generation, reason) = (plan.generation, &plan.reason);
            format!("plan {generation} [{}] {stop}{purpose}{failure}: {reason}", nodes.join(" "))
        }
        Command::Seal(seal) => {
            let from = match &seal.restore {
                Restore::Live { sources, receivers, verdict, .. } => {
                    let from: Vec<u32> = sources.iter().map(|source| source.rank).collect();
                    let verdict = if verdict.is_some() { " with a verdict" } else { "" };
                    format!(" from {from:?} to {receivers:?}{verdict}")
                }
                _ => String::new(),
            };
            let (tier, step) = (seal.restore.tier(), seal.restore.step());
            format!("seal {} {tier} {step}{from}: {}", seal.generation, seal.reason)
        }
        Command::Resume { generation, step, .. } => format!("resume {generation} at {step}"),
        Command::CommitCheckpoint { step, .. } => format!("commit {step}"),
        Command::Retire { step } => format!("retire {step}"),
        Command::Distrust { step, why } => format!("distrust {step}: {why}"),
        Command::StopJob { .. } => "stop".into(),
        Command::Stopped { .. } => "stopped".into(),
        Command::Start { .. } => "start".into(),
        Command::Finish { report, .. } => format!("finish at {}", report.step),
        Command::Fail { why, .. } => format!("fail: {why}"),
        Command::RecordWorkerError(failure) => {
            format!("error on {} after {}", failure.node, failure.step)
        }
        Command::SetNonWriters(nodes) => format!("cannot write: {:?}", nodes.keys()),
        Command::Adopt(offer) => format!("adopt step {}", offer.step),
        Command::RecordPreemption { node, .. } => format!("preempt {node}"),
        Command::RecordChecksums(_) => "checksums".into(),
        Command::RecordLastStep(last) => format!("last step {}", last.step),
        Command::ChangeHost(node, HostChange::Failed { .. }) => format!("blame {node}"),
        Command::ChangeHost(node, HostChange::Exclude(_)) => format!("exclude {node}"),
        Command::ChangeHost(node, _) => format!("readmit {node}"),
        Command::LossRise(rise) => format!("rise: {rise:?}"),
    }
}

/// The cause of a refusal with its digests cut to their first byte.
fn brief(cause: &str) -> String {
    let cut = |word: &str| match word.trim_end_matches(',') {
        digest if digest.len() == 64 => format!("{}..", &digest[..2]),
        word => word.to_owned(),
    };
    cause.split(':').next().unwrap_or_default().split(' ').map(cut).collect::<Vec<_>>().join(" ")
}
