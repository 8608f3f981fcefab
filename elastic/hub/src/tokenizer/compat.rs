//! Deprecated methods, kept only so that programs written for earlier releases still compile.

use super::{Error, Tokenizer, verbatim};

impl Tokenizer {
    /// The token that transformers puts before a plain text. Not every BOS token is one.
    #[deprecated(note = "internal to the preparation of examples")]
    #[must_use]
    pub fn prefix(&self) -> Option<u32> {
        verbatim::prefix(self)
    }

    /// The text of tokens, including the special ones. It may fail with [`Error::Refused`].
    #[deprecated(note = "internal to the preparation of examples")]
    pub fn decode_all(&self, ids: &[u32]) -> Result<String, Error> {
        verbatim::decode(self, ids)
    }
}
