//! Plain text files, and documents of any length.
//!
//! A tokenizer needs about 100 times a text's size in memory, so long documents are split at token
//! boundaries. Each piece is tokenized behind the end of the previous one, because some tokenizers
//! treat the start of a text specially.

use std::{io::Read, path::Path};

use datasets::Split;
use hub::tokenizer::{Encoder, Tokenizer};

use super::{
    Error,
    content::{Content, read_up_to},
    feed::{Feed, Item},
};

/// Documents up to this size are tokenized whole.
const PIECE_BYTES: usize = 256 << 10;
const CHUNK_BYTES: usize = 32 << 10;
/// Bytes on each side of a boundary that the tokenizer sees.
const CONTEXT_BYTES: usize = 256;
/// Boundaries of each kind that are tried.
const ATTEMPTS: usize = 32;
/// How far from where it should begin the held-out part may: to the next line.
const LINE: usize = 1 << 20;

/// Adds a text file as one document, and holds out its end.
pub(super) fn add(content: Content, feed: &mut Feed) -> Result<(), Error> {
    let path = content.path;
    // The byte tokenizer keeps UTF-8 text byte for byte.
    let is_bytes = matches!(feed.recipe.tokenizer, Some(Tokenizer::Byte));
    let (mut reader, len) = if is_bytes { content.with_bom() } else { content }.sized()?;
    let trained = len - feed.held_out(len);
    let mut train = Document::new(feed, Split::Train, path)?;
    train.read(&mut reader.by_ref().take(trained))?;
    let next = read_up_to(&mut reader, LINE, path)?;
    let is_exact = is_bytes || trained == 0;
    let (mut line, rest) = next.split_at(if is_exact { 0 } else { line_start(&next) });
    train.read(&mut line)?;
    train.finish()?;
    let mut validation = Document::new(feed, Split::Validation, path)?;
    validation.read(&mut rest.chain(reader))?;
    validation.finish()
}

/// A part of a document.
pub(super) struct Piece {
    pub(super) text: String,
    /// How many bytes of `text` belong to the previous piece.
    context: usize,
}

impl Piece {
    /// Appends the tokens of the text behind the context.
    pub(super) fn encode(&self, encoder: &Encoder, ids: &mut Vec<u32>) -> Result<(), Error> {
        let (context, own) = self.text.split_at(self.context);
        if !context.is_empty() {
            let (mut before, mut all) = (Vec::new(), Vec::new());
            encoder.encode(context, &mut before)?;
            encoder.encode(&self.text, &mut all)?;
            if let Some(own) = all.strip_prefix(before.as_slice()) {
                ids.extend_from_slice(own);
                return Ok(());
            }
        }
        Ok(encoder.encode(own, ids)?)
    }
}

/// A document on its way into a feed.
pub(super) struct Document<'a, 'b> {
    feed: &'a mut Feed<'b>,
    tokenizer: &'b Tokenizer,
    split: Split,
    path: &'a Path,
    /// The next piece, with its context. Empty only before the first byte.
    pending: Vec<u8>,
    context: usize,
}

impl<'a, 'b> Document<'a, 'b> {
    pub(super) fn new(feed: &'a mut Feed<'b>, split: Split, path: &'a Path) -> Result<Self, Error> {
        let tokenizer = feed.recipe.tokenizer.as_ref().ok_or(Error::NoTokenizer)?;
        Ok(Self { feed, tokenizer, split, path, pending: Vec::new(), context: 0 })
    }

    /// Adds the text of a record as the whole document.
    pub(super) fn record(mut self, text: &str) -> Result<(), Error> {
        text.as_bytes().chunks(CHUNK_BYTES).try_for_each(|chunk| self.append(chunk))?;
        // Bytes have no token to spare for the end.
        if matches!(self.tokenizer, Tokenizer::Byte) {
            self.append(b"\n")?;
        }
        self.finish()
    }

    fn read(&mut self, reader: &mut dyn Read) -> Result<(), Error> {
        loop {
            let chunk = read_up_to(reader, CHUNK_BYTES, self.path)?;
            if chunk.is_empty() {
                return Ok(());
            }
            self.append(&chunk)?;
        }
    }

    fn append(&mut self, chunk: &[u8]) -> Result<(), Error> {
        if matches!(self.tokenizer, Tokenizer::Byte) {
            return self.push_tokens(chunk.iter().copied().map(u32::from));
        }
        if self.pending.is_empty() {
            self.push_tokens(self.tokenizer.bos())?;
        }
        self.pending.extend_from_slice(chunk);
        if self.pending.len() <= PIECE_BYTES {
            return Ok(());
        }
        // The last character may be incomplete.
        let text = self.pending.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        if text.len() + 3 < self.pending.len() {
            return Err(Error::NotUtf8(self.path.to_owned()));
        }
        let end = boundary(self.tokenizer, text)?;
        let piece = Piece { text: text[..end].to_owned(), context: self.context };
        let kept = char_start(text, end - CONTEXT_BYTES);
        self.pending.drain(..kept);
        self.context = end - kept;
        self.feed.push(self.split, Item::Text(piece))
    }

    fn finish(mut self) -> Result<(), Error> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let text = String::from_utf8(std::mem::take(&mut self.pending));
        let text = text.map_err(|_| Error::NotUtf8(self.path.to_owned()))?;
        self.feed.push(self.split, Item::Text(Piece { text, context: self.context }))?;
        self.push_tokens(self.tokenizer.eos())
    }

    fn push_tokens(&mut self, ids: impl IntoIterator<Item = u32>) -> Result<(), Error> {
        self.feed.push(self.split, Item::Tokens(ids.into_iter().collect()))
    }
}

/// A late place in a long text where the tokens before it do not depend on what follows.
fn boundary(tokenizer: &Tokenizer, text: &str) -> Result<usize, Error> {
    let (bytes, last) = (text.as_bytes(), char_start(text, text.len() - CONTEXT_BYTES));
    let places = (last / 2..=last).rev().filter(|at| text.is_char_boundary(*at));
    let word_ends = places
        .clone()
        .filter(|at| bytes[*at].is_ascii_whitespace() && !bytes[at - 1].is_ascii_whitespace());
    for at in word_ends.take(ATTEMPTS).chain(places.take(ATTEMPTS)) {
        let [start, end] = [at - CONTEXT_BYTES, at + CONTEXT_BYTES].map(|at| char_start(text, at));
        let before = tokenizer.encode_one(&text[start..at])?;
        if tokenizer.encode_one(&text[start..end])?.starts_with(&before) {
            return Ok(at);
        }
    }
    Ok(last)
}

/// The last character boundary up to byte `at`.
pub(super) fn char_start(text: &str, at: usize) -> usize {
    (0..=at).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0)
}

/// Where the next line begins, or the next character when none does.
fn line_start(bytes: &[u8]) -> usize {
    let character = || bytes.iter().position(|byte| byte & 0xc0 != 0x80);
    let line = bytes.iter().position(|byte| *byte == b'\n').map(|at| at + 1);
    line.or_else(character).unwrap_or(bytes.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_held_out_part_begins_with_a_line_or_a_character() {
        assert_eq!(line_start(b"end\nnext"), 4);
        assert_eq!(line_start("é".as_bytes().get(1..).unwrap_or_default()), 1);
        assert_eq!(line_start(b""), 0);
    }
}
