//! A loss that rises far above its best level and stays there (DIV-2).
//!
//! Trainers detect it, from state that they save with the weights. The leader replicates what the
//! newest rank reports, and retention keeps a checkpoint from before it.

use job_types::explosion::Rise;

use job_types::{Step, divergence::Divergence};

use crate::{
    planner::view::View,
    state::JobState,
    vocabulary::{Command, Event},
};

impl JobState {
    /// The explosion that the loss has not recovered from.
    #[must_use]
    pub fn loss_explosion(&self) -> Option<Rise> {
        self.rise.filter(|rise| rise.exploded.is_some())
    }

    /// The newest regular checkpoint from before the loss rose. Retention keeps it.
    #[must_use]
    pub fn checkpoint_before_rise(&self) -> Option<Step> {
        let first = self.rise?.first;
        let steps = Divergence { first, last: first };
        let mut all = self.checkpoints.keys().copied();
        all.rfind(|step| steps.is_healthy(*step) && !self.is_recovery_checkpoint(*step))
    }

    /// Yields an event if an explosion begins or ends.
    pub(crate) fn set_rise(&mut self, rise: Option<Rise>) -> Option<Vec<Event>> {
        if rise == self.rise {
            return None;
        }
        let before = self.loss_explosion();
        self.rise = rise;
        let checkpoint = self.checkpoint_before_rise();
        let event = match self.loss_explosion() {
            now if now == before => None,
            Some(rise) => Some(Event::LossExploded { rise, checkpoint }),
            None => before.map(|rise| Event::LossRecovered { rise, checkpoint }),
        };
        Some(Vec::from_iter(event))
    }
}

/// The command that brings the state up to date with the rank that has got furthest.
pub(crate) fn update(state: &JobState, view: &View) -> Option<Command> {
    let has_rise =
        state.rise.is_some() || view.heartbeats().any(|(_, beat)| !beat.rises.is_empty());
    if !state.is_going() || !has_rise {
        return None;
    }
    let plan = state.plan.as_ref()?;
    let reached = plan.members.iter().filter_map(|member| {
        let report = view.worker(state, &member.worker)?;
        // Ranks compare by (is in the newest generation, step), since a rollback lowers the step.
        let stepped = report.progress.map(|last| (last.generation == plan.generation, last.step));
        let finished = report.finished.as_ref().map(|report| (true, report.step));
        Some((stepped.max(finished)?, &member.worker))
    });
    let (_, newest) = reached.max_by_key(|(reached, _)| *reached)?;
    let mut reported = view.heartbeat(&newest.node)?.rises.iter();
    let rise = reported.find(|(worker, _)| *worker == newest.worker).map(|(_, rise)| *rise);
    (rise != state.rise).then_some(Command::LossRise(rise))
}
