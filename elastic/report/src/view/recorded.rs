//! Fills in the page from the job's record where the logs are incomplete or missing (OBS-2).

use std::collections::BTreeMap;

use job::overview::{Condition, Overview};

use super::{Checkpoint, View, series::Validation};
use crate::{Journal, journal::Step};

impl Journal {
    /// Adds the recorded steps that the logs lack, in the order of time.
    pub(super) fn add_recorded_steps<'a>(&'a self, steps: &mut Vec<&'a Step>) {
        let recorded = self.recorded_steps.iter().map(|step| (step.step, step));
        let mut missing = BTreeMap::from_iter(recorded);
        for step in steps.iter() {
            missing.remove(&step.step);
        }
        if !missing.is_empty() {
            steps.extend(missing.into_values());
            steps.sort_by_key(|step| step.seen);
        }
    }

    /// The record's validations. It has no times for them, so each gets that of the step before it.
    pub(super) fn recorded_validations(&self, steps: &[&Step]) -> Vec<Validation> {
        let Some(record) = &self.record else { return Vec::new() };
        let validations = record.curve.validations();
        let mut times = vec![None; validations.len()];
        for step in steps {
            let index = validations.partition_point(|(after, _)| after.0 < step.step);
            if let Some(time) = times.get_mut(index) {
                *time = Some(step.seen);
            }
        }
        let dated = times.into_iter().zip(validations);
        dated.filter_map(|(time, (_, loss))| Some((time?, *loss))).collect()
    }

    /// The job's status: from a running node, else the record, else a node's copy of the history.
    pub(super) fn overview(&self) -> Option<&Overview> {
        let recorded = self.record.as_ref().map(|record| &record.overview);
        self.live.as_ref().or(recorded).or_else(|| self.history.as_ref()?.overview.as_deref())
    }
}

impl<'a> View<'a> {
    /// Shows the status in `overview`, unless the logs are newer.
    pub(super) fn apply(&mut self, overview: &'a Overview) {
        self.node_hours = overview.node_hours();
        let condition = overview.condition;
        if condition == Condition::Silent {
            self.condition = Some(condition);
            self.silent_since = Some(overview.at.0.max(self.time.end()));
            self.time_left = None;
        }
        if overview.at.0 < self.time.end() {
            return;
        }
        self.state = match condition {
            Condition::Starting => "starting",
            Condition::WaitingForNodes => "waiting for nodes",
            Condition::Training
            | Condition::Recovering
            | Condition::Stopping
            | Condition::Silent => "running",
            Condition::Stopped | Condition::Preempted => "stopped",
            Condition::Finished => "finished",
            Condition::Failed => "failed",
        };
        self.condition = Some(condition);
        self.reason = overview.reason.as_deref();
        self.error = self.error.or(self.reason).filter(|_| condition == Condition::Failed);
        self.step = overview.step.0;
        self.loss = overview.loss.or(self.loss);
        self.validation_loss = overview.validation_loss.or(self.validation_loss);
        self.time_left = overview.time_left;
        self.mesh = overview.mesh.or(self.mesh);
        self.digests = overview.digests.as_ref();
        if let Some((step, at)) = overview.checkpoint.zip(overview.saved_at)
            && self.checkpoints.iter().all(|known| known.step != step.0)
        {
            let latest = Checkpoint { step: step.0, at: at.0, state: "kept", error: None };
            self.checkpoints.push(latest);
        }
    }
}
