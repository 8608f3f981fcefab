//! Reads the samples of a mixture, which are numbered through its datasets in order.

use std::{ops::Range, sync::Arc};

use datasets::{Mixture, Prefetcher, TokenFile, tokens};
use sha2::{Digest, Sha256};

use super::batch::{Batch, Error};

/// Steps that are prefetched: half an hour at 30 s each. A resize discards most of them, so a
/// deeper window would cause a larger burst of requests.
const PREFETCH_STEPS: usize = 64;
/// Limits the prefetched samples to about 64 MiB.
const PREFETCH_TOKENS: usize = 16 << 20;

#[derive(Debug)]
pub(super) struct Reader {
    samples: Arc<Samples>,
    /// Only for data in a bucket.
    prefetcher: Option<Prefetcher>,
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
        let remote = samples.mixture.files().iter().find(|file| file.is_remote());
        let prefetcher = remote.map(|file| {
            let samples = Arc::clone(&samples);
            Prefetcher::start(move |sample| samples.fetch(sample))
                .map_err(|source| tokens::Error::Io { path: file.path().to_owned(), source })
        });
        Ok(Self { prefetcher: prefetcher.transpose()?, samples })
    }

    pub(super) fn mixture(&self) -> &Mixture {
        &self.samples.mixture
    }

    /// The sample numbers of each dataset.
    pub(super) fn ranges(&self) -> &[Range<u64>] {
        &self.samples.ranges
    }

    /// Requests the samples of the coming `steps`, and waits for those of the first. Returns false
    /// on `abort`.
    pub(super) fn prefetch(
        &self,
        mut steps: impl Iterator<Item = Vec<u64>>,
        abort: &dyn Fn() -> bool,
    ) -> bool {
        let Some(prefetcher) = &self.prefetcher else { return true };
        let now = steps.next().unwrap_or_default();
        let later =
            steps.take(PREFETCH_STEPS).flatten().take(PREFETCH_TOKENS / self.samples.seq_len);
        prefetcher.request(&now.iter().copied().chain(later).collect::<Vec<_>>());
        prefetcher.wait(&now, abort)
    }

    pub(super) fn read(&self, samples: Vec<u64>) -> Result<Batch, tokens::Error> {
        let mut ids = Vec::with_capacity(samples.len() * (self.samples.seq_len + 1));
        let mut hash = Sha256::new();
        for &sample in &samples {
            let bytes = match self.prefetcher.as_ref().and_then(|ahead| ahead.get(sample)) {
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

    fn fetch(&self, sample: u64) -> Result<Vec<u8>, tokens::Error> {
        let (file, first) = self.locate(sample);
        file.read_bytes(first, self.seq_len + 1)
    }
}

/// Samples in a file; an error when they are fewer than `needed`.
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
    use std::time::Instant;

    use job::tokens::Width;

    use super::*;
    use crate::data::tests::write;

    #[test]
    fn the_steps_in_the_window_need_no_storage() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        write(file.path(), Width::One, 256, &(0..256).collect::<Vec<_>>());
        let tokens = TokenFile::open(file.path()).expect("sound");
        let samples = Reader::new(tokens.into(), 1, 1).expect("enough text").samples;
        // A local file stands in for the bucket.
        let source = Arc::clone(&samples);
        let prefetcher = Prefetcher::start(move |sample| source.fetch(sample)).ok();
        let (reader, started) = (Reader { samples, prefetcher }, Instant::now());
        assert!(reader.prefetch((0..).map(|step| vec![step]), &|| false));
        let (window, hangs) = (Vec::from_iter(0..=64), || started.elapsed().as_secs() > 30);
        assert!(reader.prefetcher.as_ref().expect("threads").wait(&window, &hangs));
        file.as_file().set_len(0).expect("writable");
        assert_eq!(reader.read(window).expect("prefetched").ids[128..], [64, 65]);
        assert!(reader.read(vec![65]).is_err());
    }
}
