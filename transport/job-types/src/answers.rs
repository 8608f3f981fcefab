//! What a fine-tuned model answers to some held-out prompts, before and after training.

use serde::{Deserialize, Serialize};

/// A JSON list of [`Answer`]s, in the checkpoint folder or in its folder `answers`.
pub const FILE: &str = "answers.json";
/// A reader takes no larger file.
pub const MAX_BYTES: u64 = 16 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Answer {
    /// As the model reads it, with the chat template.
    pub prompt: String,
    /// The answer in the data.
    pub expected: String,
    pub before: Option<String>,
    pub after: Option<String>,
}
