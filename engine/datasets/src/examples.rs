//! Version 2 of the token file: fine-tuning examples, packed into sequences of one length.
//!
//! The header is [`job_types::tokens`]'s, with the sequence length in place of the token width.
//! A token has four bytes: its id in the low 30 bits, and the flags [`STARTS`] and [`MASKED`].
//! Padding is a masked example. One token of it follows the last sequence, because a sample
//! includes the first token of the next one.

use job_types::tokens::{HEADER_BYTES, Header, HeaderError};

/// The token is the first of an example, and attends to nothing before it.
pub const STARTS: u32 = 1 << 30;
/// Predicting the token is not part of the loss.
pub const MASKED: u32 = 1 << 31;

const VERSION: u32 = 2;
/// Header bytes 8..16 of version 1 with four-byte tokens, which `Header::decode` accepts.
const PLAIN: [u8; 8] = [1, 0, 0, 0, 4, 0, 0, 0];

/// The header of a file with sequences of `seq_len` tokens.
#[must_use]
pub fn encode_header(header: &Header, seq_len: u32) -> [u8; HEADER_BYTES] {
    let mut bytes = header.encode();
    bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
    bytes[12..16].copy_from_slice(&seq_len.to_le_bytes());
    bytes
}

/// Decodes a header of either version. Version 2 also gives its sequence length.
pub(crate) fn decode_header(
    start: &mut [u8],
    file_bytes: u64,
) -> Result<(Header, Option<u32>), HeaderError> {
    let seq_len = match start.as_chunks::<4>().0 {
        [_, _, version, length, ..] if u32::from_le_bytes(*version) == VERSION => {
            Some(u32::from_le_bytes(*length))
        }
        _ => None,
    };
    if seq_len.is_some() {
        start[8..16].copy_from_slice(&PLAIN);
    }
    Ok((Header::decode(start, file_bytes)?, seq_len))
}

/// Moves a stored token's flags into the upper 32 bits, because version 1 ids may use all lower 32.
pub(crate) fn widen(stored: i64) -> i64 {
    let flags = stored & i64::from(STARTS | MASKED);
    (stored ^ flags) | (flags << 32)
}

/// The id and the flags of a token that was read from a file of either version.
#[must_use]
pub fn split(token: i64) -> (i64, u32) {
    (i64::from(token as u32), (token >> 32) as u32)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::TokenFile;

    #[test]
    fn a_stored_file_of_version_2_keeps_its_meaning() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/examples-v2.tok");
        let file = TokenFile::open(&path).expect("a sound file");
        file.verify().expect("a sound payload");
        let mut tokens = Vec::new();
        file.read(0, 5, &mut tokens, &mut Default::default()).expect("tokens");
        let first = STARTS | MASKED;
        let expected = [(7, first), (8, MASKED), (299, 0), (0, first), (0, first)];
        assert_eq!(tokens.into_iter().map(split).collect::<Vec<_>>(), expected);
        assert!(std::fs::read(path).expect("a file").starts_with(&encode_header(file.header(), 4)));
        let error = file.check_seq_len(8).expect_err("another length").to_string();
        assert!(error.contains("training.seq_len = 4, not 8"), "{error}");
    }
}
