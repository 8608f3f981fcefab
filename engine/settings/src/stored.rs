//! What only the configurations of stored jobs have, and the files and flags that created them.

use crate::{
    Key,
    schema::Reduction,
    value::{Field, Value},
};

/// Chose between two versions of the engine's arithmetic. It is in no digest.
pub(crate) const REVISION: &str = "job.revision";
/// The first release accepted any value for this key, and such files must still load.
pub(crate) const UNCHECKED: &str = "comm.init_timeout_seconds";

/// The spelling of a value in the digest and in JSON. Stored digests know `ordered` as `tree`.
pub(crate) fn spelling(key: &Key, value: Value) -> Value {
    let is_reduction = (key.section, key.name) == ("elastic", "reduction");
    if is_reduction && value == Reduction::Ordered.to_value() {
        return Value::Text("tree".into());
    }
    value
}

/// Whether a job began with the first [`REVISION`]. `config` is its stored JSON.
pub fn has_first_arithmetic(config: &str) -> bool {
    let config: serde_json::Value = serde_json::from_str(config).unwrap_or_default();
    match config["job"].get("revision") {
        Some(revision) => *revision != 2,
        // Such a job of the engine lacks this key too, whereas a new job stores all keys.
        None => config["job"].get("script_facts").is_none(),
    }
}
