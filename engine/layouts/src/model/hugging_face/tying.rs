//! Weight tying, for a `config.json` that need not be valid otherwise.

use serde_json::{Value, json};

use super::{family, imported, merged};

/// Whether a `config.json` ties the output projection to the embedding, by its family's default if
/// it does not say.
#[must_use]
pub fn is_tied(config: &Value) -> bool {
    let defaults = family(config).map_or(json!({}), |family| (family.hugging_face.defaults)());
    merged(defaults, imported(config))["tie_word_embeddings"] == true
}
