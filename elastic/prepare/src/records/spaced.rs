//! Reads CSV that was typed with a space after each delimiter.

use std::io::{self, Read};

#[derive(Clone, Copy, PartialEq)]
enum State {
    /// At the start of a row, or after the space that follows a delimiter.
    FieldStart,
    AfterDelimiter,
    Unquoted,
    Quoted,
    /// After a quote that closes the field, unless another one follows.
    AfterQuote,
}

/// Removes one space after each delimiter, so that the parser also sees the quote behind it.
pub(super) struct Unspaced<R> {
    inner: R,
    delimiter: u8,
    state: State,
}

impl<R> Unspaced<R> {
    pub(super) fn new(inner: R, delimiter: u8) -> Self {
        Self { inner, delimiter, state: State::FieldStart }
    }

    /// Returns whether the byte is kept.
    fn advance(&mut self, byte: u8) -> bool {
        let is_dropped = self.state == State::AfterDelimiter && byte == b' ';
        self.state = match (self.state, byte) {
            _ if is_dropped => State::FieldStart,
            (State::Quoted, b'"') => State::AfterQuote,
            (State::Quoted, _) => State::Quoted,
            (State::FieldStart | State::AfterDelimiter | State::AfterQuote, b'"') => State::Quoted,
            (_, b'\r' | b'\n') => State::FieldStart,
            _ if byte == self.delimiter => State::AfterDelimiter,
            _ => State::Unquoted,
        };
        !is_dropped
    }
}

impl<R: Read> Read for Unspaced<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.inner.read(buffer)?;
            let mut kept = 0;
            for at in 0..count {
                buffer[kept] = buffer[at];
                kept += usize::from(self.advance(buffer[at]));
            }
            if kept > 0 || count == 0 {
                return Ok(kept);
            }
        }
    }
}
