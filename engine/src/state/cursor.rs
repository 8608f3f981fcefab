//! The position in the data, and the count of non-finite steps. Both are training state: they are
//! saved, and sent to joining ranks.

use dcp::Value;
use job::{Step, divergence::Divergence};
use serde::{Deserialize, Serialize};

use crate::{Engine, data::Batches};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// [`Batches::fingerprint`] of the data; 0 if unknown.
    pub(crate) dataset: u64,
    /// Samples consumed or skipped. It does not follow from the step once the batch size changes.
    pub(crate) samples: u64,
    /// How many of the latest steps were non-finite.
    pub(crate) non_finite: u64,
}

impl Cursor {
    pub(crate) fn to_value(self) -> Value {
        let counts = [self.dataset, self.samples, self.non_finite];
        Value::List(counts.map(|count| Value::Int(count.cast_signed())).into())
    }

    pub(crate) fn from_value(value: &Value) -> Option<Self> {
        let Value::List(counts) = value else { return None };
        let count = |index: usize| u64::try_from(counts.get(index)?.as_int()?).ok();
        Some(Self { dataset: count(0)?, samples: count(1)?, non_finite: count(2)? })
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
        let (last, count) = (self.position()?, self.cursor.non_finite);
        let first = Step(last.next().0.saturating_sub(count));
        (count >= limit.max(1)).then_some(Divergence { first, last })
    }

    /// The cursor at the first sample of the step after `step`. New data is read from its start.
    pub(crate) fn cursor_after(&self, step: Step) -> Cursor {
        let dataset = self.batches.as_ref().map_or(0, Batches::fingerprint);
        let is_new = ![0, dataset].contains(&self.cursor.dataset);
        let consumed = if is_new { 0 } else { self.cursor.samples };
        let batch = self.config.training.global_batch_size as u64;
        let skips = self.skips.iter().filter(|(after, _)| *after == step.0);
        let samples =
            skips.fold(consumed, |sum, (_, count)| sum.saturating_add(count.saturating_mul(batch)));
        Cursor { dataset, samples, ..self.cursor }
    }
}
