//! The agent without I/O: `handle(input, now) -> effects`.
//!
//! It is level-triggered: on each tick and each committed entry it compares its workers, and as
//! the leader the job, with what they should be. The `NodeAgent` actor and the simulator drive
//! the same core. This module is public for the simulator only.

mod commits;
mod context;
mod deadline;
mod explosion;
mod findings;
mod io;
mod leader;
mod quorum;
mod requests;
mod shutdown;
mod storage_errors;
mod timekeeper;
mod verification;
mod watchdog;
mod workers;
mod writes;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use job::{
    Step, StoreId, WorkerId,
    command::Event,
    ext::{
        AgentMessageExt, AnyAgentMessage,
        Envelope::{Base, Ext},
        Heartbeat,
    },
    failure::FailureKind,
    leader::Moment,
    message::{AgentMessage, FromWorker, ToWorker},
    report::{NodeReport, WorkerReport},
    state::{JobState, Node, Phase, Standing},
    storage::StorageError,
    supervised::Urgency,
    timeouts::Timeouts,
};

use super::{Notice, Outcome, Wish, storage::TaskResult};
use crate::{
    clock::micros,
    control_group::{Role, Status},
};
use context::Context;
pub use context::Identity;
pub use io::{
    AnyEffect, AnyInput, Effect, EffectExt, Input, InputExt, NewEra, RaftCall, RaftFuture,
    RaftResult, Record, WorkerEvent,
};
use leader::Leadership;
use quorum::Quorum;
pub use requests::Request;
use requests::Requests;
use shutdown::Shutdown;
use verification::Verifier;
use workers::Workers;

/// What an agent starts with.
pub struct Setup {
    pub me: Identity,
    pub timeouts: Timeouts,
    pub job: Arc<JobState>,
    pub raft: Status,
    /// The newest step in the node's metrics file.
    pub recorded: Step,
    /// Makes the key of a generation's tensor connections.
    pub entropy: fn() -> [u8; 32],
}

pub struct Agent {
    cx: Context,
    workers: Workers,
    leadership: Option<Leadership>,
    quorum: Quorum,
    verifier: Verifier,
    requests: Requests,
    shutdown: Shutdown,
    /// Process starts that are certainly dead, until they are evicted (LS-2).
    dead: BTreeSet<(StoreId, u64)>,
    /// Set while a flush is pending: whether a heartbeat is due with it.
    flush: Option<bool>,
    next_tick: Duration,
    was_admitted: bool,
    /// Whether the events are past the admission of this boot ID. Earlier ones are not news.
    has_replayed: bool,
    entropy: fn() -> [u8; 32],
}

impl Agent {
    #[must_use]
    pub fn new(Setup { me, timeouts, job, raft, recorded, entropy }: Setup, at: Moment) -> Self {
        let (links, effects, loopback, writes, errors, warned) = Default::default();
        let storage_timeout = job.spec.storage_timeout();
        let time = timekeeper::Timekeeper::new(at);
        Self {
            workers: Workers::new(me.slots, recorded),
            cx: Context {
                me,
                timeouts,
                job,
                raft,
                links,
                at,
                time,
                effects,
                loopback,
                writes,
                storage_timeout,
                errors,
                warned,
            },
            leadership: None,
            quorum: Quorum::new(at.now),
            verifier: Verifier::default(),
            requests: Requests::default(),
            shutdown: Shutdown::default(),
            dead: BTreeSet::new(),
            flush: None,
            next_tick: at.now,
            was_admitted: false,
            has_replayed: false,
            entropy,
        }
    }

    /// Takes over the workers of this process's agent in the previous era, before the first input.
    /// The driver then delivers the worker events that arrived since that agent's exit.
    pub fn inherit(&mut self, previous: Self) {
        self.cx.time = previous.cx.time;
        self.workers = previous.workers;
        self.workers.enter_era(&mut self.cx, previous.cx.job.era);
        self.shutdown = previous.shutdown.into_next_era();
        if self.shutdown.is_leaving() {
            self.end(Some(Outcome::Left));
        }
    }

    /// [`Self::handle_any`] for a driver that knows only [`Input`] and [`Effect`].
    pub fn handle(&mut self, input: Input, at: Moment) -> Vec<Effect> {
        self.handle_any(input.into(), at).into_iter().filter_map(io::into_base).collect()
    }

    pub fn handle_any(&mut self, input: AnyInput, at: Moment) -> Vec<AnyEffect> {
        if self.shutdown.has_exited() {
            return Vec::new();
        }
        self.cx.set_time(at.now);
        match input {
            Base(input) => self.dispatch(input),
            Ext(InputExt::Peer(from, message)) => self.on_message(from, message),
            Ext(InputExt::Worker(worker, message)) => {
                if self.workers.on_ext(&mut self.cx, worker, message) == Urgency::Now {
                    self.heartbeat();
                }
            }
            Ext(InputExt::Outage(why)) => self.cx.on_folder(Some(why)),
            Ext(InputExt::Store(error)) => self.on_store(error),
            Ext(InputExt::AssemblyInterrupted(step, generation, why)) => {
                if let Some(leadership) = &mut self.leadership {
                    leadership.on_interrupted_assembly(&mut self.cx, step, generation, why);
                }
            }
        }
        while let Some(message) = self.cx.loopback.pop_front() {
            self.on_message(self.cx.me.store, message);
        }
        self.shutdown.poll(&mut self.cx, &self.workers, self.leadership.is_some());
        self.date_effects();
        std::mem::take(&mut self.cx.effects)
    }

    fn dispatch(&mut self, input: Input) {
        match input {
            Input::Tick => self.tick(),
            Input::Flushed => {
                if self.flush.take() == Some(true) {
                    self.heartbeat();
                }
                self.decide();
            }
            Input::State(job) => self.on_state(job),
            Input::Applied(index, events) => self.on_applied(index, events),
            Input::RaftStatus(status) => self.on_status(status),
            Input::Raft(result) => self.on_raft(result),
            Input::Storage(result) => self.on_storage(result),
            Input::LinkUp(store, node) => {
                self.cx.emit(Effect::Raft(RaftCall::Reachable(store)));
                self.cx.links.insert(store, node);
                self.dead.retain(|(dead, _)| *dead != store);
                self.heartbeat();
            }
            Input::LinkDown(store) => {
                self.cx.links.remove(&store);
                self.cx.emit(Effect::Raft(RaftCall::Unreachable(store)));
            }
            Input::PeerDied(store, boot) => {
                if self.cx.raft.leader == Some(store.raft_id()) {
                    self.cx.emit(Effect::Raft(RaftCall::LeaderDied(store)));
                }
                self.dead.insert((store, boot));
                // A whole rack may fail at once: one heartbeat reports all of it.
                self.decide_soon(true);
            }
            Input::Peer(from, message) => {
                self.on_message(from, AnyAgentMessage::from_base(message))
            }
            Input::Worker(worker, event) => self.on_worker(worker, event),
            Input::Wish(wish) => {
                match wish {
                    Wish::EndNow => self.end(Some(Outcome::Interrupted)),
                    Wish::StopJob => self.shutdown.stop_job(),
                    // A node that is not a member has nothing to hand over.
                    Wish::Leave | Wish::LeaveBy(_) if self.cx.myself().is_none() => {
                        self.end(Some(Outcome::Left))
                    }
                    Wish::Leave => self.shutdown.leave(),
                    Wish::LeaveBy(deadline) => self.shutdown.leave_by(&self.cx, deadline),
                }
                self.heartbeat();
            }
            Input::Request(id, request) => self.requests.submit(&mut self.cx, id, request),
            Input::EraChanged(result) => {
                self.quorum.attempt_ended(&self.cx);
                match result {
                    Ok(()) => self.end(None),
                    Err(why) => tracing::warn!(why, "this node is in no newer era yet"),
                }
            }
        }
    }

    fn tick(&mut self) {
        let late = self.is_late();
        if self.cx.since(self.next_tick) > self.cx.timeouts.lease {
            self.quorum.woke(&self.cx);
        }
        self.next_tick = self.cx.now() + self.cx.timeouts.beat;
        if self.shutdown.has_begun() {
            return;
        }
        if let Some(at) = self.shutdown.abandon_at(&self.cx, &self.workers) {
            self.cx.send_to_leader(AgentMessage::AbandonIn(at.saturating_sub(self.cx.now())));
        }
        if self.quorum.suspends_workers(&self.cx) {
            self.workers.suspend(&mut self.cx);
        }
        self.cx.check_saved();
        self.workers.tick(&mut self.cx, late);
        self.reconcile();
        self.requests.retry(&mut self.cx);
        if let Some(outcome) = self.quorum.tick(&mut self.cx, self.shutdown.is_leaving()) {
            self.end(Some(outcome));
        }
        self.heartbeat();
        if let Some(leadership) = &mut self.leadership {
            leadership.tick(&mut self.cx, late);
        }
        self.decide();
    }

    /// Whether this process was not running, so that it must not blame others for silence.
    fn is_late(&self) -> bool {
        self.cx.timeouts.is_late(self.next_tick, self.cx.now())
    }

    fn on_applied(&mut self, index: u64, events: Vec<Event>) {
        self.cx.on_commit();
        // The state may be ahead of the events, so a leader waits for the event of its admission.
        // A follower may get that in a snapshot instead.
        self.has_replayed |= self.cx.myself().is_some_and(|me| {
            let admits_me = |event: &Event| match event {
                Event::NodeAdmitted { incarnation, .. } => *incarnation == me.incarnation,
                _ => false,
            };
            !self.leads() || events.iter().any(admits_me)
        });
        for event in events {
            self.cx.emit(Effect::Record(Record::Event(self.cx.job.era, index, event.clone())));
            if let Some(leadership) = &mut self.leadership {
                leadership.on_event(&mut self.cx, &event);
            }
            let (state, leads) = (Arc::clone(&self.cx.job), self.leads() && self.has_replayed);
            self.cx.emit(Effect::Notice(Notice::Event { event, state, leads }));
        }
        self.requests.answer(&mut self.cx);
        self.reconcile();
        self.decide();
    }

    fn on_status(&mut self, status: Status) {
        self.cx.raft = status;
        if let Some(failure) = self.cx.raft.failure.clone() {
            return self.on_raft_failure(&failure);
        }
        let term = self.cx.raft.term;
        match (self.cx.raft.role == Role::Leader, self.leads()) {
            (true, false) => {
                tracing::info!(term, "this node leads the job");
                self.leadership = Some(Leadership::take_over(&mut self.cx));
                self.heartbeat();
            }
            (false, true) => {
                tracing::info!(term, "this node leads the job no more");
                self.leadership = None;
            }
            _ => {}
        }
    }

    fn on_raft_failure(&mut self, failure: &str) {
        let why = format!("the Raft member on this node failed: {failure}");
        self.leadership = None;
        // This node's fault is not the job's while other nodes live.
        if self.cx.job.live_nodes().all(|(name, _)| *name == self.cx.me.node) {
            return self.end(Some(Outcome::Failed(why, false)));
        }
        self.cx.warn(why);
        self.end(Some(Outcome::Fenced("its Raft member failed".into())));
    }

    /// STORE-1: a node without a store leaves gracefully, unless the group cannot commit that.
    fn on_store(&mut self, error: Option<String>) {
        let Some(why) = self.cx.on_store(error).filter(|_| !self.shutdown.has_begun()) else {
            return;
        };
        self.shutdown.give_up(&mut self.cx, &why);
        let is_heard = self.cx.myself().is_some_and(|me| me.standing == Standing::Leaving);
        let patience = if is_heard { self.cx.timeouts.long_phase() } else { self.cx.timeouts.join };
        if self.cx.store_error_age() > Some(self.cx.storage_timeout + patience) {
            self.on_raft_failure(&format!("{why} (elastic.storage_timeout_s has passed)"));
        }
    }

    fn on_raft(&mut self, result: RaftResult) {
        if let RaftResult::ReadBarrier { beats, passed: true } = &result {
            self.quorum.grant_leases(&mut self.cx, beats);
        }
        if let Some(leadership) = &mut self.leadership {
            leadership.on_raft(&mut self.cx, &result);
        }
        // A rejected proposal would be rejected again at once, so it waits for the next tick.
        if matches!(result, RaftResult::Decided { passed: true }) {
            self.decide();
        }
    }

    fn on_storage(&mut self, result: TaskResult) {
        match result {
            TaskResult::Written(kind, result) => {
                self.cx.on_written(kind, result);
                self.cx.check_saved();
                if self.leadership.as_ref().is_some_and(Leadership::awaits_ledger) {
                    self.decide();
                }
            }
            TaskResult::Looked { sight, .. } => {
                let stays = !self.shutdown.is_leaving() && !self.shutdown.has_begun();
                if self.quorum.on_look(&mut self.cx, sight, stays) {
                    self.workers.suspend(&mut self.cx);
                }
            }
            TaskResult::Pulsed(pulse) => self.quorum.on_pulse_written(&mut self.cx, pulse),
            TaskResult::FilesChecked { intact } => self.verifier.on_checked(&mut self.cx, intact),
            TaskResult::Leader(result) => {
                if let Some(leadership) = &mut self.leadership {
                    leadership.on_storage(&mut self.cx, result);
                }
                self.decide();
            }
        }
    }

    fn on_message(&mut self, from: StoreId, message: AnyAgentMessage) {
        self.cx.hear_time(from, &message);
        match message {
            Base(AgentMessage::Answer { sent_micros, pulse }) => {
                self.quorum.on_answer(&self.cx, sent_micros, pulse);
                self.workers.tell_all(&mut self.cx, &self.quorum.lease());
            }
            Base(AgentMessage::Orphan { reaches }) => {
                self.quorum.on_orphan(&self.cx, from, reaches)
            }
            Ext(AgentMessageExt::Fenced { boot, kind, cause, refused })
                if boot == self.cx.me.boot =>
            {
                self.end_as(kind, Some(self.shutdown.evicted(kind, &cause, refused)));
            }
            Ext(AgentMessageExt::StorageError(error)) => self.cx.on_storage_error_elsewhere(error),
            Base(AgentMessage::TimedOut(generation)) => {
                self.workers.time_out(&mut self.cx, generation)
            }
            Base(AgentMessage::Hurry(generation)) => self.workers.hurry(&mut self.cx, generation),
            Base(AgentMessage::ResendIndexes) => self.workers.resend_indexes(),
            Base(AgentMessage::Verify { id, step, record }) => {
                self.verifier.on_request(&mut self.cx, from, id, step, record);
            }
            message => {
                let Some(leadership) = &mut self.leadership else { return };
                if leadership.on_message(&mut self.cx, from, message) {
                    self.decide_soon(false);
                }
            }
        }
    }

    fn on_worker(&mut self, worker: WorkerId, event: WorkerEvent) {
        if matches!(event, WorkerEvent::Spawned { .. }) {
            let first = if self.shutdown.has_begun() { ToWorker::End } else { self.quorum.lease() };
            self.cx.tell(worker, first);
        }
        if let WorkerEvent::Message(FromWorker::OutOfData(why)) = &event {
            self.shutdown.give_up(&mut self.cx, &format!("its worker cannot run: {why}"));
            self.heartbeat();
        }
        if self.workers.on_event(&mut self.cx, worker, event) == Urgency::Now {
            self.heartbeat();
        }
    }

    fn reconcile(&mut self) {
        if self.shutdown.has_begun() {
            return;
        }
        if !self.quorum.is_overtaken() {
            self.workers.reconcile(&mut self.cx);
        }
        let (job, me) = (&self.cx.job, self.cx.myself());
        self.was_admitted |= me.is_some();
        let ending = match (&job.phase, me) {
            (Phase::Finished(_), _) => Some((None, Outcome::Finished)),
            (Phase::Stopped, Some(_)) => Some((None, Outcome::Stopped)),
            (Phase::Failed { why, final_ }, _) if *final_ || me.is_some() => {
                Some((job.failure(), Outcome::Failed(why.clone(), *final_)))
            }
            (_, Some(me)) => {
                me.fenced().zip(job.removal(&self.cx.me.node)).map(|((cause, refused), kind)| {
                    (Some(kind), self.shutdown.evicted(kind, cause, refused))
                })
            }
            (_, None) if self.was_admitted => {
                let cause = "another process joined with this node's id";
                Some((None, self.shutdown.evicted(FailureKind::Other, cause, false)))
            }
            (_, None) => None,
        };
        let works = job.is_going() && me.is_some_and(Node::is_live);
        if let Some((kind, outcome)) = ending {
            self.end_as(kind.unwrap_or_default(), Some(outcome));
        } else if works && !self.shutdown.is_leaving() && !self.quorum.is_overtaken() {
            self.workers.fill(&mut self.cx);
        }
    }

    /// Reports to the leader, or to every peer while no leader is known.
    fn heartbeat(&mut self) {
        let Identity { node, store, boot, address, slots, pid } = self.cx.me.clone();
        // A learner never times out: once removed from the group, it learns of no new leader.
        let is_stale = self.cx.raft.role == Role::Learner
            && self.quorum.unanswered_for(&self.cx) > self.cx.timeouts.reform;
        let leader = self.cx.leader().filter(|_| !is_stale);
        let report = NodeReport {
            node,
            store,
            boot,
            incarnation: self.cx.myself().map(|me| me.incarnation),
            address,
            slots,
            pid,
            leaving: self.shutdown.is_leaving(),
            stop_job: self.shutdown.stops_job(),
            recorded: self.workers.recorded(),
            shared: self.quorum.shares_folder(),
            dead_peers: self.cx.job.still_live(&mut self.dead),
            workers: self.workers.reports(leader.is_some()),
        };
        let mut beat = Heartbeat::new(micros(self.cx.now()), report);
        beat.clock = Some(self.cx.time.clock.reading(self.cx.now()));
        beat.recovery_saves = self.workers.recovery_saves();
        beat.health = self.workers.health();
        beat.rises = self.workers.rises();
        beat.trains_on = self.shutdown.trains_on(&self.cx, &self.workers);
        beat.storage_error = self.cx.errors.own().cloned();
        beat.failures = self.workers.failures(&beat.report.workers);
        match leader {
            Some(leader) if leader == store => self.on_message(store, beat.into()),
            Some(leader) => self.cx.send(leader, beat),
            None if is_stale || self.cx.raft.leader.is_none() => self.cx.broadcast(beat),
            None => {}
        }
    }

    /// Decides once for all queued inputs: a decision looks at every node.
    fn decide_soon(&mut self, with_heartbeat: bool) {
        if self.flush.is_none() {
            self.cx.emit(Effect::Flush);
        }
        *self.flush.get_or_insert(false) |= with_heartbeat;
    }

    fn decide(&mut self) {
        let (late, retired) =
            (self.is_late(), self.shutdown.has_begun() || self.quorum.is_overtaken());
        if let Some(leadership) = self.leadership.as_mut().filter(|_| !retired) {
            leadership.decide(&mut self.cx, late, (self.entropy)());
        }
    }

    fn end(&mut self, outcome: Option<Outcome>) {
        self.end_as(FailureKind::Other, outcome);
    }

    fn end_as(&mut self, kind: FailureKind, outcome: Option<Outcome>) {
        self.shutdown.begin(&mut self.cx, &self.workers, self.leadership.is_some(), outcome, kind);
    }
}

/// What drivers may look at.
impl Agent {
    #[must_use]
    pub fn me(&self) -> &Identity {
        &self.cx.me
    }

    #[must_use]
    pub fn job(&self) -> &Arc<JobState> {
        &self.cx.job
    }

    #[must_use]
    pub fn raft(&self) -> &Status {
        &self.cx.raft
    }

    /// This process start, once the job has admitted it.
    #[must_use]
    pub fn member(&self) -> Option<&Node> {
        self.cx.myself()
    }

    #[must_use]
    pub fn leads(&self) -> bool {
        self.leadership.is_some()
    }

    /// Decisions since this agent became the leader.
    #[must_use]
    pub fn decisions(&self) -> u64 {
        self.leadership.as_ref().map_or(0, Leadership::decisions)
    }

    #[must_use]
    pub fn is_exiting(&self) -> bool {
        self.shutdown.has_begun()
    }

    /// The kind of the outcome in [`Effect::Exit`].
    #[must_use]
    pub fn failure_kind(&self) -> FailureKind {
        self.shutdown.kind()
    }

    /// A write that keeps failing, on this node or another.
    #[must_use]
    pub fn storage_error(&self) -> Option<&StorageError> {
        self.cx.errors.any(self.cx.now())
    }

    /// A dump of everything that the agent keeps besides the replicated state.
    #[must_use]
    pub fn soft_state(&self) -> String {
        let Self { cx, workers, leadership, quorum, verifier, requests, dead, .. } = self;
        format!("{:?}", (&cx.links, workers, leadership, quorum, verifier, requests, dead))
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.quorum.unanswered_for(&self.cx) <= self.cx.timeouts.lease
    }

    pub(super) fn lease_until(&self) -> Duration {
        self.quorum.lease_until()
    }

    /// What the job, or else a worker of this node, is waiting for.
    pub(super) fn waiting(&self) -> Option<String> {
        self.leadership
            .as_ref()
            .and_then(Leadership::waiting)
            .or_else(|| self.workers.slowest(&self.cx))
    }

    pub(super) fn health(&self) -> job::health::NodeHealth {
        self.workers.health()
    }

    /// The running workers, each with its rank in the newest plan.
    pub(super) fn workers(&self) -> impl Iterator<Item = (&WorkerReport, Option<u32>)> {
        self.workers.ranks(self.cx.job.generation())
    }
}
