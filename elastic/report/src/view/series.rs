//! Loss and throughput, averaged over consecutive steps.

use serde::Serialize;

use crate::journal::Step;

const POINTS: usize = 4000;

#[derive(Debug, Default, Serialize)]
pub(super) struct Series {
    steps_per_point: usize,
    time: Vec<u64>,
    step: Vec<u64>,
    loss: Vec<Option<f32>>,
    /// Keeps spikes visible.
    max_loss: Vec<Option<f32>>,
    validation_loss: Vec<Option<f64>>,
    tokens_per_s: Vec<f32>,
}

impl Series {
    pub(super) fn of(generations: &[&[Step]]) -> Self {
        let steps: Vec<&Step> = generations.iter().copied().flatten().collect();
        let steps_per_point = steps.len().div_ceil(POINTS).max(1);
        let mut series = Self { steps_per_point, ..Self::default() };
        let mut logged = steps.first().map_or(0, |first| first.step);
        let mut previous = steps.first().map_or(0, |first| first.seen.saturating_sub(first.micros));
        for chunk in steps.chunks(steps_per_point) {
            let Some(last) = chunk.last() else { continue };
            let losses = chunk.iter().filter_map(|step| step.loss);
            let count = losses.clone().count() as f32;
            let sum = |of: fn(&Step) -> u64| chunk.iter().map(|step| of(step) as f32).sum::<f32>();
            // Lost time lowers the throughput. Lines that were logged in a burst do not raise it.
            let mut micros = sum(|step| step.micros);
            // Nor do steps that are missing from the log lower it.
            if last.step <= logged + chunk.len() as u64 {
                micros = micros.max(last.seen.saturating_sub(previous) as f32);
            }
            logged = last.step;
            previous = previous.max(last.seen);
            series.time.push(previous);
            series.step.push(last.step);
            series.loss.push(losses.clone().reduce(|a, b| a + b).map(|total| total / count));
            series.max_loss.push(losses.reduce(f32::max));
            series.tokens_per_s.push(sum(|step| step.tokens) * 1e6 / micros.max(1.0));
        }
        series.validation_loss.resize(series.time.len(), None);
        series
    }

    /// Adds a validation to the last point before it.
    pub(super) fn validated(&mut self, at: u64, loss: Option<f64>) {
        let index = self.time.partition_point(|time| *time <= at).saturating_sub(1);
        if let Some(point) = self.validation_loss.get_mut(index) {
            *point = loss;
        }
    }
}
