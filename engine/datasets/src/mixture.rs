//! Weighted mixtures of datasets (DATA-1).
//!
//! The weights alone decide which dataset supplies each sample position. The list of datasets is
//! halved, shorter half first. Of the first p positions, the first half gets ⌊p·a/w + ½⌋, where a
//! is its weight and w the total. Each half divides its positions in the same way. So every prefix
//! holds each of k datasets' share to within ⌈log₂ k⌉/2 samples.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use job_types::tokens::are_weights;

use crate::{Error, Split, TokenFile};

/// Weights are rounded to this many parts of their sum.
const PARTS: f64 = 1e9;
const MAX_DATASETS: usize = 512;

/// Parses `PATH` or `WEIGHT:PATH,WEIGHT:PATH,…`. Datasets of weight 0 are left out. Fails with
/// `InvalidInput`, naming the entry.
pub fn parse(spec: &Path) -> io::Result<Vec<(f64, PathBuf)>> {
    let entry = |text: &str| {
        let (weight, path) = text.split_once(':')?;
        Some((weight.trim().parse::<f64>().ok()?, PathBuf::from(path.trim())))
    };
    let is_mixture = |text: &&str| text.split(',').any(|text| entry(text).is_some());
    let Some(text) = spec.to_str().filter(|text| is_mixture(text) && !spec.exists()) else {
        return Ok(vec![(1.0, spec.to_owned())]);
    };
    let mut entries = Vec::new();
    for text in text.trim().split_terminator(',') {
        let valid = entry(text)
            .filter(|(weight, path)| (0.0..1e30).contains(weight) && path != Path::new(""));
        entries.push(valid.ok_or_else(|| {
            invalid(format!("{text:?} is not WEIGHT:PATH, as in \"0.7:data/web,0.3:data/code\""))
        })?);
    }
    entries.retain(|(weight, _)| *weight > 0.0);
    if !(1..=MAX_DATASETS).contains(&entries.len()) {
        return Err(invalid(format!(
            "a mixture needs 1 to {MAX_DATASETS} datasets with a weight above 0"
        )));
    }
    Ok(entries)
}

fn integer_weights(weights: &[f64]) -> Vec<u64> {
    let total: f64 = weights.iter().sum();
    let parts = |weight: &f64| ((weight / total * PARTS + 0.5) as u64).max((*weight > 0.0).into());
    weights.iter().map(parts).collect()
}

fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}

/// One split of one or more datasets, with their weights.
#[derive(Clone, Debug)]
pub struct Mixture {
    files: Arc<[TokenFile]>,
    pub(crate) weights: Vec<u64>,
}

impl From<TokenFile> for Mixture {
    fn from(file: TokenFile) -> Self {
        Self { files: [file].into(), weights: vec![1] }
    }
}

impl Mixture {
    /// Opens a split of the datasets that `spec` names, in the syntax of [`parse`]. Fails with
    /// [`Error::Io`] or [`Error::Header`].
    pub fn open(spec: &Path, split: Split) -> Result<Self, Error> {
        let failed = |source| Error::Io { path: spec.to_owned(), source };
        let entries = parse(spec).map_err(failed)?;
        let mut files: Vec<TokenFile> = Vec::new();
        for (_, path) in &entries {
            let file = TokenFile::open_split(path, split)?;
            let digest = file.header().payload_sha256;
            let duplicate = files.iter().position(|other| other.header().payload_sha256 == digest);
            if let (Some(duplicate), Split::Train) = (duplicate, split) {
                return Err(failed(invalid(format!(
                    "{} and {} hold the same tokens: list one, with the sum of their weights",
                    entries[duplicate].1.display(),
                    path.display()
                ))));
            }
            files.push(file);
        }
        let weights: Vec<f64> = entries.iter().map(|(weight, _)| *weight).collect();
        Ok(Self { files: files.into(), weights: integer_weights(&weights) })
    }

    /// The same datasets with other weights, of which some may be 0. Returns `None` unless there is
    /// one for each dataset, and they are as [`are_weights`] asks.
    #[must_use]
    pub fn reweighted(&self, weights: &[f64]) -> Option<Self> {
        (weights.len() == self.files.len() && are_weights(weights))
            .then(|| Self { files: Arc::clone(&self.files), weights: integer_weights(weights) })
    }

    /// The datasets, in the order given. There is at least one.
    #[must_use]
    pub fn files(&self) -> &[TokenFile] {
        &self.files
    }

    /// How many of the positions before `end` each dataset gets.
    #[must_use]
    pub fn counts(&self, end: u64) -> Vec<u64> {
        counts(&self.weights, end)
    }

    /// How many samples of `seq_len` tokens come before a dataset is used up. Validation reads those.
    #[must_use]
    pub fn samples_in_one_pass(&self, seq_len: u64) -> u64 {
        let held = |file: &TokenFile| file.header().count.saturating_sub(1) / seq_len.max(1);
        let fits = |samples: u64| {
            let mut counts = self.counts(samples).into_iter().zip(self.files());
            counts.all(|(count, file)| count <= held(file))
        };
        // A binary search for the longest prefix that fits.
        let bits = (0..u64::BITS).rev().map(|bit| 1u64 << bit);
        bits.fold(0, |most, bit| if fits(most | bit) { most | bit } else { most })
    }

    /// Returns the index of the dataset at `position`, and how many earlier positions it supplies.
    #[must_use]
    pub fn locate(&self, position: u64) -> (usize, u64) {
        locate(&self.weights, position)
    }
}

fn first_half_count(weights: &[u64], end: u128) -> u64 {
    let sum = |weights: &[u64]| u128::from(weights.iter().sum::<u64>());
    let (half, total) = (sum(&weights[..weights.len() / 2]), sum(weights));
    ((2 * end * half + total) / (2 * total).max(1)) as u64
}

fn counts(weights: &[u64], end: u64) -> Vec<u64> {
    if weights.len() == 1 {
        return vec![end];
    }
    let (first, second) = weights.split_at(weights.len() / 2);
    let taken = first_half_count(weights, end.into());
    [counts(first, taken), counts(second, end - taken)].concat()
}

fn locate(weights: &[u64], position: u64) -> (usize, u64) {
    if weights.len() == 1 {
        return (0, position);
    }
    let (first, second) = weights.split_at(weights.len() / 2);
    let taken = first_half_count(weights, position.into());
    if first_half_count(weights, u128::from(position) + 1) > taken {
        return locate(first, taken);
    }
    let (dataset, index) = locate(second, position - taken);
    (first.len() + dataset, index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_prefix_has_each_share_and_no_gap() {
        for weights in [&[1][..], &[7, 3], &[1, 1, 1], &[900, 1, 33, 5, 61, 2, 2], &[0, 0, 3, 0, 1]]
        {
            let total = weights.iter().sum::<u64>() as f64;
            for start in [0, 1 << 40] {
                let mut seen = counts(weights, start);
                for end in start + 1..start + 3000 {
                    let (dataset, index) = locate(weights, end - 1);
                    assert_eq!(index, seen[dataset]);
                    seen[dataset] += 1;
                    assert_eq!(seen, counts(weights, end));
                    for (count, weight) in seen.iter().zip(weights) {
                        assert!((*count as f64 - (end * weight) as f64 / total).abs() <= 1.5);
                    }
                }
            }
        }
    }

    #[test]
    fn a_spec_is_a_path_or_a_weighted_list() {
        let parsed = |text: &str| parse(Path::new(text)).ok();
        assert_eq!(parsed("s3://b/a,b"), Some(vec![(1.0, "s3://b/a,b".into())]));
        let both = vec![(0.7, "my web".into()), (3.0, "s3://b/c".into())];
        assert_eq!(parsed("0.7:my web, 0:gone,\n3: s3://b/c,\n"), Some(both));
        for bad in ["1:a,b", "a,1:b", "-1:a,2:b", "nan:a", "inf:a", "0:a", "1:"] {
            assert_eq!(parsed(bad), None, "{bad}");
        }
    }
}
