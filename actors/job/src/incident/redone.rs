//! Whether a job knows how many steps a seal loses (OBS-3).
//!
//! Heartbeats and the record lag behind training, so the step that they name is only a lower bound.
//! The job knows more in two cases: the previous generation only saved, or one of its ranks brings
//! the restored state. No step completes without every rank, so that rank has seen the last one.

use crate::{
    era::former,
    plan::{Restore, WorkerRef},
    state::{JobState, suspicion::among},
};

impl JobState {
    /// Notes if `steps_redone` is only a lower bound. `sealed_members` must still be the old ranks.
    pub(crate) fn judge_redone_steps(&mut self, members: &[WorkerRef], restore: &Restore) {
        let holders = (0..).zip(members).filter(|(rank, _)| match restore {
            Restore::Live { receivers, .. } => !receivers.contains(rank),
            Restore::Checkpoint { .. } | Restore::Initial => false,
        });
        let holds = among(holders.map(|(_, member)| member));
        let has_old_rank = self.sealed_members.iter().any(&holds);
        // Ranks of the previous era that are not known to be dead may have trained on in it.
        let mut of_previous_era = self.sealed_members.iter().filter(|rank| **rank == former(rank));
        let misses_rank = of_previous_era.any(|rank| !holds(rank));
        let is_behind = self.origin.as_ref().is_some_and(|origin| origin.is_behind);
        let incident = self.incidents.open_incident();
        let may_lose = incident.is_some_and(|open| open.failure || open.steps_redone > 0);
        let totals = &mut self.incidents;
        let is_unknown = misses_rank || is_behind || (totals.may_have_trained && !has_old_rank);
        totals.steps_redone_is_lower_bound |= may_lose && is_unknown;
        totals.may_have_trained = !self.sealed_to_save;
    }
}
