//! What only the configurations of stored jobs have, and the files and flags that created them.

/// Chose between two versions of the engine's arithmetic. It is in no digest.
pub(crate) const REVISION: &str = "job.revision";

/// Whether a job began with the first of those versions. `config` is its stored JSON.
pub(crate) fn has_first_arithmetic(config: &str) -> bool {
    let config: serde_json::Value = serde_json::from_str(config).unwrap_or_default();
    match config["job"].get("revision") {
        Some(revision) => *revision != 2,
        // Such a job of the engine lacks this key too, whereas a new job stores all keys.
        None => config["job"].get("script_facts").is_none(),
    }
}
