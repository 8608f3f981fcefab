//! Describes the dataset at `training.dataset_path`.

use std::path::PathBuf;

pub use config::dataset::{describe, explain};

use crate::config::Config;

/// `training.dataset_cache_folder` or its default.
#[must_use]
pub fn cache_folder(config: &Config) -> PathBuf {
    config::dataset::cache_folder(&config.widen())
}
