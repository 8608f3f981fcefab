//! Reads UTF-16 as UTF-8. Invalid input is an error, not a replacement character.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding};

pub(super) struct Utf16<R> {
    input: BufReader<R>,
    /// `None` after the end.
    decoder: Option<Decoder>,
    decoded: Cursor<String>,
}

impl<R: Read> Utf16<R> {
    pub(super) fn new(input: R, encoding: &'static Encoding) -> Self {
        let decoder = Some(encoding.new_decoder_with_bom_removal());
        Self { input: BufReader::new(input), decoder, decoded: Cursor::default() }
    }
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder
            && self.decoded.fill_buf()?.is_empty()
        {
            let bytes = self.input.fill_buf()?;
            let mut text = String::with_capacity(2 * bytes.len() + 8);
            let is_last = bytes.is_empty();
            let (result, read) =
                decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
            if let DecoderResult::Malformed(..) = result {
                return Err(io::Error::other("it starts as UTF-16, but is not valid UTF-16"));
            }
            self.input.consume(read);
            self.decoded = Cursor::new(text);
            if is_last {
                self.decoder = None;
            }
        }
        self.decoded.read(into)
    }
}
