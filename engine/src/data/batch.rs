//! From a step and a micro-batch to token ids (DATA-1, DATA-2).
//!
//! Sample *k* is the tokens `[k·T, k·T + T]` of the file, T inputs and the T
//! targets one further, so there are ⌊(tokens − 1)/T⌋ samples. With N samples and
//! global batch B, position j = s·B + i of the run holds sample
//! π(j mod N) of epoch j div N; micro-batch m of step s is the positions from
//! s·B + m·b on, b of them. A batch may straddle two epochs. Nothing here depends
//! on ranks: who computes a micro-batch is [`job_types::shares::Shares`]'s business.
//!
//! In a [mixture](datasets::mixture), each position belongs to one dataset and holds the next
//! sample in that dataset's own order.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use datasets::{Mixture, TokenFile, tokens};
use job_types::Step;
use trajectory::{
    ledger::{self, Ledger},
    permutation::Permutation,
};

use super::reader::Reader;
use crate::state::cursor::Cursor;

/// Sizes of samples and batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// T: tokens of input per sequence.
    pub seq_len: usize,
    /// b: sequences per micro-batch.
    pub local_batch: usize,
    /// B: sequences per step, a multiple of b.
    pub global_batch: usize,
}

/// Token ids ready for the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// Ids, `[b, T + 1]` in C order: inputs are columns `0..T`, targets `1..T+1`.
    pub ids: Vec<i64>,
    /// The b samples.
    pub samples: Vec<u64>,
    /// SHA-256 of their token bytes, one sample after the other.
    pub sha256: [u8; 32],
}

/// The training data of a run.
#[derive(Debug)]
pub struct Batches {
    reader: Reader,
    /// The reader's datasets, with the current weights.
    mixture: Mixture,
    sizes: Sizes,
    seed: u64,
    /// Added to every position, wrapping.
    shift: u64,
    /// Added to the positions within each dataset, wrapping.
    offsets: Vec<u64>,
    /// Microseconds spent reading since somebody asked.
    reading: AtomicU64,
}

/// The validation data of a run: micro-batches of consecutive samples. The last
/// samples, fewer than a micro-batch, are left out.
/// A mixture ends as soon as one of its datasets does.
#[derive(Debug)]
pub struct Validation {
    reader: Reader,
    local_batch: usize,
    batches: u64,
}

/// Why there is no batch.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The tokens cannot be read.
    #[error(transparent)]
    Tokens(#[from] tokens::Error),
    /// The ledger cannot be written.
    #[error(transparent)]
    Ledger(#[from] ledger::Error),
    /// Sizes that make no batches.
    #[error(
        "sequence length {seq_len}, local batch {local_batch} and global batch {global_batch} \
         must be at least 1, and the global batch a multiple of the local one"
    )]
    Sizes {
        /// T.
        seq_len: usize,
        /// b.
        local_batch: usize,
        /// B.
        global_batch: usize,
    },
    /// Too little text.
    #[error(
        "{path} has {tokens} tokens, which is too few: {samples} samples of {seq_len} + 1 tokens \
         need {needed}; use more text, a shorter sequence or a smaller batch"
    )]
    TooShort {
        /// The token file.
        path: std::path::PathBuf,
        /// Tokens in it.
        tokens: u64,
        /// Samples that are needed.
        samples: u64,
        /// T.
        seq_len: usize,
        /// Tokens that are needed.
        needed: u128,
    },
}

impl Batches {
    /// Batches over a token file, in the order of `seed`.
    ///
    /// # Errors
    /// [`Error::Sizes`], or [`Error::TooShort`] when there is not one sample.
    pub fn new(tokens: TokenFile, sizes: Sizes, seed: u64) -> Result<Self, Error> {
        Self::of_mixture(tokens.into(), sizes, seed)
    }

    pub(super) fn of_mixture(mixture: Mixture, sizes: Sizes, seed: u64) -> Result<Self, Error> {
        sizes.check()?;
        let offsets = vec![0; mixture.files().len()];
        let reader = Reader::new(mixture.clone(), sizes.seq_len, 1)?;
        Ok(Self { reader, mixture, sizes, seed, shift: 0, offsets, reading: AtomicU64::new(0) })
    }

    /// N: samples of an epoch.
    #[must_use]
    pub fn samples(&self) -> u64 {
        self.reader.ranges().last().map_or(0, |range| range.end)
    }

    /// M: micro-batches of a step.
    #[must_use]
    pub fn micro_batches(&self) -> u32 {
        (self.sizes.global_batch / self.sizes.local_batch) as u32
    }

    /// The token file; the first one of a mixture.
    #[must_use]
    pub fn tokens(&self) -> &TokenFile {
        &self.reader.mixture().files()[0]
    }

    /// Sets the batch size and the mixture's weights, before a [`Self::seek`].
    pub(super) fn set_stage(&mut self, global_batch: u64, weights: Option<&[f64]>) {
        let (given, sizes) = (self.reader.mixture(), &mut self.sizes);
        sizes.global_batch = global_batch as usize;
        self.mixture = weights.and_then(|of| given.reweighted(of)).unwrap_or_else(|| given.clone());
    }

    /// Identifies the datasets and their current weights.
    pub(crate) fn identity(&self) -> u64 {
        let shares = self.counts(1 << 20).map(|(dataset, count)| dataset.wrapping_mul(count | 1));
        shares.fold(0, u64::wrapping_add)
    }

    /// Makes `step` begin at `cursor` instead of s·B.
    pub(crate) fn seek(&mut self, step: Step, cursor: &Cursor) {
        self.shift =
            cursor.samples.wrapping_sub(step.0.wrapping_mul(self.sizes.global_batch as u64));
        let offset = |(dataset, count)| cursor.consumed(dataset).wrapping_sub(count);
        self.offsets = self.counts(cursor.samples).map(offset).collect();
    }

    /// Each dataset's fingerprint, and how many of the positions before `end` it gets.
    pub(crate) fn counts(&self, end: u64) -> impl Iterator<Item = (u64, u64)> {
        let fingerprint = |file: &TokenFile| file.fingerprint(self.sizes.seq_len as u64);
        self.mixture.files().iter().map(fingerprint).zip(self.mixture.counts(end))
    }

    /// Requests the `micro_batches` of each coming step, and waits for those of `step`.
    pub(crate) fn prefetch(
        &self,
        step: Step,
        micro_batches: impl Fn(Step) -> Vec<u32>,
        timeout: Option<Duration>,
        abort: &dyn Fn() -> bool,
    ) -> Result<(), crate::Error> {
        let samples = |step| {
            let step = Step(step);
            micro_batches(step).into_iter().flat_map(|index| self.sample_ids(step, index)).collect()
        };
        self.timed(|| self.reader.prefetch(step.0.., samples, timeout, abort))
    }

    fn timed<T>(&self, read: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = read();
        let micros = u64::try_from(started.elapsed().as_micros()).unwrap_or(0);
        self.reading.fetch_add(micros, Ordering::Relaxed);
        result
    }

    /// Time spent reading since the last call.
    pub fn take_reading(&self) -> Duration {
        Duration::from_micros(self.reading.swap(0, Ordering::Relaxed))
    }

    /// The samples of a micro-batch of a step.
    ///
    /// # Panics
    /// When there is no such micro-batch.
    #[must_use]
    pub fn sample_ids(&self, step: Step, micro_batch: u32) -> Vec<u64> {
        assert!(micro_batch < self.micro_batches(), "micro-batch {micro_batch}");
        let Sizes { local_batch, global_batch, .. } = self.sizes;
        let start = step.0.wrapping_mul(global_batch as u64).wrapping_add(self.shift);
        let sample = |row: u64| {
            let (dataset, index) = self.mixture.locate(start.wrapping_add(row));
            let index = index.wrapping_add(self.offsets[dataset]);
            let range = &self.reader.ranges()[dataset];
            let n = range.end - range.start;
            range.start + Permutation::new(self.seed, index / n, n).at(index % n)
        };
        (u64::from(micro_batch) * local_batch as u64..).take(local_batch).map(sample).collect()
    }

    /// Reads a micro-batch of a step and writes it down, if there is a ledger,
    /// before anything is computed on it.
    ///
    /// # Errors
    /// [`Error::Tokens`] and [`Error::Ledger`].
    ///
    /// # Panics
    /// When there is no such micro-batch.
    pub fn micro_batch(
        &self,
        step: Step,
        micro_batch: u32,
        ledger: Option<&mut Ledger>,
    ) -> Result<Batch, Error> {
        let _span = tracing::trace_span!(target: "profile", "data", name = "read").entered();
        let batch = self.timed(|| self.reader.read(self.sample_ids(step, micro_batch)))?;
        if let Some(ledger) = ledger {
            ledger.record(step, micro_batch, &batch.samples, &batch.sha256)?;
        }
        Ok(batch)
    }
}

impl Validation {
    /// Batches over a validation file; of `sizes` the global batch plays no part.
    ///
    /// # Errors
    /// [`Error::Sizes`], or [`Error::TooShort`] when there is not one micro-batch.
    pub fn new(tokens: TokenFile, sizes: Sizes) -> Result<Self, Error> {
        Self::of_mixture(tokens.into(), sizes)
    }

    pub(super) fn of_mixture(mixture: Mixture, sizes: Sizes) -> Result<Self, Error> {
        sizes.check()?;
        let Sizes { seq_len, local_batch, .. } = sizes;
        let reader = Reader::new(mixture, seq_len, local_batch as u64)?;
        let samples = reader.mixture().samples_in_one_pass(seq_len as u64);
        Ok(Self { reader, local_batch, batches: samples / local_batch as u64 })
    }

    /// Number of micro-batches.
    #[must_use]
    pub fn batches(&self) -> u64 {
        self.batches
    }

    /// Reads one micro-batch.
    ///
    /// # Errors
    /// [`Error::Tokens`].
    ///
    /// # Panics
    /// When there is no such micro-batch.
    pub fn batch(&self, index: u64) -> Result<Batch, Error> {
        assert!(index < self.batches, "validation batch {index} of {}", self.batches);
        Ok(self.reader.read(self.sample_ids(index))?)
    }

    /// Requests the `upcoming` micro-batches and waits for the first.
    pub(crate) fn prefetch(
        &self,
        upcoming: impl Iterator<Item = u64>,
        timeout: Option<Duration>,
        abort: &dyn Fn() -> bool,
    ) -> Result<(), crate::Error> {
        self.reader.prefetch(upcoming, |index| self.sample_ids(index), timeout, abort)
    }

    fn sample_ids(&self, index: u64) -> Vec<u64> {
        let sample = |position| {
            let (dataset, index) = self.reader.mixture().locate(position);
            self.reader.ranges()[dataset].start + index
        };
        (index * self.local_batch as u64..).take(self.local_batch).map(sample).collect()
    }
}

impl Sizes {
    fn check(self) -> Result<(), Error> {
        let Self { seq_len, local_batch, global_batch } = self;
        let whole = global_batch.checked_rem(local_batch) == Some(0);
        let countable = whole && u32::try_from(global_batch / local_batch).is_ok();
        if seq_len > 0 && global_batch > 0 && countable {
            Ok(())
        } else {
            Err(Error::Sizes { seq_len, local_batch, global_batch })
        }
    }
}

#[cfg(test)]
mod tests {
    use job_types::tokens::Width;
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::data::tests::write;

    /// Token *i* has the value *i*.
    fn file(count: u32) -> (tempfile::TempDir, TokenFile) {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("train.tok");
        write(&path, Width::Two, 65_536, &(0..count).collect::<Vec<_>>());
        let file = TokenFile::open(&path).expect("sound");
        (folder, file)
    }

    fn sizes(seq_len: usize, local_batch: usize, global_batch: usize) -> Sizes {
        Sizes { seq_len, local_batch, global_batch }
    }

    #[test]
    fn a_sample_is_inputs_and_the_targets_one_further() {
        let (_folder, file) = file(41);
        let batches = Batches::new(file, sizes(4, 3, 6), 1).expect("enough text");
        assert_eq!((batches.samples(), batches.micro_batches()), (10, 2));
        let batch = batches.micro_batch(Step(3), 1, None).expect("read");
        let expected: Vec<i64> =
            batch.samples.iter().flat_map(|k| (0..5).map(|i| (*k * 4 + i) as i64)).collect();
        assert_eq!(batch.ids, expected);
        let bytes: Vec<u8> = expected.iter().flat_map(|t| (*t as u16).to_le_bytes()).collect();
        assert_eq!(batch.sha256, <[u8; 32]>::from(Sha256::digest(bytes)));
    }

    /// DATA-1: whatever the batch sizes, the run reads one order, each epoch each
    /// sample once, and batches straddle epochs.
    #[test]
    fn the_run_reads_every_sample_once_an_epoch() {
        #[track_caller]
        fn check(tokens: u32, sizes: Sizes) {
            let (_folder, file) = file(tokens);
            let batches = Batches::new(file, sizes, 42).expect("enough text");
            let n = batches.samples();
            let steps = 3 * n / sizes.global_batch as u64 + 2;
            let run: Vec<u64> = (0..steps)
                .flat_map(|s| (0..batches.micro_batches()).map(move |m| (s, m)))
                .flat_map(|(s, m)| batches.sample_ids(Step(s), m))
                .collect();
            for (epoch, read) in run.chunks(n as usize).enumerate() {
                let order = Permutation::new(42, epoch as u64, n);
                let expected: Vec<_> = (0..read.len() as u64).map(|i| order.at(i)).collect();
                assert_eq!(read, expected, "epoch {epoch}");
            }
        }
        check(101, sizes(10, 2, 4));
        check(101, sizes(10, 4, 4));
        check(101, sizes(10, 8, 16));
        check(101, sizes(10, 1, 7));
        check(11, sizes(10, 3, 3));
    }

    #[test]
    fn a_step_far_beyond_any_run_does_not_overflow() {
        let (_folder, file) = file(100);
        let batches = Batches::new(file, sizes(3, 2, 64), 0).expect("enough text");
        assert_eq!(batches.sample_ids(Step(u64::MAX), 31).len(), 2);
    }

    #[test]
    fn validation_is_in_order_and_whole_batches_only() {
        let (_folder, file) = file(50);
        let validation = Validation::new(file, sizes(4, 5, 5)).expect("enough text");
        assert_eq!(validation.batches(), 2);
        assert_eq!(validation.batch(1).expect("read").samples, [5, 6, 7, 8, 9]);
    }

    #[test]
    fn a_mixture_validates_by_weight_until_a_dataset_ends() {
        let [(a, _), (b, _)] = [file(7), file(50)];
        let spec = format!("3:{},1:{}", a.path().display(), b.path().display());
        let mixture = Mixture::open(spec.as_ref(), datasets::Split::Train).expect("two datasets");
        let validation = Validation::of_mixture(mixture, sizes(1, 4, 4)).expect("enough text");
        assert_eq!(validation.batches(), 2);
        assert_eq!(validation.batch(1).expect("read").ids, [3, 4, 4, 5, 1, 2, 5, 6]);
    }

    #[test]
    fn impossible_sizes_are_refused_with_the_numbers() {
        #[track_caller]
        fn check(tokens: u32, sizes: Sizes, train: &str, validation: &str) {
            let (_folder, one) = file(tokens);
            let (_folder, other) = file(tokens);
            let errors = [
                (Batches::new(one, sizes, 0).map(drop), train),
                (Validation::new(other, sizes).map(drop), validation),
            ];
            for (result, part) in errors {
                match result {
                    Ok(()) => assert_eq!(part, ""),
                    Err(error) => {
                        let text = error.to_string();
                        assert!(!part.is_empty() && text.contains(part), "{text}");
                    }
                }
            }
        }
        check(4, sizes(4, 1, 1), "has 4 tokens", "1 samples of 4 + 1 tokens need 5");
        check(5, sizes(4, 1, 1), "", "");
        check(5, sizes(4, 2, 2), "", "2 samples of 4 + 1 tokens need 9");
        check(99, sizes(4, 2, 3), "global batch 3", "global batch 3");
        check(99, sizes(4, 0, 3), "local batch 0", "local batch 0");
        check(99, sizes(0, 1, 3), "sequence length 0", "sequence length 0");
        check(99, sizes(4, 1, 0), "global batch 0", "global batch 0");
    }
}
