//! Reads `~/` in a setting as the home folder. No shell does that for a job file, or after `=`.

use std::path::{Path, PathBuf};

/// Replaces a leading `~/`, unless `path` exists in `base` as it is written. A stored job may be in
/// a folder named `~`.
#[must_use]
pub fn expand_home(base: &Path, path: &str) -> PathBuf {
    if base.join(path).exists() { path.into() } else { hub::expand_home(path) }
}
