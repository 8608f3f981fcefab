//! Keeps what changes too often for the Raft log: the job's clock, its last step and its losses.
//! Reports on the job get a copy of the replicated state with these values added (OBS-1).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use job::{
    clock::JobClock,
    curve::{Curve, Point},
    incident::{History, LastStep},
    leader::Moment,
    node_time::NodeTime,
    overview::{Observation, Overview},
    state::JobState,
    validations::{Forecast, Score, Validations},
    vocabulary::{AgentMessage, Command, Heartbeat},
};
use job_types::{Step, StoreId};

use super::{
    AgentCore, Context,
    io::{Effect, Record},
    notice::Notice,
};
use crate::{agent::ending::Ended, clock::micros, control_group::Role};

/// How many steps' token totals are kept. A total arrives just before the report of its step.
const RECENT_STEPS: usize = 64;

pub(super) struct Timekeeper {
    pub(super) clock: JobClock,
    tokens_seen: VecDeque<(Step, u64)>,
    /// The losses that this node's ranks and other nodes' heartbeats have reported.
    curve: Curve,
    /// The step and the loss of the latest validation on this node.
    pub(super) validation: Option<(Step, f64)>,
    /// The time of the validation whose loss comes next.
    pub(super) validated_for: Duration,
    /// See [`AgentCore::expect_validation`].
    validation_work: f64,
}

impl Timekeeper {
    pub(super) fn new(at: Moment) -> Self {
        Self {
            clock: JobClock::new(at),
            tokens_seen: VecDeque::new(),
            curve: Curve::default(),
            validation: None,
            validated_for: Duration::ZERO,
            validation_work: 0.0,
        }
    }

    pub(super) fn on_tokens_seen(&mut self, step: Step, tokens: u64) {
        self.tokens_seen.truncate(RECENT_STEPS - 1);
        self.tokens_seen.push_front((step, tokens));
    }

    pub(super) fn latest_tokens_seen(&self) -> Option<(Step, u64)> {
        self.tokens_seen.front().copied()
    }
}

impl Context {
    /// Sets the current input's time. The job's clock never stays behind the committed history.
    pub(super) fn set_time(&mut self, now: Duration) {
        let clock = &mut self.time.clock;
        let incidents = &self.job.incidents;
        clock.reach(incidents.until(), now);
        clock.on_step(incidents.last_step(), now);
        clock.node_time.advance(now);
        self.at = Moment { now, clock: clock.time(now) };
    }

    /// Updates the clock and the losses from a message. A leader corrects the sender's clock.
    pub(super) fn observe_message(&mut self, from: StoreId, message: &AgentMessage) {
        let now = self.now();
        match message {
            AgentMessage::Answer { .. } => self.time.clock.on_answer(),
            AgentMessage::Clock { sent_micros, reading } => {
                self.time.clock.on_leader(*reading, Duration::from_micros(*sent_micros), now);
            }
            AgentMessage::Heartbeat(beat) if from != self.me.store => {
                self.observe_losses(beat);
                let Some(theirs) = beat.clock else { return };
                let needs_reading = self.time.clock.on_heartbeat(from, theirs, now);
                if needs_reading && self.raft.role == Role::Leader {
                    let reading = self.time.clock.reading(now);
                    self.send(from, AgentMessage::Clock { sent_micros: beat.sent_micros, reading });
                }
            }
            _ => return,
        }
        self.set_time(now);
    }

    /// Takes the losses from a heartbeat: the leader may have no rank, or not the validating rank.
    fn observe_losses(&mut self, beat: &Heartbeat) {
        let job = &self.job;
        let curve = &mut self.time.curve;
        if let Some(progress) = beat.workers.iter().find_map(|worker| worker.progress) {
            let point = Point::new(job.era, &progress, self.at.clock);
            if curve.is_new(&point) && job.is_official(job.era, point.generation, point.step) {
                curve.push(point);
            }
        }
        let has_rank_0 = job.sealed_members.first().is_some_and(|first| first.node == beat.node);
        if let Some((step, loss)) = beat.validation
            && has_rank_0
            && curve.points().last().is_some_and(|last| last.step >= step)
        {
            curve.validate(step, loss);
        }
    }

    pub(super) fn record_validation(&mut self, step: Step, loss: f64) {
        let took = micros(std::mem::take(&mut self.time.validated_for));
        self.time.clock.validations_mut().record(
            Score { step, loss },
            took,
            &self.job,
            &self.settings,
        );
    }

    /// The validations to come, in a job whose steps take `step_micros`.
    pub(super) fn validation_forecast(&self, step_micros: u64) -> Forecast {
        let steps = self.time.validation_work / f64::from(self.job.micro_batches.unwrap_or(1));
        let estimate = (steps * step_micros as f64) as u64;
        self.time.clock.validations().forecast(self.settings.validation_freq(), estimate)
    }

    /// The checkpoints that `checkpoint.keep_best` protects from retention.
    pub(super) fn best_checkpoints(&self) -> Vec<Step> {
        let clock = &self.time.clock;
        match clock.node_time.total() {
            _ if !self.settings.checkpoint.keep_best => Vec::new(),
            // The earlier losses come with the earlier node time. Until then, any may be the best.
            None => self.job.checkpoints.keys().copied().collect(),
            Some(_) => {
                let best = clock.validations().best_saved(&self.job).map(|best| best.step);
                best.into_iter().chain(clock.validations().earlier_best()).collect()
            }
        }
    }

    /// Writes into each new plan when training stopped. The planner knows only what this leader has
    /// seen since its election.
    pub(super) fn timestamp_plans(&self, commands: &mut [Command]) {
        let Some(last) = self.time.clock.last_step() else { return };
        for command in commands {
            let Command::Plan(plan) = command else { continue };
            plan.last_step = last.at.max(self.job.incidents.until()).min(plan.at);
            // Training stopped before this process started. Equal times mark the job as down since.
            if plan.failure && self.time.clock.is_before_start(plan.last_step) {
                plan.noticed = plan.last_step;
            }
        }
    }
}

impl AgentCore {
    /// Takes the last step in this node's metrics log, before the first input.
    pub fn recall(&mut self, last: Option<LastStep>) {
        let now = self.cx.now();
        let clock = &mut self.cx.time.clock;
        last.into_iter().for_each(|last| clock.reach(last.at, now));
        clock.on_step(last, now);
    }

    /// Until a validation has been timed, it counts as this many micro-batches of training.
    pub(in crate::agent) fn expect_validation(&mut self, work: f64) {
        self.cx.time.validation_work = work;
    }

    /// The time and token total of a `Record::Step` that was just returned.
    #[must_use]
    pub fn step_just_applied(&self, step: Step) -> LastStep {
        let tokens = self.cx.time.tokens_seen.iter().find(|(known, _)| *known == step);
        LastStep::new(self.cx.at.clock, step, tokens.map(|(_, tokens)| *tokens))
    }

    /// The latest step of any node, as far as this node knows.
    #[must_use]
    pub fn last_step(&self) -> Option<LastStep> {
        self.cx.time.clock.last_step()
    }

    /// The job's history up to its last step.
    #[must_use]
    pub fn history(&self) -> History {
        let mut job = self.job_at(self.last_step());
        job.attach_overview(self.overview());
        job.history()
    }

    /// What the job is doing, as far as this node can tell.
    pub(in crate::agent) fn overview(&self) -> Overview {
        let cx = &self.cx;
        // A node that finds the job stopped is there to start it again.
        let awaits_start = cx.job.can_start() && self.member().is_none() && !self.is_exiting();
        let has_no_leader = cx.job.is_going() && self.has_lost_quorum() && !self.is_cut_off();
        let step_micros = cx.time.curve.points().last().map_or(0, |last| last.micros);
        let seen = Observation {
            now: cx.at.clock,
            last_step: self.last_step(),
            curve: &cx.time.curve,
            forecast: cx.validation_forecast(step_micros),
            reachable: (awaits_start || has_no_leader).then(|| cx.links.len() as u32 + 1),
            waiting: self.waiting(),
        };
        let mut overview = Overview::new(&cx.job, seen);
        overview.node_micros = self.node_time().total();
        overview.validations = cx.time.clock.validations();
        if let Some((incarnations, why)) = &cx.other_release
            && *incarnations == cx.job.incarnations
        {
            overview.refusal = Some(why.clone());
        }
        overview
    }

    /// Updates the number of nodes that use node time. Without a quorum, the membership is stale.
    pub(super) fn count_nodes(&mut self) {
        let nodes = if self.is_exiting() && !self.cx.job.is_going() {
            0
        } else if self.has_quorum() && self.member().is_some() {
            self.cx.job.live_nodes().count()
        } else {
            self.cx.links.len() + 1
        };
        self.cx.time.clock.node_time.set_nodes(nodes);
    }

    pub(in crate::agent) fn node_time(&self) -> NodeTime {
        self.cx.time.clock.node_time
    }

    pub(in crate::agent) fn curve(&self) -> &Curve {
        &self.cx.time.curve
    }

    /// Takes the losses, node time and validations that earlier leaders have recorded.
    pub(in crate::agent) fn recall_record(
        &mut self,
        curve: &Curve,
        node_micros: u64,
        validations: Validations,
    ) {
        self.cx.time.clock.validations_mut().merge(validations);
        self.cx.time.curve.merge(curve);
        self.cx.time.clock.node_time.recall(node_micros);
    }

    /// The replicated state, with its wall time counted up to now.
    #[must_use]
    pub fn job_now(&self) -> JobState {
        let mut job = self.job_at(self.last_step());
        job.incidents.pass_time(self.cx.at.clock, self.has_quorum());
        job.attach_overview(self.overview());
        job
    }

    /// A copy of the replicated state, with its training time counted up to `step`.
    pub(super) fn job_at(&self, step: Option<LastStep>) -> JobState {
        let mut job = JobState::clone(&self.cx.job);
        job.incidents.observe(step);
        job
    }

    /// Notes the steps and losses in the pending effects, and updates the effects' job states.
    pub(super) fn observe_effects(&mut self) {
        let mut effects = std::mem::take(&mut self.cx.effects);
        for effect in &mut effects {
            match effect {
                Effect::Record(Record::Step(_, progress)) => {
                    let step = self.step_just_applied(progress.step);
                    self.cx.time.clock.on_step(Some(step), self.cx.now());
                    // A validation of a later step has been rolled back.
                    self.cx.time.validation.take_if(|(after, _)| *after > progress.step);
                    self.cx.time.curve.push(Point::new(self.cx.job.era, progress, step.at));
                }
                Effect::Notice(Notice::Validated { step, loss }) => {
                    self.cx.time.validation = Some((*step, *loss));
                    self.cx.time.curve.validate(*step, *loss);
                }
                Effect::Notice(Notice::Stepped { progress, state, .. }) => {
                    *state = Arc::new(self.job_at(Some(self.step_just_applied(progress.step))));
                }
                Effect::Exit(Some(Ended { state: Some(state), .. })) => {
                    *state = Arc::new(self.job_now());
                }
                _ => {}
            }
        }
        self.cx.effects = effects;
    }
}
