//! Downsamples a job's steps for the page's charts. Each point summarizes consecutive steps.
//! A step's `seen` is the time at which it ended, and `micros` is how long it took.

use serde::Serialize;

use crate::journal::Step;

const POINTS: usize = 4000;

/// A validation's time, and its loss if that is finite.
pub(super) type Validation = (u64, Option<f64>);

#[derive(Debug, Default, Serialize)]
pub(super) struct Series {
    steps_per_point: usize,
    time: Vec<u64>,
    step: Vec<u64>,
    loss: Vec<Option<f32>>,
    /// The highest loss of each point, because the mean in `loss` hides spikes.
    max_loss: Vec<Option<f32>>,
    validation_loss: Vec<Option<f64>>,
    tokens_per_s: Vec<f32>,
    /// The learning rate of each point's last step. Empty if the job logs none.
    learning_rate: Vec<Option<f32>>,
    /// The largest gradient norm of each point's steps. Empty if the job logs none.
    grad_norm: Vec<Option<f32>>,
}

impl Series {
    pub(super) fn of(steps: &[&Step], validations: &[Validation]) -> Self {
        let steps_per_point = steps.len().div_ceil(POINTS).max(1);
        let mut series = Self { steps_per_point, ..Self::default() };
        let mut previous_step = steps.first().map_or(0, |first| first.step);
        let mut previous_time =
            steps.first().map_or(0, |first| first.seen.saturating_sub(first.micros));
        // A `sample` from the job's record is already a summary, so it gets a point of its own.
        let runs = steps.chunk_by(|a, b| a.sample.is_none() && b.sample.is_none());
        for chunk in runs.flat_map(|run| run.chunks(steps_per_point)) {
            let Some(last) = chunk.last() else { continue };
            let losses = chunk.iter().filter_map(|step| step.loss);
            let count = losses.clone().count() as f32;
            let sum = |of: fn(&Step) -> u64| chunk.iter().map(|step| of(step) as f32).sum::<f32>();
            // Start from the step times, so that lines logged in a burst do not raise throughput.
            let mut micros = sum(|step| step.micros);
            // Count pauses between steps too, unless steps are missing from the log.
            if last.step <= previous_step + chunk.len() as u64 {
                micros = micros.max(last.seen.saturating_sub(previous_time) as f32);
            }
            previous_step = last.step;
            previous_time = previous_time.max(last.seen);
            series.time.push(previous_time);
            series.step.push(last.step);
            series.loss.push(losses.clone().reduce(|a, b| a + b).map(|total| total / count));
            let peak = last.sample.and_then(|sample| sample.peak_loss);
            series.max_loss.push(losses.chain(peak).reduce(f32::max));
            series.tokens_per_s.push(sum(|step| step.tokens) * 1e6 / micros.max(1.0));
            series.learning_rate.push(last.learning_rate);
            series.grad_norm.push(chunk.iter().filter_map(|step| step.grad_norm).reduce(f32::max));
        }
        for values in [&mut series.learning_rate, &mut series.grad_norm] {
            if values.iter().flatten().all(|value| *value == 0.0) {
                values.clear();
            }
        }
        series.validation_loss.resize(series.time.len(), None);
        for (at, loss) in validations {
            series.add_validation(*at, *loss);
        }
        series
    }

    /// The series without rolled-back steps and their validations. `None` if there was no rollback.
    pub(super) fn without_rolled_back(steps: &[&Step], validations: &[Validation]) -> Option<Self> {
        let mut kept: Vec<usize> = Vec::new();
        for (index, step) in steps.iter().enumerate() {
            while kept.pop_if(|earlier| steps[*earlier].step >= step.step).is_some() {}
            kept.push(index);
        }
        if kept.len() == steps.len() {
            return None;
        }
        let follows_kept = |(at, _): &Validation| {
            let index = steps.partition_point(|step| step.seen <= *at).saturating_sub(1);
            kept.binary_search(&index).is_ok()
        };
        let validations: Vec<_> = validations.iter().copied().filter(follows_kept).collect();
        let steps: Vec<_> = kept.iter().map(|index| steps[*index]).collect();
        Some(Self::of(&steps, &validations))
    }

    /// Adds a validation to the last point before it.
    fn add_validation(&mut self, at: u64, loss: Option<f64>) {
        let index = self.time.partition_point(|time| *time <= at).saturating_sub(1);
        if let Some(point) = self.validation_loss.get_mut(index) {
            *point = loss;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(seen: u64, step: u64, more: &str) -> Step {
        let fixed = r#""generation":1,"tokens":1,"micros":1"#;
        let line = format!(r#"{{"seen":{seen},"step":{step},"loss":{seen},{fixed}{more}}}"#);
        serde_json::from_str(&line).expect("a line of metrics")
    }

    #[test]
    fn by_step_the_newest_value_of_a_step_wins() {
        // After step 4, the job goes back to step 1 and gets as far as step 3.
        let steps = [(10, 1), (20, 2), (30, 3), (40, 4), (50, 2), (60, 3)].map(|(seen, number)| {
            step(seen, number, &format!(r#","learning_rate":{number},"grad_norm":{seen}.5"#))
        });
        let steps = steps.each_ref();
        let validations = [(11, Some(1.5)), (41, Some(9.0)), (61, Some(0.5))];
        assert_eq!(Series::of(&steps, &validations).step, [1, 2, 3, 4, 2, 3]);
        let series = Series::without_rolled_back(&steps, &validations).unwrap();
        assert_eq!(series.step, [1, 2, 3]);
        assert_eq!(series.loss, [10.0, 50.0, 60.0].map(Some));
        assert_eq!(series.learning_rate, [1.0, 2.0, 3.0].map(Some));
        assert_eq!(series.grad_norm, [10.5, 50.5, 60.5].map(Some));
        assert_eq!(series.validation_loss, [Some(1.5), None, Some(0.5)]);
        assert!(Series::without_rolled_back(&steps[..4], &validations).is_none());
    }

    #[test]
    fn missing_and_zero_values_make_no_chart() {
        let steps = [step(1, 1, ""), step(2, 2, r#","learning_rate":0.0,"grad_norm":null"#)];
        let series = Series::of(&steps.each_ref(), &[]);
        assert_eq!(series.loss, [Some(1.0), Some(2.0)]);
        assert!(series.learning_rate.is_empty() && series.grad_norm.is_empty());
    }
}
