//! The position in the data, and the recent history of the loss. Both are training state: they are
//! saved, and sent to joining ranks.

use std::collections::BTreeMap;

use dcp::Value;
use job_types::{Step, divergence::Divergence, explosion::Rise};
use serde::{Deserialize, Serialize};
use trajectory::{spikes::LossMonitor, vote::Verdict};

use crate::{Engine, data::Batches};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// Samples consumed or skipped. It does not follow from the step once the batch size changes.
    pub(crate) samples: u64,
    /// Samples consumed of each dataset that the job has used, by fingerprint. Empty if unknown.
    pub(crate) datasets: BTreeMap<u64, u64>,
    /// How many of the latest steps were non-finite.
    pub(crate) non_finite: u64,
    /// The loss spike detector. It is saved separately from [`Self::to_value`].
    pub(crate) losses: LossMonitor,
    /// The bits of the latest step's loss, if it was finite. It is saved separately too.
    pub(crate) last_loss: Option<u32>,
    /// Only a job with `validation.patience` keeps it. It is saved separately too.
    pub(crate) best: Option<BestValidation>,
}

/// The validation with the lowest loss so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BestValidation {
    /// Identifies what was validated on. Losses on other data cannot be compared.
    basis: u64,
    step: Step,
    loss_bits: u64,
}

impl BestValidation {
    /// Its name in a checkpoint's `train_state`, where it is JSON.
    pub(crate) const KEY: &str = "best_validation";
}

impl Cursor {
    /// `[fingerprint, samples, non_finite]`. With several datasets the fingerprint is 0, and each
    /// one's fingerprint and count follow.
    pub(crate) fn to_value(&self) -> Value {
        let mut counts = vec![0, self.samples, self.non_finite];
        match self.datasets.keys().next() {
            Some(sole_dataset) if self.datasets.len() == 1 => counts[0] = *sole_dataset,
            _ => counts.extend(self.datasets.iter().flat_map(|(dataset, count)| [dataset, count])),
        }
        Value::List(counts.into_iter().map(|count| Value::Int(count.cast_signed())).collect())
    }

    pub(crate) fn from_value(value: &Value) -> Option<Self> {
        let Value::List(counts) = value else { return None };
        let counts = counts.iter().map(|count| u64::try_from(count.as_int()?).ok());
        let counts: Vec<u64> = counts.collect::<Option<_>>()?;
        let (&[sole_dataset, samples, non_finite], by_dataset) = counts.split_first_chunk::<3>()?;
        let (pairs, []) = by_dataset.as_chunks::<2>() else { return None };
        let pairs = pairs.iter().map(|&[dataset, count]| (dataset, count));
        let datasets =
            pairs.chain((sole_dataset != 0).then_some((sole_dataset, samples))).collect();
        Some(Self { samples, datasets, non_finite, ..Self::default() })
    }

    /// Samples consumed of a dataset. Without counts by dataset, all samples are attributed to it.
    pub(crate) fn consumed(&self, dataset: u64) -> u64 {
        let unlisted = if self.datasets.is_empty() { self.samples } else { 0 };
        self.datasets.get(&dataset).copied().unwrap_or(unlisted)
    }

    fn advanced(&self, batches: Option<&Batches>, samples: u64) -> Self {
        let mut next = Self { samples: self.samples.saturating_add(samples), ..self.clone() };
        let counts = |end| batches.into_iter().flat_map(move |batches| batches.counts(end));
        for ((dataset, before), (_, after)) in counts(self.samples).zip(counts(next.samples)) {
            next.datasets.insert(dataset, self.consumed(dataset).saturating_add(after - before));
        }
        next
    }
}

impl Engine {
    /// Leaves out data: each pair is a step and the number of global batches to skip after it.
    /// All ranks must be given the same pairs.
    pub fn skip_batches(&mut self, skips: &[(u64, u64)]) {
        self.skips = skips.to_vec();
    }

    /// The latest steps, if at least `limit` of them in a row had a non-finite loss or gradient.
    /// A float16 overflow does not count while the loss scale can still shrink.
    #[must_use]
    pub fn divergence(&self, limit: u64) -> Option<Divergence> {
        shards::policy::divergence(self.position()?, self.cursor.non_finite, limit)
    }

    /// The run of high losses that training is in, if [`crate::Config::spikes`] looks for them.
    #[must_use]
    pub fn loss_rise(&self) -> Option<Rise> {
        self.position().and(self.cursor.losses.rise(self.config.spikes))
    }

    /// Takes note of the validation `loss` of `step`, and returns the step with the lowest so far.
    /// That is part of the state, and repeating a call changes nothing, so any recovery finds the
    /// same step (TRAJ-1).
    pub fn best_validation(&mut self, basis: u64, step: Step, loss: f64) -> Step {
        let new = BestValidation { basis, step, loss_bits: loss.to_bits() };
        let is_beaten = |best: &BestValidation| {
            let lowest = f64::from_bits(best.loss_bits);
            best.basis != basis || loss < lowest || lowest.is_nan() && !loss.is_nan()
        };
        self.cursor.best.take_if(|best| is_beaten(best));
        self.cursor.best.get_or_insert(new).step
    }

    /// The cursor at the first sample of the step after `step`.
    pub(crate) fn cursor_after(&self, step: Step) -> Cursor {
        let skips = self.skips.iter().filter(|(after, _)| *after == step.0);
        let skipped = skips.fold(0u64, |sum, (_, count)| sum.saturating_add(*count));
        self.cursor.advanced(self.batches.as_ref(), self.sequences(step, skipped))
    }

    /// The cursor after the step of `verdict`. Unless it `is_ordinary`, it counts as non-finite.
    pub(crate) fn next_cursor(&self, verdict: &Verdict, is_ordinary: bool) -> Cursor {
        let (step, batches) = (verdict.step, self.batches.as_ref());
        let mut next = self.cursor_after(step).advanced(batches, self.batch_size(step));
        next.non_finite = if is_ordinary { 0 } else { self.cursor.non_finite + 1 };
        next.last_loss = verdict.loss.is_finite().then_some(verdict.loss.to_bits());
        next.losses.observe(self.config.spikes, verdict, batches.map_or(0, Batches::identity));
        next
    }
}

/// The loss of the latest step, whichever rank or run computed it. `None` if it was not finite,
/// or if the state comes from a checkpoint without it.
#[must_use]
pub fn last_loss(engine: &Engine) -> Option<f32> {
    engine.position().and(engine.cursor.last_loss).map(f32::from_bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_stored_form_keeps_its_meaning() {
        let list = |counts: &[i64]| Value::List(counts.iter().map(|n| Value::Int(*n)).collect());
        let cases: [(&[i64], _); 3] = [
            (&[0, 50, 1], [50, 50, 50]),
            (&[7, 50, 1], [50, 0, 0]),
            (&[0, 50, 1, 7, 20, 8, 30], [20, 30, 0]),
        ];
        for (stored, consumed) in cases {
            let cursor = Cursor::from_value(&list(stored)).expect("a cursor");
            assert_eq!([7, 8, 9].map(|dataset| cursor.consumed(dataset)), consumed);
            assert_eq!(cursor.to_value(), list(stored));
        }
        assert_eq!(Cursor::from_value(&list(&[0, 50, 1, 7])), None);
    }
}
