//! Finds the records in a stream of JSON without parsing them: the values at the top level, and the
//! elements of arrays at the top level.

use std::io::{self, BufRead};

use super::MAX_RECORD_BYTES;

pub(super) struct Scanner<R> {
    reader: R,
    line: u64,
    in_array: bool,
}

impl<R: BufRead> Scanner<R> {
    pub(super) fn new(reader: R) -> Self {
        Self { reader, line: 1, in_array: false }
    }

    /// Reads the next record and returns its first line. It stops early in a record that exceeds
    /// the size limit or is malformed, and leaves it to the parser to say so.
    pub(super) fn next(&mut self, record: &mut Vec<u8>) -> io::Result<Option<u64>> {
        record.clear();
        if !self.skip_separators()? {
            return Ok(None);
        }
        let (line, mut nesting) = (self.line, Nesting::default());
        while record.len() <= MAX_RECORD_BYTES {
            let bytes = self.reader.fill_buf()?;
            let end = nesting.find_end(bytes);
            let count = end.unwrap_or(bytes.len());
            record.extend_from_slice(&bytes[..count]);
            self.reader.consume(count);
            if end.is_some() || count == 0 {
                break;
            }
        }
        self.line += memchr::memchr_iter(b'\n', record).count() as u64;
        Ok(Some(line))
    }

    /// Whether the last record was an element of an array.
    pub(super) fn in_array(&self) -> bool {
        self.in_array
    }

    /// Returns false at the end of the stream.
    fn skip_separators(&mut self) -> io::Result<bool> {
        loop {
            match (self.reader.fill_buf()?.first(), self.in_array) {
                (None, true) => {
                    return Err(io::Error::other("it ends inside a JSON array: it is truncated"));
                }
                (None, false) => return Ok(false),
                (Some(b'\n'), _) => self.line += 1,
                (Some(b'['), false) | (Some(b']'), true) => self.in_array = !self.in_array,
                // Concatenated files may have byte order marks between their records.
                (Some(b' ' | b'\t' | b'\r' | b',' | 0xef | 0xbb | 0xbf), _) => {}
                _ => return Ok(true),
            }
            self.reader.consume(1);
        }
    }
}

#[derive(Default)]
struct Nesting {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    /// Continues through `bytes`, and returns how many belong to the value if it ends there.
    fn find_end(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut at = 0;
        while at < bytes.len() {
            if std::mem::take(&mut self.is_escaped) {
                at += 1;
                continue;
            }
            if self.in_string {
                at += memchr::memchr3(b'"', b'\\', b'\n', &bytes[at..])?;
            }
            match (bytes[at], self.in_string, self.depth) {
                (b'\\', true, _) => self.is_escaped = true,
                // The value is complete, or malformed by a newline in a string or a stray brace.
                (b'\n', true, _) | (b'"', true, 0) | (b'}' | b']', _, 1) | (b'}', _, 0) => {
                    return Some(at + 1);
                }
                (b',' | b']' | b'\n', _, 0) => return Some(at),
                (b'"', ..) => self.in_string = !self.in_string,
                (b'{' | b'[', ..) => self.depth += 1,
                (b'}' | b']', ..) => self.depth -= 1,
                _ => {}
            }
            at += 1;
        }
        None
    }
}
