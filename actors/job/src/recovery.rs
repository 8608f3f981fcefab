//! Recovery checkpoints are extra saves that shorten rollbacks, and rotate by themselves (CKPT-3).
//! This module times them, and marks them by the name of their staging folder (`stage`).

use std::time::Duration;

use job_types::Step;

use crate::{plan::Timestamp, state::JobState};

/// The assumed time between two rollbacks, which counts as one observation.
const PRIOR: Duration = Duration::from_secs(4 * 3600);
/// The number of recent rollbacks from which their rate is estimated.
const RECENT: usize = 8;
const MIN_INTERVAL: Duration = Duration::from_secs(120);
const MAX_INTERVAL: Duration = Duration::from_secs(3600);

/// The time between saves that minimizes stalls plus redone steps (Young, 1974).
#[must_use]
pub fn interval(stall: Duration, between_rollbacks: Duration) -> Duration {
    let seconds = (2.0 * stall.as_secs_f64() * between_rollbacks.as_secs_f64()).sqrt();
    Duration::from_secs_f64(seconds.min(MAX_INTERVAL.as_secs_f64())).max(MIN_INTERVAL)
}

impl JobState {
    /// The expected time between two rollbacks.
    #[must_use]
    pub fn time_between_rollbacks(&self, now: Timestamp) -> Duration {
        let kept = self.incidents();
        let rollbacks = kept.iter().rev().filter(|incident| incident.steps_redone > 0);
        let rollbacks: Vec<_> = rollbacks.take(RECENT).map(|incident| incident.noticed).collect();
        let (failures, others) = self.incidents.counts();
        let keeps_all_incidents = failures + others == kept.len() as u64;
        let since = match (rollbacks.get(RECENT - 1), kept.first()) {
            (Some(oldest), _) => *oldest,
            (None, Some(first)) if !keeps_all_incidents => first.noticed,
            _ => self.founded,
        };
        let observed = Duration::from_micros(now.0.saturating_sub(since.0));
        (PRIOR + observed) / (rollbacks.len() as u32 + 1)
    }

    /// Whether the checkpoint of `step` rotates by itself, outside `checkpoint.keep_latest_k`.
    #[must_use]
    pub fn is_recovery_checkpoint(&self, step: Step) -> bool {
        self.checkpoints.get(&step).is_some_and(|saved| self.recovery.contains(&saved.stage))
    }

    pub(crate) fn mark_for_recovery(&mut self, stage: &str) {
        self.recovery.insert(0, stage.into());
        self.recovery.retain(|stage| self.checkpoints.values().any(|saved| saved.stage == *stage));
    }

    /// The checkpoint with which a job ends is a regular one, even if it was saved for recovery.
    pub(crate) fn promote_last_checkpoint(&mut self) {
        if let Some(saved) = self.checkpoints.values().next_back() {
            self.recovery.retain(|stage| *stage != saved.stage);
        }
    }

    /// The staging names of the job's recovery checkpoints.
    #[must_use]
    pub fn recovery_marks(&self) -> &[String] {
        &self.recovery
    }

    /// Replaces the [`Self::recovery_marks`].
    pub fn set_recovery_marks(&mut self, stages: Vec<String>) {
        self.recovery = stages;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_follows_the_cost_of_a_save_and_the_rate_of_rollbacks() {
        let seconds = |stall: u64, hours: u64| {
            interval(Duration::from_millis(stall), Duration::from_secs(hours * 3600)).as_secs()
        };
        assert_eq!([seconds(2000, 4), seconds(2000, 16), seconds(8000, 4)], [240, 480, 480]);
        assert_eq!([seconds(5, 4), seconds(60_000, 1000)], [120, 3600]);
    }
}
