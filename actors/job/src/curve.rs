//! The losses of a whole job in a bounded number of points, for its record (OBS-2).

use job_types::{Era, Generation, Step};
use serde::{Deserialize, Serialize};

use crate::{plan::Timestamp, report::Progress, validations::Forecast};

/// The most points that are stored, and the most validations.
const MAX_POINTS: usize = 500;
/// The latest points whose pace gives the time left.
const PACE_POINTS: usize = 100;

/// Evenly spaced steps and the latest one, without those that were rolled back.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Curve {
    points: Vec<Point>,
    validations: Vec<Validation>,
}

/// One step. A value that is not finite is `None`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Point {
    pub era: Era,
    pub generation: Generation,
    pub step: Step,
    pub at: Timestamp,
    pub loss: Option<f32>,
    /// The largest loss of this step and of the points that it has replaced.
    pub peak_loss: Option<f32>,
    pub grad_norm: Option<f32>,
    pub learning_rate: Option<f32>,
    pub tokens: u64,
    pub micros: u64,
}

/// The validation loss after a step, or `None` if it is not finite.
type Validation = (Step, Option<f64>);

impl Point {
    /// The step of `progress`, which ended at about `at`.
    #[must_use]
    pub fn new(era: Era, progress: &Progress, at: Timestamp) -> Self {
        let finite = |value: f32| value.is_finite().then_some(value);
        Self {
            era,
            generation: progress.generation,
            step: progress.step,
            at,
            loss: finite(progress.loss),
            peak_loss: finite(progress.loss),
            grad_norm: finite(progress.grad_norm),
            learning_rate: finite(progress.learning_rate),
            tokens: progress.tokens,
            micros: progress.micros,
        }
    }

    /// Orders steps across rollbacks, whichever node has timed them.
    fn order(&self) -> (Era, Generation, Step) {
        (self.era, self.generation, self.step)
    }

    fn keep_peak(&mut self, other: &Self) {
        self.peak_loss = self.peak_loss.into_iter().chain(other.peak_loss).reduce(f32::max);
    }
}

impl Curve {
    /// The training steps, in ascending order.
    #[must_use]
    pub fn points(&self) -> &[Point] {
        &self.points
    }

    /// The validation losses, in the order of their steps.
    #[must_use]
    pub fn validations(&self) -> &[Validation] {
        &self.validations
    }

    /// Whether `point` comes after all known ones.
    #[must_use]
    pub fn is_new(&self, point: &Point) -> bool {
        self.points.last().is_none_or(|last| last.order() < point.order())
    }

    /// Adds a step, unless it is known. It replaces the steps that it redoes.
    pub fn push(&mut self, point: Point) {
        let repeats_step = self.points.last().is_some_and(|last| last.step >= point.step);
        if repeats_step && self.is_new(&point) {
            self.validations.retain(|(step, _)| *step < point.step);
        }
        self.append(point);
        if self.points.len() > 2 * MAX_POINTS {
            self.thin();
        }
    }

    /// Adds a validation, unless a later one is known.
    pub fn validate(&mut self, step: Step, loss: f64) {
        if self.validations.last().is_none_or(|(last, _)| *last < step) {
            self.validations.push((step, loss.is_finite().then_some(loss)));
            thin(&mut self.validations, |(step, _)| *step, |_, _| {});
        }
    }

    /// Adds what another node has seen, and leaves at most [`MAX_POINTS`].
    pub fn merge(&mut self, other: &Self) {
        let own_last = self.points.last().map_or(Step(0), |last| last.step);
        let mut points = std::mem::take(&mut self.points);
        points.extend(&other.points);
        points.sort_by_key(Point::order);
        points.into_iter().for_each(|point| self.append(point));
        self.thin();
        let last = self.points.last().map_or(Step(0), |last| last.step);
        if last < own_last {
            self.validations.retain(|(step, _)| *step < last);
        }
        self.validations.extend(other.validations.iter().filter(|(step, _)| *step <= last));
        self.validations.sort_by_key(|(step, _)| *step);
        self.validations.dedup_by_key(|(step, _)| *step);
        thin(&mut self.validations, |(step, _)| *step, |_, _| {});
    }

    /// The wall time of a step of the latest mesh without validation, in microseconds.
    #[must_use]
    pub fn pace(&self, validation: &Forecast) -> Option<u64> {
        let last = self.points.last()?;
        let recent = self.points.iter().rev().take(PACE_POINTS);
        let first = recent
            .take_while(|point| (point.era, point.generation) == (last.era, last.generation))
            .last()?;
        let time = last.at.0.saturating_sub(first.at.0);
        let time = time.checked_sub(validation.between(first.step, last.step));
        let pace = time.and_then(|it| it.checked_div(last.step.0.saturating_sub(first.step.0)));
        Some(pace.unwrap_or(last.micros))
    }

    fn append(&mut self, point: Point) {
        if self.is_new(&point) {
            let kept = self.points.partition_point(|known| known.step < point.step);
            self.points.truncate(kept);
            self.points.push(point);
        } else if let Some(last) = self.points.last_mut()
            && last.order() == point.order()
        {
            last.keep_peak(&point);
        }
    }

    fn thin(&mut self) {
        thin(&mut self.points, |point| point.step, Point::keep_peak);
    }
}

/// Keeps the last of `items` in each range of steps. The ranges double until few enough are left,
/// so all nodes keep the same steps.
fn thin<T>(items: &mut Vec<T>, step: impl Fn(&T) -> Step, absorb: impl Fn(&mut T, &T)) {
    let mut width = 1_u64;
    while items.len() > MAX_POINTS {
        width = width.saturating_mul(2);
        items.dedup_by(|later, earlier| {
            let is_same_range = step(later).0.div_ceil(width) == step(earlier).0.div_ceil(width);
            if is_same_range {
                // `dedup_by` drops its first argument, so the later item moves into the second.
                std::mem::swap(later, earlier);
                absorb(earlier, later);
            }
            is_same_range
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(generation: u64, step: u64) -> Point {
        let loss = Some(if step == 12_345 { 99.0 } else { generation as f32 });
        Point {
            era: Era(0),
            generation: Generation(generation),
            step: Step(step),
            at: Timestamp(step * 60),
            loss,
            peak_loss: loss,
            grad_norm: Some(1.234_567),
            learning_rate: Some(1.234_567e-5),
            tokens: 4 << 20,
            micros: 60,
        }
    }

    #[test]
    fn obs_2_the_curves_of_many_leaders_stay_small_and_even_and_keep_a_spike() {
        let mut stored = Curve::default();
        for leader in 0..20 {
            let mut own = Curve::default();
            for step in leader * 5_000 + 1..=(leader + 1) * 5_000 + 1 {
                own.push(point(leader, step));
                if step % 10 == 0 {
                    own.validate(Step(step), 1.0);
                }
            }
            own.merge(&stored);
            stored = own;
        }
        let steps = Vec::from_iter(stored.points().iter().map(|point| point.step.0));
        assert_eq!((steps[0], steps.last()), (256, Some(&100_001)));
        assert!(steps.windows(2).all(|pair| (1..=256).contains(&(pair[1] - pair[0]))));
        assert!(stored.points().iter().any(|point| point.peak_loss == Some(99.0)));
        assert_eq!(stored.validations().last(), Some(&(Step(100_000), Some(1.0))));
        assert_eq!(stored.pace(&Forecast::default()), Some(60));
        let bytes = serde_json::to_vec(&stored).unwrap().len();
        assert!(bytes < 100_000, "{bytes}");
    }

    #[test]
    fn a_rollback_replaces_steps_whichever_node_has_seen_it() {
        let mut before = Curve::default();
        (1..=5).for_each(|step| before.push(point(1, step)));
        before.validate(Step(5), 9.0);
        let mut after = Curve::default();
        after.push(point(2, 3));
        let mut told = before.clone();
        told.merge(&after);
        after.merge(&before);
        assert_eq!(told, after);
        before.push(point(2, 3));
        // A late heartbeat from before the rollback.
        before.push(point(1, 5));
        assert_eq!(before.points(), [point(1, 1), point(1, 2), point(2, 3)]);
        assert!(before.validations().is_empty());
        assert_eq!(before, after);
    }
}
