//! Which failures count against `elastic.max_failures`.
//!
//! The limit ends a job that cannot get past some step. It must not end one that loses many nodes
//! in one wave, or that loses nodes at its usual rate during the hours after a rollback.

use job_types::Step;

use crate::{
    plan::{Plan, Restore},
    state::{JobState, PlanCause},
};

impl JobState {
    /// Updates `failures_in_a_row` for a plan that is about to replace the current one.
    pub(crate) fn count_failure(&mut self, plan: &Plan) {
        if self.committed > self.furthest {
            self.furthest = self.committed;
            self.failures_in_a_row = 0;
        }
        self.trim_excused();
        self.failures_in_a_row += u32::from(self.counts_as_failure(plan));
    }

    pub(crate) fn counts_as_failure(&self, plan: &Plan) -> bool {
        plan.failure && !self.continues_wave(plan)
    }

    /// At a first step: forgives all failures if it is progress, or else one that lost no step.
    pub(crate) fn count_recovery(&mut self, step: Step) {
        let in_memory =
            matches!(self.seal.as_ref().map(|s| &s.restore), Some(Restore::Live { .. }));
        let lost_nothing = self.incidents().last().is_some_and(|incident| {
            incident.failure && incident.to == self.generation() && step > incident.committed
        });
        let cause = self.plan_cause(self.generation());
        let lost_machines = &mut self.incidents.churn;
        lost_machines.meshes = 0;
        if step > self.furthest {
            self.failures_in_a_row = 0;
        } else if in_memory && lost_nothing {
            self.failures_in_a_row = self.failures_in_a_row.saturating_sub(1);
            if cause == Some(PlanCause::LostMachine) {
                lost_machines.failures = lost_machines.failures.saturating_sub(1);
            }
        }
        self.trim_excused();
    }

    /// Whether the plan only drops more of a mesh that has not recovered from its last loss. A wave
    /// has at most one plan for each rank. A restarted worker that fails again is a new failure.
    fn continues_wave(&self, plan: &Plan) -> bool {
        let (Some(previous), Some(incident)) = (&self.plan, self.incidents().last()) else {
            return false;
        };
        let lost_node = previous.members.iter().any(|member| !self.is_current(&member.worker));
        previous.failure
            && incident.resumed.is_none()
            && plan.generation.0 <= incident.from.0 + incident.mesh_before.len() as u64
            && (lost_node || plan.members.len() < previous.members.len())
    }
}
