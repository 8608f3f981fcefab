//! How long an incident held up training. Every report on an incident takes its figure from here
//! (OBS-2).

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Accounting, Incident, timeline::Timeline};
use crate::{plan::Timestamp, state::preemption::StopCause};

/// The time between the last step before an incident and the start of the first step after it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// The pause's time, split into the categories of the job's accounting.
    pub phases: Accounting,
    /// Set if the job was stopped during it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop: Option<StopCause>,
    /// The job cannot know how far it had come, so more than [`Incident::steps_redone`] steps may
    /// be lost, even if that is zero (OBS-3).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub steps_redone_is_lower_bound: bool,
}

impl Pause {
    /// Its length in microseconds.
    #[must_use]
    pub fn micros(&self) -> u64 {
        self.phases.total()
    }

    /// Estimates the pause of an incident from an earlier release, without the time to detect it.
    #[must_use]
    pub fn estimate(incident: &Incident) -> Self {
        let between = |from: Timestamp, to: Timestamp| to.0.saturating_sub(from.0);
        let sealed = incident.sealed.unwrap_or_default().max(incident.planned);
        let restoring = between(sealed, incident.resumed.unwrap_or(sealed));
        let restoring = restoring.saturating_sub(incident.timing.step_micros);
        let rebuild = incident.timing.rebuild_micros.min(restoring);
        let finished_step = !incident.failure && incident.restore > Some(incident.committed);
        let phases = Accounting {
            agree: between(incident.noticed, incident.planned),
            abort: if finished_step { 0 } else { between(incident.planned, sealed) },
            rebuild,
            restore: restoring - rebuild,
            ..Accounting::default()
        };
        let steps_redone_is_lower_bound = incident.failure && incident.tier != "live";
        Self { phases, stop: None, steps_redone_is_lower_bound }
    }
}

impl Timeline {
    /// The kept incidents with their pauses, oldest first. An open one counts up to
    /// [`Self::until`].
    pub fn with_pauses(&self) -> impl Iterator<Item = (&Arc<Incident>, Pause)> {
        let is_open = self.list.last().is_some_and(|last| last.resumed.is_none());
        let closed = self.list.len() - usize::from(is_open);
        // Only the latest closed incidents have stored pauses, so the lists align at their ends.
        let pauses = &self.pauses;
        self.list.iter().enumerate().map(move |(index, incident)| {
            let known = match closed - index {
                0 => self.open_pause(),
                from_end => pauses.len().checked_sub(from_end).map(|index| pauses[index]),
            };
            (incident, known.unwrap_or_else(|| Pause::estimate(incident)))
        })
    }

    pub(crate) fn last_pause(&self) -> Option<Pause> {
        self.pauses.last().copied()
    }

    /// Ends the open incident's pause. `first_step` is the part of `startup` that was a step.
    pub(super) fn close_pause(&mut self, first_step: u64) {
        let Some(mut pause) = self.open_pause() else { return };
        pause.phases.startup = pause.phases.startup.saturating_sub(first_step);
        self.before_incident = None;
        let pauses = Arc::make_mut(&mut self.pauses);
        pauses.push(pause);
        pauses.drain(..pauses.len().saturating_sub(self.list.len()));
    }

    fn open_pause(&self) -> Option<Pause> {
        let before = self.before_incident?;
        let since =
            |kind: fn(&Accounting) -> u64| kind(&self.accounting).saturating_sub(kind(&before));
        let phases = Accounting {
            startup: since(|time| time.startup),
            detect: since(|time| time.detect),
            agree: since(|time| time.agree),
            abort: since(|time| time.abort),
            rebuild: since(|time| time.rebuild),
            restore: since(|time| time.restore),
            wait_for_nodes: since(|time| time.wait_for_nodes),
            stopped: since(|time| time.stopped),
            ..Accounting::default()
        };
        let steps_redone_is_lower_bound = self.steps_redone_is_lower_bound;
        Some(Pause { phases, stop: self.stop, steps_redone_is_lower_bound })
    }
}
