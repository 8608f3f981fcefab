//! The state of the agent core. A core lasts for one era, and the next one inherits from it.

use std::{collections::BTreeSet, time::Duration};

use job::{era::Survivor, hosts::MachineId, leader::Moment, quorum::Quorum, state::Inheritance};
use job_types::{Era, Step, StoreId};
use settings::Config;

use super::{
    Context, Leadership, Workers, io::Setup, requests::Requests, shutdown::Shutdown, stall,
    timekeeper::Timekeeper, verification::Verifier,
};

pub struct AgentCore {
    pub(super) cx: Context,
    pub(super) workers: Workers,
    pub(super) leadership: Option<Leadership>,
    pub(super) quorum: Quorum,
    pub(super) failure_domain: Option<String>,
    pub(super) verifier: Verifier,
    pub(super) requests: Requests,
    pub(super) shutdown: Shutdown,
    pub(super) stall: stall::Detector,
    /// The store and boot ID of each peer that is certainly dead but not evicted yet (LS-2).
    pub(super) dead_peers: BTreeSet<(StoreId, u64)>,
    /// An `Effect::Flush` is unanswered. The answer triggers a decision.
    pub(super) is_flush_pending: bool,
    pub(super) heartbeat_after_flush: bool,
    pub(super) next_tick: Duration,
    pub(super) was_admitted: bool,
    pub(super) was_drained: bool,
    /// Whether this agent may undo an `elastic stop` (RES-1).
    pub(super) may_resume: bool,
    /// The step that this node had reached in an earlier era. The leader reports redone steps.
    pub(super) reached_before: Option<(Era, Step)>,
    /// How many heartbeats have carried `reached_before` under a lease, since the era's first seal.
    pub(super) reached_reports: u32,
    /// State from an earlier era that the workers hold, for the leader to adopt (STORE-5).
    pub(super) offer: Option<Box<Inheritance>>,
    pub(super) machine: Option<MachineId>,
    /// Whether events are news, as opposed to a replay of the log from before the admission.
    pub(super) has_replayed: bool,
    pub(super) entropy: fn() -> [u8; 32],
}

impl AgentCore {
    #[must_use]
    pub fn new(setup: Setup, at: Moment) -> Self {
        let Setup { me, timeouts, job, raft, recorded, entropy } = setup;
        let settings = Config::of_job(&job.spec.config);
        Self {
            workers: Workers::new(me.slots, recorded),
            cx: Context {
                me,
                timeouts,
                job,
                raft,
                links: Default::default(),
                at,
                time: Timekeeper::new(at),
                effects: Default::default(),
                loopback: Default::default(),
                writes: Default::default(),
                settings,
                backlog: None,
                errors: Default::default(),
                other_release: None,
                warned: Default::default(),
                timeout_scale: Default::default(),
                declared_dead: Default::default(),
                write_ahead: Default::default(),
                prober: Default::default(),
            },
            leadership: None,
            quorum: Quorum::new(timeouts, at.now),
            failure_domain: None,
            verifier: Verifier::default(),
            requests: Requests::default(),
            shutdown: Shutdown::default(),
            stall: stall::Detector::default(),
            dead_peers: BTreeSet::new(),
            is_flush_pending: false,
            heartbeat_after_flush: false,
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
    pub fn on_machine(self, machine: Option<MachineId>) -> Self {
        Self { machine, ..self }
    }

    /// Takes over the workers of this process's agent in the previous era, before the first input.
    /// The driver then delivers the worker events that arrived since that agent's exit.
    pub fn inherit(&mut self, previous: Self) {
        self.cx.time = previous.cx.time;
        self.cx.timeout_scale = previous.cx.timeout_scale;
        self.cx.declared_dead = previous.cx.declared_dead;
        self.cx.prober = previous.cx.prober.into_next_era();
        self.reached_before = previous.reached_before;
        let old = &previous.cx.job;
        let reached = previous.workers.latest_step(old);
        if let Some(step) = reached {
            self.reached_before = Some((old.era, step));
        }
        let me =
            Survivor::of(&self.cx.me.node, old, Default::default(), previous.workers.holdings());
        let holds_state = !me.shards.is_empty();
        let own_offer = holds_state.then(|| Box::new(Inheritance::of(old, reached, me.unsaved)));
        let spec = &self.cx.job.spec;
        let is_same_job =
            spec.config == old.spec.config && spec.total_steps == old.spec.total_steps;
        if is_same_job {
            self.offer = previous.offer.or(own_offer);
        }
        self.stall = previous.stall;
        self.workers = previous.workers;
        // The new era wants the offer if the offered state is newer than the era's own.
        let is_wanted = self.offer.as_ref().is_some_and(|offer| self.cx.job.gives_way_to(offer));
        self.workers.enter_era(&mut self.cx, old, is_wanted);
        self.shutdown = previous.shutdown.into_next_era();
    }

    /// Sets this node's `elastic.failure_domain`, over which the leader spreads the voters.
    pub fn set_failure_domain(&mut self, domain: Option<String>) {
        self.failure_domain = domain;
    }

    /// If false, this agent does not undo `elastic stop` (RES-1).
    pub fn set_may_resume(&mut self, may_resume: bool) {
        self.may_resume = may_resume;
    }
}
