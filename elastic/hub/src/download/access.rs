//! Finds out whether a machine without this one's token could read a repository.

use reqwest::StatusCode;
use serde_json::Value;

use super::{Hub, Kind, Repo, cache_folder, is_name, joined, offline, token};
use crate::datasets::PREFIX;

/// Whether this machine has a token for the hub.
#[must_use]
pub fn has_token() -> bool {
    token().is_some()
}

/// Whether a model's name, or a dataset's `hf://` path, is that of a gated or private repository.
/// `None` if the hub does not answer the first request.
#[must_use]
pub fn needs_token(path: &str) -> Option<bool> {
    let (kind, rest) =
        path.strip_prefix(PREFIX).map_or((Kind::Model, path), |it| (Kind::Dataset, it));
    let name = Vec::from_iter(rest.split(['/', '#', '@']).take(2)).join("/");
    if offline().is_some() || !is_name(&name) {
        return None;
    }
    let ask = || {
        let hub = Hub::new(Repo { cache: cache_folder().ok()?, kind, name: &name }).ok()?;
        let url = format!("{}/api/{}/revision/main", hub.endpoint, hub.repo.api_path());
        let response = hub.wait(async { hub.anonymous.get(url).send().await }).ok()?;
        match response.status() {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Some(true),
            // `gated` is false, "auto" or "manual".
            StatusCode::OK => Some(hub.json::<Value>(response).ok()?["gated"].is_string()),
            _ => None,
        }
    };
    // The caller may be on a thread of another runtime.
    std::thread::scope(|scope| joined(scope.spawn(ask)))
}
