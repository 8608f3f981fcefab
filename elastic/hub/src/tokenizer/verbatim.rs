//! The special tokens that [`Tokenizer::encode`] and [`Tokenizer::decode`] leave out.

use super::{Error, Tokenizer, refused};

/// The token that transformers puts before a plain text. Not every BOS token is one.
#[must_use]
pub fn prefix(tokenizer: &Tokenizer) -> Option<u32> {
    let Tokenizer::File(file) = tokenizer else { return None };
    file.around().ok().and_then(|(before_text, _after_text)| before_text)
}

/// The text of tokens, including the special ones. It may fail with [`Error::Refused`].
pub fn decode(tokenizer: &Tokenizer, ids: &[u32]) -> Result<String, Error> {
    match tokenizer {
        Tokenizer::Byte => tokenizer.decode(&Vec::from_iter(ids.iter().copied().map(i64::from))),
        Tokenizer::File(file) => file.inner.decode(ids, false).map_err(refused),
    }
}
