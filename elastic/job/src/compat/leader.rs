//! The released leader, as an adapter of the live one.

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

/// What came of a beat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hearing {
    /// It waits for its answer, and says nothing new.
    Known,
    /// It waits for its answer, and a decision may follow from it.
    News,
    /// The group went on without this process start: it gets no lease, but it gets
    /// to know.
    Fenced {
        /// Why.
        cause: String,
        /// Whether starting again is useless.
        refused: bool,
    },
}

/// The soft state of a leading node.
#[derive(Debug)]
pub struct Leader {
    live: live::Leader,
    /// Converted on demand, and dropped by every change.
    view: OnceLock<View>,
}

impl Leader {
    /// A node that begins to lead.
    #[must_use]
    pub fn new(me: NodeId, at: Moment) -> Self {
        Self { live: live::Leader::new(me, JobSettings::DEFAULT, at), view: OnceLock::new() }
    }

    /// What was heard so far.
    #[must_use]
    pub fn view(&self) -> &View {
        self.view.get_or_init(|| View::from_live(&self.live.view))
    }

    /// Takes a beat.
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

    /// Takes the findings that came with the heartbeat that was just accepted.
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

    /// Takes `trains_on` of the heartbeat that was just accepted.
    pub fn hear_trains_on(&mut self, node: &NodeId, trains_on: bool) {
        self.amend(node, |heartbeat| heartbeat.trains_on |= trains_on);
    }

    /// Takes the `rises` of the heartbeat that was just accepted.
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

    /// Begins a quorum round for the beats that wait; one round serves them all,
    /// and one is under way at a time. It asks every member, so that with thousands of
    /// them the next one waits a little. The leader's own beat waits for another node's,
    /// or for its own next one.
    pub fn begin_round(&mut self, now: Duration) -> Option<Vec<Beat>> {
        self.live_mut().begin_round(now)
    }

    /// The round ended, one way or the other.
    pub fn round_ended(&mut self) {
        self.live_mut().round_ended();
    }

    /// The leader's own tick came, in time or late (LS-2).
    pub fn ticked(&mut self, late: bool) {
        self.live_mut().ticked(late);
    }

    /// A worker is on its way to answer this plan, under its agent's watchdog: the seal
    /// timeout starts again (LIVE-3).
    pub fn extend_seal(&mut self, generation: Generation, now: Duration) {
        self.live_mut().extend_seal(generation, now);
    }

    /// A proposal ended, one way or the other.
    pub fn proposal_ended(&mut self) {
        self.live_mut().proposal_ended();
    }

    /// A committed checkpoint was read through.
    pub fn verified(&mut self, step: Step, found: Result<(), String>) {
        self.live_mut().verified(step, found);
    }

    /// The index of a save could not be written: it is asked for again, if it is still needed.
    pub fn reassemble(&mut self, step: Step, generation: Generation) {
        self.live_mut().reassemble(step, generation);
    }

    /// A checkpoint could not be read now: it is asked for again.
    pub fn unread(&mut self, step: Step) {
        self.live_mut().unread(step);
    }

    /// One step of the control group's membership towards the live nodes (CG);
    /// none while another is under way.
    pub fn change(
        &mut self,
        state: &JobState,
        members: Members<'_>,
    ) -> Option<(voters::Change, voters::Reason)> {
        self.live_mut().change(&state.to_live(), members)
    }

    /// A membership change ended, one way or the other.
    pub fn change_ended(&mut self) {
        self.live_mut().change_ended();
    }

    /// [`Self::applied_in`] for a host that names no failure kinds.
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

    /// [`Self::decide_any`] for a host that knows only [`Command`].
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

    /// Asks the planner. None while a proposal is under way; what is decided is
    /// to be proposed, and each effect to be carried out once.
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
            self.proposal_ended();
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
