//! Reads and prefetches the samples of a mixture of datasets, numbered consecutively across them.

use std::{collections::VecDeque, io, ops::Range, sync::Arc, time::Duration};

use datasets::{Mixture, Prefetcher, TokenFile, WaitError, tokens};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::batch::{Batch, Error};
use crate::model;

/// Steps that are prefetched: half an hour at 30 s each. A resize discards most of them, so a
/// deeper window would cause a larger burst of requests.
const PREFETCH_STEPS: usize = 64;
/// Limits the prefetched samples to about 64 MiB.
const PREFETCH_TOKENS: usize = 16 << 20;
/// Concurrent reads from a bucket, and from a file system.
const BUCKET_THREADS: usize = 16;
const FILE_THREADS: usize = 2;
/// A bucket fails for all nodes alike, so none gains by giving up early.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(super) struct Reader {
    samples: Arc<Samples>,
    prefetcher: Prefetcher,
    /// The steps that were requested, with their samples.
    window: Mutex<VecDeque<(u64, Vec<u64>)>>,
}

#[derive(Debug)]
struct Samples {
    mixture: Mixture,
    seq_len: usize,
    /// The sample numbers of each dataset.
    ranges: Vec<Range<u64>>,
}

impl Reader {
    /// Fails unless every dataset has `needed` samples.
    pub(super) fn new(mixture: Mixture, seq_len: usize, needed: u64) -> Result<Self, Error> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for file in mixture.files() {
            let start = ranges.last().map_or(0, |range| range.end);
            ranges.push(start..start + samples_in(file, seq_len, needed)?);
        }
        let samples = Arc::new(Samples { mixture, seq_len, ranges });
        let threads = if samples.is_remote() { BUCKET_THREADS } else { FILE_THREADS };
        let source = Arc::clone(&samples);
        let prefetcher = Prefetcher::start(threads, move |sample| source.fetch(sample))
            .map_err(|source| samples.failed(0, source))?;
        Ok(Self { prefetcher, samples, window: Mutex::default() })
    }

    pub(super) fn mixture(&self) -> &Mixture {
        &self.samples.mixture
    }

    pub(super) fn ranges(&self) -> &[Range<u64>] {
        &self.samples.ranges
    }

    /// Requests the samples of the coming `steps`, and waits for those of the first. A file
    /// system may take `file_timeout` for one sample.
    pub(super) fn prefetch(
        &self,
        steps: impl Iterator<Item = u64>,
        samples: impl Fn(u64) -> Vec<u64>,
        file_timeout: Option<Duration>,
        abort: &dyn Fn() -> bool,
    ) -> Result<(), crate::Error> {
        let now = self.move_window(steps, samples);
        let timeout = if self.samples.is_remote() { None } else { file_timeout };
        let timeout = timeout.unwrap_or(BUCKET_TIMEOUT);
        self.prefetcher.wait(&now, timeout, abort).map_err(|error| match error {
            WaitError::Aborted => model::Error::Aborted.into(),
            WaitError::TimedOut { sample, last_error } => {
                let cause = last_error.as_deref().unwrap_or("the read hangs");
                let why = format!("no data for {} s: {cause}", timeout.as_secs_f64());
                self.samples.failed(sample, io::Error::new(io::ErrorKind::TimedOut, why)).into()
            }
        })
    }

    /// Moves the prefetch window to `steps`, and returns the first step's samples. If the window
    /// predicted those, it is kept and extended. Otherwise it is rebuilt.
    fn move_window(
        &self,
        mut steps: impl Iterator<Item = u64>,
        samples: impl Fn(u64) -> Vec<u64>,
    ) -> Vec<u64> {
        let Some(now) = steps.next().map(|step| (step, samples(step))) else { return Vec::new() };
        let mut window = self.window.lock();
        let expected_at = window.iter().position(|expected| *expected == now);
        let past = expected_at.unwrap_or(window.len());
        let used: Vec<_> = window.drain(..past).flat_map(|(_, samples)| samples).collect();
        let kept = window.len();
        if kept == 0 {
            window.push_back(now.clone());
        }
        let mut ahead: usize = window.iter().skip(1).map(|(_, samples)| samples.len()).sum();
        for step in steps.take(PREFETCH_STEPS).skip(window.len() - 1) {
            if ahead >= PREFETCH_TOKENS / self.samples.seq_len {
                break;
            }
            let samples = samples(step);
            ahead += samples.len();
            window.push_back((step, samples));
        }
        let new: Vec<_> = window.range(kept..).flat_map(|(_, samples)| samples).copied().collect();
        match expected_at {
            Some(_) => self.prefetcher.advance(&used, &new),
            None => self.prefetcher.request(&new),
        }
        now.1
    }

    pub(super) fn read(&self, samples: Vec<u64>) -> Result<Batch, tokens::Error> {
        let mut ids = Vec::with_capacity(samples.len() * (self.samples.seq_len + 1));
        let mut hash = Sha256::new();
        for &sample in &samples {
            let bytes = match self.prefetcher.get(sample) {
                Some(bytes) => bytes,
                None => self.samples.fetch(sample)?,
            };
            let (file, first) = self.samples.locate(sample);
            file.decode(first, &bytes, &mut ids)?;
            hash.update(&bytes);
        }
        Ok(Batch { ids, samples, sha256: hash.finalize().into() })
    }
}

impl Samples {
    /// A sample's dataset and its first token there.
    fn locate(&self, sample: u64) -> (&TokenFile, u64) {
        let dataset = self.ranges.partition_point(|range| range.end <= sample);
        let first = (sample - self.ranges[dataset].start) * self.seq_len as u64;
        (&self.mixture.files()[dataset], first)
    }

    fn is_remote(&self) -> bool {
        self.mixture.files().iter().any(TokenFile::is_remote)
    }

    fn failed(&self, sample: u64, source: io::Error) -> tokens::Error {
        tokens::Error::Io { path: self.locate(sample).0.path().to_owned(), source }
    }

    fn fetch(&self, sample: u64) -> Result<Vec<u8>, tokens::Error> {
        let (file, first) = self.locate(sample);
        file.read_bytes(first, self.seq_len + 1)
    }
}

/// The number of samples in a file. Fails if there are fewer than `needed`.
fn samples_in(tokens: &TokenFile, seq_len: usize, needed: u64) -> Result<u64, Error> {
    let count = tokens.header().count;
    let samples = count.saturating_sub(1) / seq_len as u64;
    if samples >= needed {
        return Ok(samples);
    }
    Err(Error::TooShort {
        path: tokens.path().to_owned(),
        tokens: count,
        samples: needed,
        seq_len,
        needed: u128::from(needed) * seq_len as u128 + 1,
    })
}

#[cfg(test)]
mod tests {
    use job_types::tokens::Width;

    use super::*;
    use crate::data::tests::write;

    #[test]
    fn the_steps_in_the_window_need_no_storage() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        write(file.path(), Width::One, 256, &(0..256).collect::<Vec<_>>());
        let tokens = TokenFile::open(file.path()).expect("sound");
        let reader = Reader::new(tokens.into(), 1, 1).expect("enough text");
        reader.prefetch(0.., |step| vec![step], None, &|| false).expect("readable");
        let window = Vec::from_iter(0..=64);
        assert_eq!(reader.prefetcher.wait(&window, Duration::from_secs(30), &|| false), Ok(()));
        file.as_file().set_len(0).expect("writable");
        assert_eq!(reader.read(window).expect("prefetched").ids[128..], [64, 65]);
        assert!(reader.read(vec![65]).is_err());
    }

    #[test]
    fn a_step_computes_only_what_enters_the_window() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        write(file.path(), Width::One, 256, &(0..256).collect::<Vec<_>>());
        let tokens = TokenFile::open(file.path()).expect("sound");
        let reader = Reader::new(tokens.into(), 1, 1).expect("enough text");
        let check = |first: u64, shift: u64, expected: usize| {
            let computed = std::cell::Cell::new(0);
            // Neighboring steps share a sample.
            let samples = |step| {
                computed.set(computed.get() + 1);
                vec![step + shift, step + shift + 1]
            };
            reader.prefetch(first.., samples, None, &|| false).expect("readable");
            assert_eq!(computed.get(), expected, "step {first}");
            let window = Vec::from_iter(first + shift..=first + shift + 65);
            assert_eq!(reader.prefetcher.wait(&window, Duration::from_secs(30), &|| false), Ok(()));
            let held = (0..255).filter(|sample| reader.prefetcher.get(*sample).is_some());
            assert_eq!(Vec::from_iter(held), window);
        };
        check(0, 0, 65);
        check(1, 0, 2);
        check(1, 0, 1);
        check(2, 0, 2);
        // A resize, and a rollback.
        check(3, 100, 65);
        check(4, 100, 2);
        check(1, 100, 65);
    }
}
