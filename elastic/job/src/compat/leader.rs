//! The public `Leader`, whose API is frozen. It converts its arguments for the internal leader
//! (`live`), on which agents run, and drops commands that the public enums cannot express.

use std::{sync::OnceLock, time::Duration};

#[cfg(doc)]
use super::command::Command;
use super::{
    command::Event,
    planner::{Decision, DecisionExt, View},
    released,
};
use crate::{
    Generation, NodeId, Step, WorkerId,
    explosion::NodeRises,
    failure::{FailureKind, legacy},
    health::NodeHealth,
    leader::{Beat, Members, Moment, heartbeats::fenced},
    planner::{Effect, Limits, view::Heard},
    report::NodeReport,
    state::JobState,
    unstable::{self as live, Heartbeat, JobSettings},
    voters,
};

/// What the leader has done with a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hearing {
    /// The heartbeat is accepted, and reports nothing new.
    Known,
    /// The heartbeat is accepted, and may lead to a decision.
    News,
    /// The sender was evicted, refused or replaced. It gets no lease, and must be told.
    Fenced {
        /// The reason, for the user.
        cause: String,
        /// Whether starting again is useless.
        refused: bool,
    },
}

/// The leader's unreplicated state, which a new leader rebuilds from heartbeats.
#[derive(Debug)]
pub struct Leader {
    live: live::Leader,
    /// Converted on demand, and dropped by every change.
    view: OnceLock<View>,
}

impl Leader {
    /// Creates the state of the node `me`, which has just been elected.
    #[must_use]
    pub fn new(me: NodeId, at: Moment) -> Self {
        Self { live: live::Leader::new(me, JobSettings::DEFAULT, at), view: OnceLock::new() }
    }

    /// What was heard so far.
    #[must_use]
    pub fn view(&self) -> &View {
        self.view.get_or_init(|| View::from_live(&self.live.view))
    }

    /// Records a heartbeat. The leader's own, which has no `beat.from`, is never fenced.
    pub fn hear(
        &mut self,
        state: &JobState,
        beat: Beat,
        report: NodeReport,
        at: Moment,
    ) -> Hearing {
        let state = &state.to_live();
        let heartbeat = legacy::heartbeat(beat.sent_micros, report);
        if beat.from.is_some()
            && let Some((cause, refused)) = fenced(state, &heartbeat)
        {
            return Hearing::Fenced { cause, refused };
        }
        let is_news = self.live_mut().record(state, beat, Heard::new(heartbeat, at.now), at);
        if is_news { Hearing::News } else { Hearing::Known }
    }

    /// Adds the workers' health to the heartbeat that was just accepted.
    pub fn hear_health(&mut self, node: &NodeId, health: NodeHealth) {
        if !health.is_empty() {
            self.amend(node, |heartbeat| heartbeat.health = health);
        }
    }

    /// Takes the kinds of the fatal errors in the heartbeat that was just accepted. Without them,
    /// they are guessed from the texts.
    pub fn hear_failures(&mut self, node: &NodeId, failures: Vec<(WorkerId, FailureKind)>) {
        if !failures.is_empty() {
            self.amend(node, |heartbeat| heartbeat.failures = failures);
        }
    }

    /// Adds to that heartbeat that its node, which is leaving, has time for another step.
    pub fn hear_trains_on(&mut self, node: &NodeId, trains_on: bool) {
        self.amend(node, |heartbeat| heartbeat.trains_on |= trains_on);
    }

    /// Adds to that heartbeat the workers whose loss is high (DIV-2).
    pub fn hear_rises(&mut self, node: &NodeId, rises: NodeRises) {
        if !rises.is_empty() {
            self.amend(node, |heartbeat| heartbeat.rises = rises);
        }
    }

    /// Why a checkpoint must not be used even if its files are intact (SDC-1).
    #[must_use]
    pub fn taint(&self, state: &JobState, step: Step) -> Option<String> {
        self.live.taint(&state.to_live(), step)
    }

    /// Begins a round in which a quorum confirms this leader, and returns the heartbeats to answer
    /// after it. Rounds run one at a time, and less often in a large group. The leader's own
    /// heartbeat waits for any further heartbeat, unless the leader is alone.
    pub fn begin_round(&mut self, now: Duration) -> Option<Vec<Beat>> {
        self.live_mut().begin_round(now)
    }

    /// Reports that the round has succeeded or failed.
    pub fn round_ended(&mut self) {
        self.live_mut().round_ended();
    }

    /// Reports whether the leader's tick was late. A late leader suspects no node (LS-2).
    pub fn ticked(&mut self, late: bool) {
        self.live_mut().ticked(late);
    }

    /// Restarts the seal timeout, because a worker is still busy, under its watchdog (LIVE-3).
    pub fn extend_seal(&mut self, generation: Generation, now: Duration) {
        self.live_mut().extend_seal(generation, now);
    }

    /// Reports that the proposal has succeeded or failed, which allows the next decision.
    pub fn proposal_ended(&mut self) {
        self.live_mut().proposal_ended();
    }

    /// Records the result of an [`Effect::Verify`].
    pub fn verified(&mut self, step: Step, found: Result<(), String>) {
        self.live_mut().verified(step, found);
    }

    /// Reports that an [`Effect::Assemble`] has failed. It is repeated if it is still needed.
    pub fn reassemble(&mut self, step: Step, generation: Generation) {
        self.live_mut().reassemble(step, generation);
    }

    /// Reports that an [`Effect::Verify`] could not read the checkpoint, so that it is repeated.
    pub fn unread(&mut self, step: Step) {
        self.live_mut().unread(step);
    }

    /// The next change that brings Raft's members in line with the job's, unless one is under way.
    pub fn change(
        &mut self,
        state: &JobState,
        members: Members<'_>,
    ) -> Option<(voters::Change, voters::Reason)> {
        self.live_mut().change(&state.to_live(), members)
    }

    /// Reports that the membership change has succeeded or failed.
    pub fn change_ended(&mut self) {
        self.live_mut().change_ended();
    }

    /// Like [`Self::applied_in`], but guesses the failure kind from the event's text.
    pub fn applied(&mut self, event: &Event, at: Moment) {
        let kind = match event {
            Event::NodeEvicted { cause, .. } | Event::NodeRefused { cause, .. } => {
                Some(legacy::removal(cause))
            }
            _ => None,
        };
        self.live_mut().on_event(&event.clone().into(), kind, at);
    }

    /// Takes note of an event that led to `state`.
    pub fn applied_in(&mut self, state: &JobState, event: &Event, at: Moment) {
        self.live_mut().on_event(&event.clone().into(), state.kind_of(event), at);
    }

    /// Like [`Self::decide_any`], but returns only plain [`Command`]s.
    pub fn decide(
        &mut self,
        state: &JobState,
        limits: &Limits,
        at: Moment,
        entropy: [u8; 32],
    ) -> Option<Decision> {
        let (commands, effects, waiting) = self.decide_as(state, limits, at, entropy)?;
        Some(Decision { commands, effects, waiting })
    }

    /// Runs the planner, unless a proposal is under way. The caller proposes the commands, and
    /// performs each effect once.
    pub fn decide_any(
        &mut self,
        state: &JobState,
        limits: &Limits,
        at: Moment,
        entropy: [u8; 32],
    ) -> Option<DecisionExt> {
        let (commands, effects, waiting) = self.decide_as(state, limits, at, entropy)?;
        Some(DecisionExt { commands, effects, waiting })
    }

    fn decide_as<C: TryFrom<live::Command>>(
        &mut self,
        state: &JobState,
        limits: &Limits,
        at: Moment,
        entropy: [u8; 32],
    ) -> Option<(Vec<C>, Vec<Effect>, Option<String>)> {
        let leader = self.live_mut();
        leader.view.settings = JobSettings::parse(&state.spec.config);
        let decision = leader.decide(&state.to_live(), limits, at, entropy)?;
        let commands = released(decision.commands);
        if commands.is_empty() {
            self.proposal_ended(); // The caller has nothing to propose, so it will not call this.
        }
        Some((commands, decision.effects, decision.waiting))
    }

    fn live_mut(&mut self) -> &mut live::Leader {
        self.view.take();
        &mut self.live
    }

    /// Adds to the node's newest heartbeat.
    fn amend(&mut self, node: &NodeId, change: impl FnOnce(&mut Heartbeat)) {
        if let Some(heard) = self.live_mut().view.heard.get_mut(node) {
            change(&mut heard.heartbeat);
        }
    }
}
