//! Tokens that another program made: arrays of numpy, files of llm.c and nanoGPT,
//! and our own. They stay as they are, boundaries of documents included; the end of
//! each file is held out.

use std::io::Read;

use job::tokens::{HEADER_BYTES, Header};

use super::{Error, input::Input, output::Output};

/// Bytes that are read at a time; a multiple of every width.
const BATCH: usize = 1 << 20;
/// Of llm.c's files: the magic numbers and what a token takes.
const LLM_C: [(u32, usize); 2] = [(20_240_520, 2), (20_240_801, 4)];
const LLM_C_HEADER: u64 = 1024;
const NUMPY: &[u8] = b"\x93NUMPY";

/// Where in a file the tokens are, little-endian.
#[derive(Debug, PartialEq, Eq)]
struct Payload {
    /// Bytes of a token.
    width: usize,
    /// Bytes before the first.
    offset: u64,
    /// Tokens.
    count: u64,
}

/// Adds the tokens of a file.
pub(super) fn add(input: &mut Input, vocab_size: u64, output: &mut Output) -> Result<(), Error> {
    let path = input.path.clone();
    let wrong = |what: String| Error::Shard { path: path.clone(), what };
    let start = input.peek(0, 1 << 16)?;
    let Payload { width, offset, count } =
        payload(&start, input.bytes, vocab_size).map_err(wrong)?;
    let failed = |error| Error::Read { path: path.clone(), error };
    let mut skipped = Vec::new();
    input.by_ref().take(offset).read_to_end(&mut skipped).map_err(failed)?;
    let trained = count - output.held_out(count);
    let mut at = 0;
    while at < count {
        let end = if at < trained { trained } else { count };
        let tokens = (end - at).min((BATCH / width) as u64);
        let mut bytes = Vec::with_capacity(BATCH);
        input.by_ref().take(tokens * width as u64).read_to_end(&mut bytes).map_err(failed)?;
        let ids: Vec<u64> = bytes.chunks_exact(width).map(number).collect();
        if let Some(n) = ids.iter().position(|id| *id >= vocab_size) {
            let (id, place) = (ids[n], at + n as u64);
            return Err(wrong(format!(
                "token {id} at position {place} is not below the vocabulary size {vocab_size}: \
                 pass the --tokenizer that produced it, or --vocab-size"
            )));
        }
        let ids: Vec<u32> = ids.iter().map(|id| *id as u32).collect();
        let file = if at < trained { &mut output.train } else { &mut output.validation };
        file.put(&ids)?;
        at += tokens;
    }
    // What lies behind the tokens belongs to the file's digest too.
    std::io::copy(input, &mut std::io::sink()).map(drop).map_err(failed)
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Reads the start of a file of `bytes` bytes.
fn payload(start: &[u8], bytes: u64, vocab_size: u64) -> Result<Payload, String> {
    let found = if start.starts_with(b"ELASTOK") {
        let header = Header::decode(start, bytes).map_err(|error| error.to_string())?;
        let (width, offset) = (header.width.bytes(), HEADER_BYTES as u64);
        Payload { width, offset, count: header.count }
    } else if start.starts_with(NUMPY) {
        numpy(start)?
    } else if let Some((_, width)) =
        LLM_C.iter().find(|(magic, _)| start.starts_with(&magic.to_le_bytes()))
    {
        let count = start.get(8..12).map_or(0, number);
        Payload { width: *width, offset: LLM_C_HEADER, count }
    } else {
        // nanoGPT's and Megatron's have no header, and the narrower type that fits.
        let width = if vocab_size <= 1 << 16 { 2 } else { 4 };
        Payload { width, offset: 0, count: bytes / width as u64 }
    };
    let Payload { width, offset, count } = found;
    let end = u128::from(offset) + u128::from(count) * width as u128;
    if end > u128::from(bytes) || offset == 0 && !bytes.is_multiple_of(width as u64) {
        return Err(format!("{count} tokens of {width} bytes do not fit its {bytes} bytes"));
    }
    Ok(found)
}

/// The header of a `.npy` file: a dictionary as Python writes it.
fn numpy(start: &[u8]) -> Result<Payload, String> {
    let (length, header) = match start.get(6) {
        Some(1) => (start.get(8..10), 10),
        _ => (start.get(8..12), 12),
    };
    let offset = header + length.map_or(0, number) as usize;
    let text = start.get(header..offset).ok_or("its header is truncated")?;
    let text = String::from_utf8_lossy(text);
    let after = |key: &str| text.split_once(key).map_or("", |(_, rest)| rest);
    let descr = after("'descr':").split('\'').nth(1).unwrap_or_default();
    let width = match descr {
        "|u1" => 1,
        "<u2" => 2,
        "<u4" | "<i4" => 4,
        "<u8" | "<i8" => 8,
        other => {
            return Err(format!(
                "its dtype {other:?} is not supported: save the tokens as little-endian uint16 or \
             uint32"
            ));
        }
    };
    let shape = after("'shape':").split(['(', ')']).nth(1).unwrap_or_default();
    let sizes = shape.split(',').map(str::trim).filter(|size| !size.is_empty());
    let count =
        sizes.map(str::parse::<u64>).try_fold(1u64, |count, size| count.checked_mul(size.ok()?));
    let count = count.ok_or_else(|| format!("it has the shape ({shape})"))?;
    if after("'fortran_order':").trim_start().starts_with("True") {
        return Err("it is in Fortran order: save it in C order".into());
    }
    Ok(Payload { width, offset: offset as u64, count })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn npy(dictionary: &str) -> Vec<u8> {
        let mut file = [NUMPY, &[1, 0], &(dictionary.len() as u16).to_le_bytes()].concat();
        file.extend(dictionary.as_bytes());
        file
    }

    #[track_caller]
    fn check(start: &[u8], bytes: u64, vocab_size: u64, expected: Result<(usize, u64, u64), &str>) {
        match (payload(start, bytes, vocab_size), expected) {
            (Ok(found), Ok((width, offset, count))) => {
                assert_eq!(found, Payload { width, offset, count });
            }
            (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
            (found, expected) => panic!("{found:?}, not {expected:?}"),
        }
    }

    #[test]
    fn tokens_are_found_in_files_of_other_programs() {
        let array = npy("{'descr': '<u2', 'fortran_order': False, 'shape': (3, 4), }");
        check(&array, array.len() as u64 + 24, 500, Ok((2, array.len() as u64, 12)));
        check(&array, array.len() as u64 + 23, 500, Err("12 tokens of 2 bytes do not fit"));
        let floats = npy("{'descr': '<f4', 'fortran_order': False, 'shape': (3,), }");
        check(&floats, 1000, 500, Err("\"<f4\""));
        let columns = npy("{'descr': '<u2', 'fortran_order': True, 'shape': (3, 4), }");
        check(&columns, 1000, 500, Err("C order"));
        let llm_c = [20_240_801u32, 7, 5].map(u32::to_le_bytes).concat();
        check(&llm_c, 1024 + 20, 128_256, Ok((4, 1024, 5)));
        check(&[1, 2, 3, 4], 4, 50_257, Ok((2, 0, 2)));
        check(&[1, 2, 3, 4], 4, 128_256, Ok((4, 0, 1)));
        check(&[1, 2, 3], 3, 50_257, Err("do not fit its 3 bytes"));
    }
}
