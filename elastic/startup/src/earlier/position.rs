//! How far a checkpoint has come in its data, as the engine's `train_state` records it.

use std::{collections::BTreeMap, path::Path};

use dcp::{Checkpoint, Value};
use settings::Config;

/// A checkpoint's step and data cursor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The steps that were applied.
    pub step: u64,
    /// The samples that were read or skipped. Other trainers keep no such count.
    pub samples: Option<u64>,
    /// The samples of each dataset, by its fingerprint. Empty if that is unknown.
    pub datasets: BTreeMap<u64, u64>,
    /// The tokens that were in the loss.
    tokens: Option<u64>,
}

impl Position {
    pub(super) fn read(path: &Path) -> Option<Self> {
        let checkpoint = Checkpoint::open(path).ok()?;
        let object = |name: &str| checkpoint.object(&format!("train_state.{name}")).ok();
        let step = count(&object("step")?)?;
        let Some(Value::List(cursor)) = object("cursor") else {
            return Some(Self { step, ..Self::default() });
        };
        let cursor: Vec<u64> = cursor.iter().map(count).collect::<Option<_>>()?;
        // The first item is the fingerprint of the job's only dataset, or else 0.
        let (&[fingerprint, samples, _], counts_by_dataset) = cursor.split_first_chunk::<3>()?;
        let (pairs, _) = counts_by_dataset.as_chunks::<2>();
        let mut datasets: BTreeMap<_, _> =
            pairs.iter().map(|&[dataset, count]| (dataset, count)).collect();
        if fingerprint != 0 {
            datasets.insert(fingerprint, samples);
        }
        let tokens = object("ntokens_seen").as_ref().and_then(count);
        Some(Self { step, samples: Some(samples), datasets, tokens })
    }

    /// The samples that were read of the datasets with these fingerprints.
    #[must_use]
    pub fn consumed(&self, fingerprints: &[u64]) -> Option<u64> {
        let samples = self.samples?;
        if self.datasets.is_empty() {
            return Some(samples);
        }
        let used = self.datasets.iter().filter(|(dataset, _)| fingerprints.contains(dataset));
        Some(used.map(|(_, count)| *count).fold(0, u64::saturating_add).min(samples))
    }

    /// The mean global batch size so far, if it is an integer. Single steps may have differed.
    pub(super) fn batch(&self, config: &Config, skipped: u64) -> Option<u64> {
        let samples = self.samples?;
        let batches = self.step.checked_add(skipped)?;
        if self.step == 0 || samples == 0 || !samples.is_multiple_of(batches) {
            return None;
        }
        let batch = samples / batches;
        // On text, all tokens are in the loss, so their count reveals batches missing in `skipped`.
        let tokens = (batch * self.step).checked_mul(config.training.seq_len.into());
        (config.sft.enable || self.tokens == tokens).then_some(batch)
    }
}

fn count(value: &Value) -> Option<u64> {
    u64::try_from(value.as_int()?).ok()
}
