//! The causes of a plan that later decisions depend on. `Plan::reason` is only for people.

use job_types::Generation;
use serde::{Deserialize, Serialize};

use crate::state::JobState;

/// How many of the latest [`PlanCause::FasterLayout`] plans the job remembers.
pub(crate) const LAYOUT_CHANGES: usize = 3;

/// Why a plan was made. It is stored both by index and by name, so variants are only appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlanCause {
    /// A collective failed between live ranks, so the new mesh probes its links (LINK-1).
    BrokenCollective,
    /// Only the layout changes. Such plans are rate-limited.
    FasterLayout,
    /// A rank's machine was preempted or has vanished, which is not the job's failure.
    LostMachine,
}

impl JobState {
    /// The cause of `generation`, if that is the newest one and has a cause.
    #[must_use]
    pub fn plan_cause(&self, generation: Generation) -> Option<PlanCause> {
        self.plan.as_ref().filter(|plan| plan.generation == generation)?.cause
    }

    pub(crate) fn record_cause(&mut self, cause: PlanCause) {
        let Some(plan) = &mut self.plan else { return };
        plan.cause = Some(cause);
        if cause == PlanCause::FasterLayout {
            self.layout_changes.insert(0, plan.at);
            self.layout_changes.truncate(LAYOUT_CHANGES);
        }
    }
}
