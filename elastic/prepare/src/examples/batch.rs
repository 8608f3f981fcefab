//! Implements `sft.examples_per_step`, a batch size in examples instead of packed sequences.
//!
//! A step has a fixed number of sequences, so the examples are spread over enough sequences that a
//! step holds the requested number on average. An epoch then has as many steps as without packing.

use std::path::Path;

use serde::{Deserialize, Serialize};
use settings::Config;

use super::pack::Spool;
use crate::Error;

const COUNTS_FILE: &str = "counts.json";

/// The counts of the training split, which are stored beside its token file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Counts {
    /// The number of examples.
    pub examples: usize,
    /// The sequences of a step, if they were packed for `sft.examples_per_step`.
    pub batch: Option<usize>,
}

impl Counts {
    /// `None` for a folder that an earlier release has prepared.
    #[must_use]
    pub fn of(folder: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(folder.join(COUNTS_FILE)).ok()?).ok()
    }

    pub(super) fn write(self, folder: &Path) -> Result<(), Error> {
        let file = folder.join(COUNTS_FILE);
        std::fs::write(&file, serde_json::json!(self).to_string()).map_err(Error::write(&file))
    }
}

/// The requested batch size.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Batch {
    examples: usize,
    /// The number of sequences per step is a multiple of this, or equals `examples`.
    unit: usize,
    /// Whether `training.global_batch_size` is set, so that a step has exactly `unit` sequences.
    is_fixed: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Fit {
    pub(super) sequences_per_step: usize,
    pub(super) sequences_per_epoch: usize,
    pub(super) longest: usize,
}

impl Batch {
    /// `unit` sequences give every rank of the job a micro-batch.
    pub(super) fn of(config: &Config, unit: usize) -> Option<Self> {
        let given = usize::try_from(config.training.global_batch_size).ok();
        let examples = config.sft.examples_per_step? as usize;
        let unit = given.unwrap_or(unit).clamp(1, examples);
        Some(Self { examples, unit, is_fixed: given.is_some() })
    }

    /// Finds the fewest sequences per step with which no sequence exceeds `max_len` tokens, or
    /// the longest example if that has more.
    pub(super) fn fit(self, train: &Spool, max_len: usize) -> Result<Fit, Error> {
        let count = train.lengths().len();
        let tokens = train.lengths().map(|length| length.min(max_len)).sum::<usize>();
        let limit = train.lengths().fold(max_len, usize::max);
        let multiples = (self.unit..self.examples).step_by(self.unit).chain([self.examples]);
        let mut fitting = multiples.filter_map(|batch| {
            let sequences = (count * batch).div_ceil(self.examples);
            let longest = (tokens <= sequences * max_len).then(|| train.longest_of(sequences))?;
            let fit = Fit { sequences_per_step: batch, sequences_per_epoch: sequences, longest };
            (longest <= limit).then_some(fit)
        });
        let found =
            fitting.next().filter(|it| !self.is_fixed || it.sequences_per_step == self.unit);
        found.ok_or_else(|| {
            Error::Setting(format!(
                "sft.examples_per_step = {} does not fit into training.global_batch_size = {} \
                 sequences of at most {max_len} tokens: raise that batch size, or leave it unset",
                self.examples, self.unit
            ))
        })
    }
}
