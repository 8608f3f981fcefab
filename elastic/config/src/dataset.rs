//! What the commands and the workers need to know about `training.dataset_path`.

use std::path::PathBuf;

pub use hub::tokenizer::describe;

use crate::Config;

/// `training.dataset_cache_folder` or its default.
#[must_use]
pub fn cache_folder(config: &Config) -> PathBuf {
    if let Some(folder) = &config.training.dataset_cache_folder {
        return folder.into();
    }
    let xdg = std::env::var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty());
    let cache = xdg.map(PathBuf::from).or_else(|| Some(std::env::home_dir()?.join(".cache")));
    cache.unwrap_or_else(std::env::temp_dir).join("elastic/datasets")
}

/// The message for a dataset that does not open.
#[must_use]
pub fn explain(error: &datasets::Error) -> String {
    match error {
        datasets::Error::Io { path, .. } if error.is_missing() => format!(
            "no dataset: {} does not exist; set training.dataset_path to your data files, or to \
             the folder written by `elastic data prepare TEXT --out DIR`",
            path.display()
        ),
        _ => error.to_string(),
    }
}
