//! The settings that the hub's Python client also takes from the environment.

use std::{env, fs, path::PathBuf};

use anyhow::{Context, Result};

pub(super) const DATASETS_OFFLINE: &str = "HF_DATASETS_OFFLINE";

/// The variable that forbids requests, if one is set.
pub(super) fn offline() -> Option<&'static str> {
    ["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"].into_iter().find(|name| is_true(name))
}

/// Whether a cached dataset is used without asking the hub for a newer one.
pub(crate) fn prefers_cached_datasets() -> bool {
    offline().is_some() || is_true(DATASETS_OFFLINE)
}

pub(super) fn is_true(name: &str) -> bool {
    variable(name).is_some_and(|value| ["1", "on", "yes", "true"].contains(&&*value.to_lowercase()))
}

pub(super) fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.trim().is_empty())
}

fn path_variable(name: &str) -> Option<PathBuf> {
    variable(name).map(|path| crate::expand_home(&path))
}

fn home() -> Option<PathBuf> {
    let caches =
        || path_variable("XDG_CACHE_HOME").or_else(|| Some(env::home_dir()?.join(".cache")));
    path_variable("HF_HOME").or_else(|| Some(caches()?.join("huggingface")))
}

pub(super) fn cache_folder() -> Result<PathBuf> {
    let folder = ["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"].into_iter().find_map(path_variable);
    let folder = folder.or_else(|| Some(home()?.join("hub")));
    folder.context("there is no home folder for the cache: set HF_HOME")
}

pub(super) fn token() -> Option<String> {
    let file = || path_variable("HF_TOKEN_PATH").or_else(|| Some(home()?.join("token")));
    let token = ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"].into_iter().find_map(variable);
    let token = token.or_else(|| fs::read_to_string(file()?).ok())?;
    Some(token.trim().to_owned()).filter(|token| !token.is_empty())
}
