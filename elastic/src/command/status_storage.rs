//! What `elastic status`, the dashboard and the metrics say about saving (STORE-1).

use actors::agent::Status;
use job::plan::Timestamp;
use serde::Serialize;

#[derive(Serialize)]
pub(super) struct StorageSummary<'a> {
    /// Why a checkpoint or a node store cannot be written, in the store's own words.
    pub(super) error: Option<&'a str>,
    pub(super) failing_seconds: Option<f64>,
    /// Steps since the latest checkpoint, or since the start.
    pub(super) unsaved_steps: u64,
    /// `None` before the first checkpoint, and for one that an earlier release saved.
    pub(super) checkpoint_age_seconds: Option<f64>,
    #[serde(skip)]
    checkpoint: Option<u64>,
}

impl<'a> StorageSummary<'a> {
    /// `status` is the most recent view among `agents`.
    pub(super) fn new(status: &'a Status, agents: &'a [Status]) -> Self {
        // `until` is the time at which the status was taken, on the job's clock.
        let (job, now) = (&status.job, status.job.incidents.until());
        let age = |at: Timestamp| now.0.saturating_sub(at.0) as f64 / 1e6;
        let errors = agents.iter().filter_map(|agent| agent.job.storage_error());
        let error = errors.min_by_key(|error| error.since);
        let steps = agents.iter().flat_map(|agent| &agent.workers).filter_map(|worker| worker.step);
        let checkpoint = job.checkpoints.keys().next_back().map(|step| step.0);
        let latest_step = steps.max().unwrap_or(job.committed.0);
        Self {
            error: error.map(|error| error.why.as_str()),
            failing_seconds: error.map(|error| age(error.since)),
            unsaved_steps: latest_step.saturating_sub(checkpoint.unwrap_or(0)),
            checkpoint_age_seconds: job.saved_at().map(age),
            checkpoint,
        }
    }

    /// The storage error and the unsaved steps, in two lines. `None` unless writes fail.
    pub(super) fn warning(&self) -> Option<String> {
        let (error, seconds) = self.error.zip(self.failing_seconds)?;
        let last = match (self.checkpoint, self.checkpoint_age_seconds) {
            (Some(step), Some(age)) => format!("step {step}, saved {age:.0} s ago"),
            (Some(step), None) => format!("step {step}"),
            (None, _) => "none".into(),
        };
        Some(format!(
            "writes have been failing for {seconds:.0} s: {error}\n\
             last checkpoint: {last}; {} steps are not saved\n",
            self.unsaved_steps
        ))
    }
}
