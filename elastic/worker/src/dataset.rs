//! Data that cannot be trained on is refused before anything is built for it.

use std::path::Path;

use anyhow::{Result, anyhow};
use datasets::{Cache, Corpus};
use settings::Config;
use startup::dataset::{cache_folder, explain};

/// Checks the token files that a configuration needs.
///
/// # Errors
/// One line that names the folder or file and what to do.
pub(crate) fn check(config: &Config) -> Result<Corpus> {
    let corpus = Corpus::open(Path::new(&config.training.dataset_path), config.validation.enable)
        .map_err(|error| anyhow!(explain(&error)))?;
    let limit = VERIFIED_BYTES / corpus.train.files().len() as u64;
    for file in corpus.files().filter(|file| !file.is_remote() && file.bytes() <= limit) {
        file.verify()?;
    }
    Ok(corpus)
}

/// [`check`], and starts caching what is in a bucket.
pub(crate) fn open(config: &Config) -> Result<Corpus> {
    let corpus = check(config)?;
    let max_bytes = (config.training.dataset_cache_gb * 1e9) as u64;
    Cache::new(cache_folder(config).join("shards"), max_bytes).fill_in_background(corpus.clone());
    Ok(corpus)
}

/// Larger token files are checked by length alone: reading them through would
/// hold up every start.
const VERIFIED_BYTES: u64 = 256 << 20;
