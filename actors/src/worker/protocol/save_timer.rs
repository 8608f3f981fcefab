//! Checkpoints by time (`checkpoint.interval_minutes`).
//!
//! All ranks must save the same step, but their clocks differ. So each sends the age of the last
//! save with its ballot, and all go by the maximum. A rank that has just joined learns it that way.

use std::time::Duration;

use job::spec::JobSpec;

/// Sent instead of an age while a write is in progress: a timed save never waits for one.
const WRITING: u64 = u64::MAX;

#[derive(Debug)]
pub(super) struct SaveTimer {
    interval: Option<Duration>,
    /// The age of the last save, and when it had that age.
    last: Option<(Duration, Duration)>,
    due: bool,
}

impl SaveTimer {
    pub(super) fn new(spec: &JobSpec) -> Self {
        let config: serde_json::Value = serde_json::from_str(&spec.config).unwrap_or_default();
        let minutes = config["checkpoint"]["interval_minutes"].as_f64();
        let interval = minutes.and_then(|minutes| Duration::try_from_secs_f64(minutes * 60.0).ok());
        Self { interval, last: None, due: false }
    }

    /// The state has just been saved or loaded.
    pub(super) fn reset(&mut self, now: Duration) {
        self.last = Some((Duration::ZERO, now));
    }

    /// This rank's contribution to a vote, in microseconds.
    pub(super) fn age(&self, writing: bool, now: Duration) -> u64 {
        let age = self.last.map(|(age, at)| age + now.saturating_sub(at));
        if writing { WRITING } else { crate::clock::micros(age.unwrap_or_default()) }
    }

    pub(super) fn on_vote(&mut self, max_age: u64, now: Duration) {
        let age = (max_age != WRITING).then(|| Duration::from_micros(max_age));
        self.due = age.zip(self.interval).is_some_and(|(age, interval)| age >= interval);
        // The vote itself takes time, so a rank's own count may be ahead of the result.
        if age.is_some() && (self.last.is_none() || max_age > self.age(false, now)) {
            self.last = age.map(|age| (age, now));
        }
    }

    /// Whether the step of the latest vote is to be saved.
    pub(super) fn is_due(&self) -> bool {
        self.due
    }
}
