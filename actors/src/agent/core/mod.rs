//! The agent without I/O: `on_input(input, now) -> effects`.
//!
//! It is level-triggered: on each tick and each committed entry it compares its workers, and as
//! the leader the job, with what they should be. The `NodeAgent` actor and the simulator drive
//! the same core. This module is public for the simulator only.

pub(crate) mod agent;
mod announcements;
pub(crate) mod backlog;
mod commits;
mod context;
mod deadline;
mod declared;
pub(crate) mod duration;
mod findings;
mod inputs;
pub(crate) mod io;
mod leader;
pub(crate) mod notice;
mod patience;
mod prober;
mod quorum;
mod requests;
mod shutdown;
pub(crate) mod stall;
mod storage_errors;
mod timekeeper;
mod verification;
pub(crate) mod vitals;
mod watchdog;
mod workers;
mod write_ahead;
mod writes;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use job::{
    failure::FailureKind,
    leader::Moment,
    plan::Timestamp,
    report::WorkerReport,
    storage::StorageError,
    unstable::{Inheritance, JobSettings, JobState, Node, era::Survivor, quorum::Quorum},
};

use crate::agent::ending::Outcome;
pub use crate::compat::core::{
    Agent, AnyEffect, AnyInput, Effect, EffectExt, Input, InputExt, NewEra, Record, Request, Setup,
    WorkerEvent,
};
use crate::control_group::Status;
pub(crate) use agent::AgentCore;
use context::Context;
pub use context::Identity;
pub use io::{RaftCall, RaftFuture, RaftResult};
use leader::Leadership;
use requests::Requests;
use shutdown::Shutdown;
use verification::Verifier;
use vitals::{Leader, Vitals};
use workers::Workers;

impl AgentCore {
    #[must_use]
    pub fn new(setup: io::Setup, at: Moment) -> Self {
        let io::Setup { me, timeouts, job, raft, recorded, entropy } = setup;
        let settings = JobSettings::parse(&job.spec.config);
        let time = timekeeper::Timekeeper::new(at);
        Self {
            workers: Workers::new(me.slots, recorded),
            cx: Context {
                me,
                timeouts,
                job,
                raft,
                links: Default::default(),
                at,
                time,
                effects: Default::default(),
                loopback: Default::default(),
                writes: Default::default(),
                settings,
                backlog: None,
                errors: Default::default(),
                warned: Default::default(),
                patience: Default::default(),
                declared: Default::default(),
                write_ahead: Default::default(),
                prober: Default::default(),
            },
            leadership: None,
            quorum: Quorum::new(timeouts, at.now),
            domain: None,
            verifier: Verifier::default(),
            requests: Requests::default(),
            shutdown: Shutdown::default(),
            stall: stall::Detector::default(),
            dead: BTreeSet::new(),
            flush: None,
            next_tick: at.now,
            was_admitted: false,
            was_drained: false,
            may_resume: true,
            reached_before: None,
            reached_reports: 0,
            offer: None,
            machine: None,
            has_replayed: false,
            entropy,
        }
    }

    /// Names the machine that this node's failures and exclusions belong to.
    #[must_use]
    pub fn on_machine(self, machine: Option<job::unstable::hosts::MachineId>) -> Self {
        Self { machine, ..self }
    }

    /// Takes over the workers of this process's agent in the previous era, before the first input.
    /// The driver then delivers the worker events that arrived since that agent's exit.
    pub fn inherit(&mut self, previous: Self) {
        self.cx.time = previous.cx.time;
        self.cx.patience = previous.cx.patience;
        self.cx.declared = previous.cx.declared;
        self.cx.prober = previous.cx.prober.into_next_era();
        self.reached_before = previous.reached_before;
        let old = &previous.cx.job;
        let reached = previous.workers.latest_step(old);
        if let Some(step) = reached {
            self.reached_before = Some((old.era, step));
        }
        let me =
            Survivor::of(&self.cx.me.node, old, Default::default(), previous.workers.holdings());
        let own =
            (!me.shards.is_empty()).then(|| Box::new(Inheritance::of(old, reached, me.unsaved)));
        let spec = &self.cx.job.spec;
        let is_same_job =
            spec.config == old.spec.config && spec.total_steps == old.spec.total_steps;
        if is_same_job {
            self.offer = previous.offer.or(own);
        }
        self.stall = previous.stall;
        self.workers = previous.workers;
        let is_wanted = self.offer.as_ref().is_some_and(|offer| self.cx.job.gives_way_to(offer));
        self.workers.enter_era(&mut self.cx, old, is_wanted);
        self.shutdown = previous.shutdown.into_next_era();
    }

    /// Sets this node's `elastic.failure_domain`, over which the leader spreads the voters.
    pub fn set_failure_domain(&mut self, domain: Option<String>) {
        self.domain = domain;
    }

    /// If false, this agent does not undo `elastic stop` (RES-1).
    pub fn set_may_resume(&mut self, may_resume: bool) {
        self.may_resume = may_resume;
    }

    fn end(&mut self, outcome: Option<Outcome>) {
        self.end_as(FailureKind::Other, outcome);
    }

    fn end_as(&mut self, kind: FailureKind, outcome: Option<Outcome>) {
        self.shutdown.begin(&mut self.cx, &self.workers, self.leadership.is_some(), outcome, kind);
    }
}

/// What drivers may look at.
impl AgentCore {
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
        let peers = (&cx.links, &cx.declared);
        format!("{:?}", (peers, workers, leadership, quorum, verifier, requests, dead))
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.quorum.unanswered_for(self.cx.now()) <= self.cx.timeouts.lease
    }

    /// Whether no leader has answered for longer than an election takes.
    #[must_use]
    pub fn has_lost_quorum(&self) -> bool {
        self.quorum.is_lost(self.cx.now())
    }

    pub(super) fn lease_until(&self) -> Duration {
        self.quorum.lease_until()
    }

    /// What the job, or else a worker of this node, is waiting for.
    #[must_use]
    pub fn waiting(&self) -> Option<String> {
        self.quorum
            .describe(&self.cx.host(), self.shutdown.stops_job())
            .or_else(|| self.leadership.as_ref().and_then(Leadership::waiting))
            .or_else(|| self.workers.slowest(&self.cx))
    }

    /// The nodes without a rank. Only the leader knows why they have none.
    pub(super) fn standbys(&self) -> Vec<job::unstable::Standby> {
        self.leadership.as_ref().map_or_else(Vec::new, |leadership| leadership.standbys(&self.cx))
    }

    /// The failure domain of each node. Only the leader knows them.
    pub(super) fn domains(&self) -> std::collections::BTreeMap<job::NodeId, String> {
        self.leadership.as_ref().map(Leadership::domains).unwrap_or_default()
    }

    /// Whether this is the one node that reports on the job: the leader, or one of the survivors
    /// once there is no sign of a quorum.
    pub(super) fn keeps_record(&self) -> bool {
        match self.leader() {
            Leader::Here { .. } => self.has_quorum(),
            Leader::Missing { is_first } => is_first && !self.quorum.is_overtaken(),
            Leader::Elsewhere => false,
        }
    }

    /// The job's clock.
    pub(super) fn time(&self) -> Timestamp {
        self.cx.at.clock
    }

    /// Whether this node has rank 0, or else leads.
    pub(super) fn speaks(&self) -> bool {
        shutdown::speaks(&self.cx, self.leads())
    }

    fn leader(&self) -> Leader {
        let cx = &self.cx;
        match &self.leadership {
            _ if self.quorum.silence(cx.now()) > cx.timeouts.reform => {
                Leader::Missing { is_first: cx.links.values().all(|peer| *peer >= cx.me.node) }
            }
            Some(leadership) if !self.quorum.is_overtaken() => {
                Leader::Here { idle: leadership.idle(cx) }
            }
            _ => Leader::Elsewhere,
        }
    }

    pub(super) fn vitals(&self) -> Vitals {
        let cx = &self.cx;
        Vitals {
            state: Arc::clone(&cx.job),
            condition: self.overview().condition,
            leader: self.leader(),
            last_step: self.stall.last_step(),
            line: self.stall_line(),
            storage_error: self.storage_error().cloned(),
        }
    }

    pub(super) fn health(&self) -> job::health::NodeHealth {
        self.workers.health()
    }

    /// The running workers, each with its rank in the newest plan.
    pub(super) fn workers(&self) -> impl Iterator<Item = (&WorkerReport, Option<u32>)> {
        self.workers.ranks(self.cx.job.generation())
    }
}
