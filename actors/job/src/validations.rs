//! What a job's validations have taken, and which had the lowest loss (OBS-2).
//!
//! The node with rank 0 records each validation. Agents exchange the result with the job's clock,
//! and keep the one that has counted more time. After the loss of all nodes, it comes from the
//! job's record.

use job_types::Step;
use serde::{Deserialize, Serialize};
use settings::Config;

use crate::state::JobState;

/// Validation that takes more than this share of a job's time gets a warning.
pub const COSTLY_SHARE: f64 = 0.2;
/// The losses that are kept: the one before training, the lowest, the latest, and the lowest that
/// may have a checkpoint.
const SCORES: usize = 6;

/// It is stored as JSON, where a missing field has its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Validations {
    /// The time of all validations, and of the latest.
    micros: u64,
    last_micros: u64,
    last_step: Step,
    /// The steps between the latest two, in a script's own loop.
    gap: u64,
    /// Identifies what was validated on. Losses on other data cannot be compared.
    basis: u64,
    /// The best checkpoint before the basis last changed.
    earlier: Option<Step>,
    /// The lowest loss comes first.
    scores: [Option<Score>; SCORES],
}

/// Equality is total, because only finite losses are kept.
impl Eq for Validations {}

/// The validation loss after a step.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Score {
    pub step: Step,
    pub loss: f64,
}

/// How often a job validates, and how long that is expected to take each time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Forecast {
    /// The steps between validations; 0 without any.
    pub freq: u64,
    /// The time of one.
    pub micros: u64,
    /// The step of the latest that has ended.
    pub done: Step,
}

impl Validations {
    /// Adds a validation that took `micros`.
    pub fn record(&mut self, score: Score, micros: u64, job: &JobState, settings: &Config) {
        let data = job.digests.map_or([0; 32], |digests| digests.dataset);
        let bytes = data.into_iter().chain(scope(settings).into_bytes());
        // It is stored, and the standard library's hash may change.
        let basis =
            bytes.fold(0_u64, |hash, byte| hash.wrapping_mul(131).wrapping_add(byte.into()));
        let newest = job.saved_step();
        let may_be_saved = |step: Step| {
            job.checkpoints.contains_key(&step)
                || step > newest && step.0.is_multiple_of(settings.checkpoint.interval)
        };
        self.add(score, micros, basis, self.best_saved(job), may_be_saved);
        // A job that turns `validation.enable` off must not seem to go on at this pace.
        if settings.validation_freq() > 0 {
            self.gap = 0;
        }
    }

    fn add(
        &mut self,
        new: Score,
        micros: u64,
        basis: u64,
        saved: Option<Score>,
        may_be_saved: impl Fn(Step) -> bool,
    ) {
        // A validation of the same or a later step has been rolled back.
        let earlier = self.scores().filter(|old| self.basis == basis && old.step < new.step);
        let mut scores = Vec::from_iter(earlier);
        let best = scores.first().copied();
        // Saves that are yet to commit may fail, so they must not displace the best that has.
        let is_needed = |old: &Score| old.step == Step(0) || [best, saved].contains(&Some(*old));
        scores.retain(|old| is_needed(old) || may_be_saved(old.step));
        scores.sort_by_key(|old| !is_needed(old));
        scores.truncate(SCORES - 1);
        scores.extend(new.loss.is_finite().then_some(new));
        scores.sort_by(|a, b| a.loss.total_cmp(&b.loss));
        *self = Self {
            // The total also orders the versions, so it must grow.
            micros: self.micros.saturating_add(micros.max(1)),
            last_micros: micros,
            last_step: new.step,
            gap: if self.micros > 0 { new.step.0.saturating_sub(self.last_step.0) } else { 0 },
            basis,
            earlier: saved.filter(|_| basis != self.basis).map(|it| it.step).or(self.earlier),
            scores: std::array::from_fn(|index| scores.get(index).copied()),
        };
    }

    /// Keeps the newer of the two.
    pub fn merge(&mut self, other: Self) {
        if other.micros > self.micros {
            *self = other;
        }
    }

    /// The time that all validations have taken.
    #[must_use]
    pub fn micros(&self) -> u64 {
        self.micros
    }

    /// The validation with the lowest loss.
    #[must_use]
    pub fn best(&self) -> Option<Score> {
        self.scores[0]
    }

    /// The loss before the first step, unless the validation's data has changed since.
    #[must_use]
    pub fn before_training(&self) -> Option<f64> {
        self.scores().find(|it| it.step == Step(0)).map(|it| it.loss)
    }

    /// The lowest among the steps that have a regular checkpoint.
    #[must_use]
    pub fn best_saved(&self, job: &JobState) -> Option<Score> {
        let is_saved = |step| job.checkpoints.contains_key(&step);
        self.scores().find(|it| is_saved(it.step) && !job.is_recovery_checkpoint(it.step))
    }

    /// The checkpoint that was the best until the validation's data changed.
    #[must_use]
    pub fn earlier_best(&self) -> Option<Step> {
        self.earlier
    }

    /// Expects each validation to take as long as the latest, or `estimate` before the first. A
    /// script's own loop has no `freq`, so it is expected to keep its pace.
    #[must_use]
    pub fn forecast(&self, freq: u64, estimate: u64) -> Forecast {
        let micros = if self.micros > 0 { self.last_micros } else { estimate };
        Forecast { freq: if freq > 0 { freq } else { self.gap }, micros, done: self.last_step }
    }

    /// The losses that are kept, the lowest first.
    pub fn scores(&self) -> impl Iterator<Item = Score> {
        self.scores.into_iter().flatten()
    }
}

impl Forecast {
    /// The number of validations between the ends of the steps `from` and `to`.
    fn count(&self, from: Step, to: Step) -> u64 {
        let before = |step: Step| step.0.saturating_sub(1).checked_div(self.freq).unwrap_or(0);
        before(to).saturating_sub(before(from))
    }

    /// The time of the validations between the ends of the steps `from` and `to`.
    #[must_use]
    pub fn between(&self, from: Step, to: Step) -> u64 {
        self.count(from, to).saturating_mul(self.micros)
    }

    /// The number of validations that have not ended after `step`. The `last` step always has one.
    #[must_use]
    pub fn count_left(&self, step: Step, last: Step) -> u64 {
        let from = if self.done == step { step.next() } else { step };
        if self.freq == 0 || from > last { 0 } else { self.count(from, last) + 1 }
    }

    /// Their time.
    #[must_use]
    pub fn left(&self, step: Step, last: Step) -> u64 {
        self.count_left(step, last).saturating_mul(self.micros)
    }
}

/// The settings that decide what a validation reads, besides the dataset, as text.
fn scope(settings: &Config) -> String {
    // A script's fingerprint begins with that of its data.
    let script = settings.report.fingerprint.as_deref().unwrap_or_default();
    let data = script.split(", hyperparameters").next().unwrap_or_default();
    match u64::try_from(settings.validation.steps) {
        Ok(steps) => format!("{data}{steps} × {}", settings.training.local_batch_size),
        Err(_) => data.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn score(step: u64, loss: f64) -> Score {
        Score { step: Step(step), loss }
    }

    #[test]
    fn the_lowest_loss_and_the_lowest_with_a_checkpoint_outlast_any_number_of_validations() {
        let mut all = Validations::default();
        for step in 1..=10_000_u64 {
            let loss = step.abs_diff(1234) as f64;
            all.add(score(step, loss), 2, 0, None, |step| step.0.is_multiple_of(500));
        }
        assert_eq!((all.micros(), all.best()), (20_000, Some(score(1234, 0.0))));
        assert_eq!(all.scores().nth(1), Some(score(1000, 234.0)));
    }

    #[test]
    fn better_steps_whose_saves_fail_do_not_displace_the_best_checkpoint() {
        let (mut all, saved) = (Validations::default(), score(2, 99.0));
        all.add(saved, 5, 0, None, |_| true);
        for step in 2..20 {
            all.add(score(2 * step, -(step as f64)), 5, 0, Some(saved), |_| true);
        }
        assert_eq!(all.scores().last(), Some(saved));
        assert_eq!(all.forecast(0, 0), Forecast { freq: 2, micros: 5, done: Step(38) });
    }

    #[test]
    fn a_rollback_or_other_data_ends_the_comparison() {
        let mut all = Validations::default();
        [(1, 3.0), (2, 1.0), (2, 4.0), (3, f64::NAN)]
            .into_iter()
            .for_each(|(step, loss)| all.add(score(step, loss), 0, 0, None, |_| true));
        assert_eq!(all.best(), Some(score(1, 3.0)));
        let earlier = all;
        all.add(score(4, 9.0), 0, 1, all.best(), |_| true);
        all.merge(earlier);
        assert_eq!((all.best(), all.earlier_best()), (Some(score(4, 9.0)), Some(Step(1))));
    }

    #[test]
    fn the_time_left_has_the_validation_in_progress_and_the_last_steps() {
        let forecast = |done| Forecast { freq: 100, micros: 7, done: Step(done) };
        let left = |done, step, last| forecast(done).left(Step(step), Step(last)) / 7;
        assert_eq!([left(0, 0, 210), left(0, 100, 210), left(100, 100, 210)], [3, 3, 2]);
        assert_eq!([left(0, 0, 200), left(200, 210, 210), left(210, 210, 210)], [2, 1, 0]);
        assert_eq!(forecast(0).between(Step(100), Step(200)), 7);
        assert_eq!(Forecast::default().count_left(Step(0), Step(9)), 0);
    }
}
