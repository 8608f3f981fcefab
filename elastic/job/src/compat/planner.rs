//! The planner and the leader, in released commands and events.

use super::{
    command::{Command, Event},
    ext::AnyCommand,
    released,
};
use crate::{
    failure::legacy,
    leader::{Leader, Moment},
    planner::{self, Effect, Limits, Observed, View},
    state::JobState,
    unstable::{self as live, JobSettings},
};

/// What to do now, and what the job is waiting for.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decision {
    /// To be proposed together, in order.
    pub commands: Vec<Command>,
    /// To be done by the shell.
    pub effects: Vec<Effect>,
    /// For people: what the job waits for.
    pub waiting: Option<String>,
}

/// A [`Decision`] that can hold the commands of [`crate::ext`].
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct DecisionExt {
    /// To be proposed together, in order.
    pub commands: Vec<AnyCommand>,
    /// To be done by the shell.
    pub effects: Vec<Effect>,
    /// For people: what the job waits for.
    pub waiting: Option<String>,
}

impl From<Vec<Command>> for Decision {
    fn from(commands: Vec<Command>) -> Self {
        Self { commands, ..Self::default() }
    }
}

impl<C: Into<AnyCommand>> From<Vec<C>> for DecisionExt {
    fn from(commands: Vec<C>) -> Self {
        Self { commands: commands.into_iter().map(Into::into).collect(), ..Self::default() }
    }
}

/// Decides. `entropy` becomes the key of a planned generation.
///
/// It sees neither health nor failure kinds, unlike [`Leader::decide_any`].
#[must_use]
pub fn decide(state: &JobState, view: &View, limits: &Limits, entropy: [u8; 32]) -> Decision {
    let (health, failures, training_on, verifying) = &Default::default();
    let settings = &JobSettings::parse(&state.spec.config);
    let observed = Observed {
        machines: &Default::default(),
        view,
        health,
        failures,
        training_on,
        preempted: &Default::default(),
        verifying,
        settings,
        stops_after_save: None,
        retained: &Default::default(),
        diagnosis: None,
        absences: &Default::default(),
        pricing: &Default::default(),
        probes: &Default::default(),
        incomplete_save: None,
    };
    let live::Decision { commands, effects, waiting } =
        planner::decide_observed(state, &observed, limits, entropy);
    Decision { commands: released(commands), effects, waiting }
}

impl Leader {
    /// [`Self::applied_in`] for a host that names no failure kinds.
    pub fn applied(&mut self, event: &Event, at: Moment) {
        let kind = match event {
            Event::NodeEvicted { cause, .. } | Event::NodeRefused { cause, .. } => {
                Some(legacy::removal(cause))
            }
            _ => None,
        };
        self.on_event(&event.clone().into(), kind, at);
    }

    /// Takes note of an event that led to `state`.
    pub fn applied_in(&mut self, state: &JobState, event: &Event, at: Moment) {
        self.on_event(&event.clone().into(), state.kind_of(event), at);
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
        let settings = JobSettings::parse(&state.spec.config);
        let decision = self.next_decision(state, &settings, limits, at, entropy)?;
        let commands = released(decision.commands);
        if commands.is_empty() {
            self.proposal_ended();
        }
        Some((commands, decision.effects, decision.waiting))
    }
}
