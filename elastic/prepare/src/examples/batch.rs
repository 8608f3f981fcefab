//! `sft.examples_per_step`: a batch that counts examples.
//!
//! A step has a fixed number of sequences. The examples are therefore spread over as many sequences
//! as make a step hold the wanted number on average, and an epoch as many steps as without packing.

use std::path::Path;

use config::Config;
use serde::{Deserialize, Serialize};

use super::pack::Spool;
use crate::Error;

/// Beside the tokens: their [`Counts`].
const COUNTS_FILE: &str = "counts.json";

/// What a folder of prepared examples holds for training.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Counts {
    /// The examples.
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

/// The wanted batch.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Batch {
    examples: usize,
    /// The sequences of a step are a multiple of this, or as many as the examples.
    unit: usize,
    /// They are exactly that many.
    is_fixed: bool,
}

impl Batch {
    /// `unit` sequences give every rank of the job a micro-batch.
    pub(super) fn of(config: &Config, unit: usize) -> Option<Self> {
        let given = usize::try_from(config.training.global_batch_size).ok();
        let examples = config.sft.examples_per_step? as usize;
        Some(Self {
            examples,
            unit: given.unwrap_or(unit).clamp(1, examples),
            is_fixed: given.is_some(),
        })
    }

    /// The fewest sequences per step with which none exceeds `max_len`, the sequences of an epoch,
    /// and the tokens of the fullest.
    pub(super) fn fit(self, train: &Spool, max_len: usize) -> Result<[usize; 3], Error> {
        let (count, tokens) = (train.lengths().len(), train.lengths().sum::<usize>());
        let multiples = (self.unit..self.examples).step_by(self.unit).chain([self.examples]);
        let mut fitting = multiples.filter_map(|batch| {
            let sequences = (count * batch).div_ceil(self.examples);
            let longest = (tokens <= sequences * max_len).then(|| train.longest_of(sequences))?;
            (longest <= max_len).then_some([batch, sequences, longest])
        });
        let found = fitting.next().filter(|[batch, ..]| !self.is_fixed || *batch == self.unit);
        found.ok_or_else(|| {
            Error::Setting(format!(
                "sft.examples_per_step = {} does not fit into training.global_batch_size = {} \
                 sequences of at most {max_len} tokens: raise that batch size, or leave it unset",
                self.examples, self.unit
            ))
        })
    }
}
