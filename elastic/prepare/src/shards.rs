//! Tokens that another program made: arrays of numpy, files of Megatron, llm.c and nanoGPT,
//! and our own. They stay as they are, boundaries of documents included; the end of
//! each file is held out.

use std::{collections::BTreeSet, io, path::Path};

use anyhow::{Context, Result, bail};
use common::error::describe;
use datasets::Split;
use hub::tokenizer::Tokenizer;
use job_types::tokens::{HEADER_BYTES, Header};

use super::{
    Error, Recipe,
    content::{Content, read_up_to},
    feed::{Feed, Item},
    input::{Input, open_object},
};

pub(super) const INDEX_MAGIC: &[u8] = b"MMIDIDX\0\0";
/// Magic, version (8 bytes), dtype (1), sequence count (8) and document count (8).
const INDEX_HEADER: u64 = 34;
/// Bytes that are read at a time; a multiple of every width.
const BATCH: usize = 256 << 10;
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
    is_signed: bool,
}

pub(super) fn has_header(start: &[u8]) -> bool {
    start.starts_with(b"ELASTOK")
        || start.starts_with(NUMPY)
        || LLM_C.iter().any(|(magic, _)| start.starts_with(&magic.to_le_bytes()))
}

/// Refuses token files from datasets whose tokenizers differ from the recipe's or each other's.
pub(super) fn check_tokenizers(inputs: &[Input], recipe: &Recipe) -> Result<(), Error> {
    let ours = inputs.iter().filter(|input| input.path.extension().is_some_and(|it| it == "tok"));
    let mut first = None;
    for folder in ours.filter_map(|input| input.path.parent()).collect::<BTreeSet<_>>() {
        let Ok(Some(own)) = Tokenizer::of_dataset(folder) else { continue };
        let expected = recipe.tokenizer.as_ref().or(first.as_ref());
        if let Some(how) = expected.and_then(|expected| own.difference(expected)) {
            let what = format!(
                "they come from another tokenizer ({how}): all inputs and --tokenizer must agree"
            );
            return Err(Error::Shard { path: folder.join("."), what });
        }
        first.get_or_insert(own);
    }
    Ok(())
}

/// Adds the tokens of a file. `width` is for one without a header.
pub(super) fn add(
    mut content: Content,
    width: Option<usize>,
    feed: &mut Feed,
) -> Result<(), Error> {
    let (path, start) = (content.path, std::mem::take(&mut content.head));
    let wrong = |what: String| Error::Shard { path: path.to_owned(), what };
    let (mut reader, bytes) = content.sized()?;
    let vocab_size = feed.recipe.vocab_size;
    if let Ok(header) = Header::decode(&start, bytes)
        && feed.recipe.tokenizer.is_some()
        && header.vocab_size != vocab_size
    {
        return Err(wrong(format!(
            "their vocabulary has {} tokens, but the tokenizer has {vocab_size}: pass the \
             --tokenizer that produced them, or --vocab-size",
            header.vocab_size
        )));
    }
    let indexed = if has_header(&start) || width.is_some() { None } else { megatron(path, bytes)? };
    let Payload { width, offset, count, is_signed } = indexed
        .map_or_else(|| payload(&start, bytes, vocab_size, width), Ok)
        .map_err(|error| wrong(describe(error)))?;
    read_up_to(&mut reader, offset as usize, path)?;
    let sign_shift = if is_signed { 64 - 8 * width } else { 0 };
    let (trained, mut at) = (count - feed.held_out(count), 0);
    while at < count {
        let (split, end) =
            if at < trained { (Split::Train, trained) } else { (Split::Validation, count) };
        let tokens = (end - at).min((BATCH / width) as u64);
        let bytes = read_up_to(&mut reader, tokens as usize * width, path)?;
        let ids =
            bytes.chunks_exact(width).map(|id| (number(id) as i64) << sign_shift >> sign_shift);
        if let Some((place, id)) = (at..).zip(ids.clone()).find(|(_, id)| *id as u64 >= vocab_size)
        {
            let guessed = if offset == 0 {
                ", or give their type with uint16: or uint32: before the path"
            } else {
                ""
            };
            return Err(wrong(format!(
                "token {id} at position {place} is outside the vocabulary of {vocab_size}: pass \
                 the --tokenizer that produced it, or --vocab-size{guessed}"
            )));
        }
        feed.push(split, Item::Tokens(ids.map(|id| id as u32).collect()))?;
        at += tokens;
    }
    Ok(())
}

/// Reads the Megatron index beside a `.bin` file of `bytes` bytes, if there is one.
fn megatron(bin: &Path, bytes: u64) -> Result<Option<Payload>, Error> {
    // It may be `x.bin.zst`.
    let stem = bin.with_extension("");
    let is_compressed = stem.extension().is_some_and(|extension| extension == "bin");
    let path = if is_compressed { &stem } else { bin }.with_extension("idx");
    let index = match open_object(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        index => index.map_err(Error::read(&path))?,
    };
    let invalid = || Error::input(&path, "is not a complete Megatron index (MMIDIDX, version 1)");
    let field = |at: u64, count: usize| {
        let mut field = vec![0; count];
        if at + count as u64 > index.len() {
            return Err(invalid());
        }
        index.read_at(at, &mut field).map_err(Error::read(&path))?;
        Ok(field)
    };
    let header = field(0, INDEX_HEADER as usize)?;
    let sequences = number(&header[18..26]);
    if !header.starts_with(INDEX_MAGIC)
        || number(&header[9..17]) != 1
        || !(1..index.len()).contains(&sequences)
    {
        return Err(invalid());
    }
    let (width, is_signed) = match header[17] {
        1 => (1, false),
        8 => (2, false),
        code @ 2..=5 => (1u64 << (code - 2), true),
        code => {
            return Err(Error::input(
                &path,
                format!("has dtype {code}, which is not an integer type"),
            ));
        }
    };
    // All sequence lengths (int32) come before all byte offsets (int64).
    let last_length = number(&field(INDEX_HEADER + 4 * sequences - 4, 4)?);
    let last_offset = number(&field(INDEX_HEADER + 12 * sequences - 8, 8)?);
    let end = last_offset.saturating_add(last_length * width);
    if end != bytes {
        let what = format!("has {bytes} bytes, but its .idx file describes {end}: copy both again");
        return Err(Error::input(bin, what));
    }
    Ok(Some(Payload { width: width as usize, offset: 0, count: bytes / width, is_signed }))
}

/// The narrower type that fits the vocabulary, as in nanoGPT.
fn guess_width(start: &[u8], vocab_size: u64) -> Result<usize> {
    let width = if vocab_size <= 1 << 16 { 2 } else { 4 };
    let mut pairs = start.chunks_exact(2 * width);
    if pairs.len() >= 4 && pairs.all(|pair| number(&pair[width..]) == 0) {
        bail!(
            "read as uint{}, every second one is 0, so they are probably wider: give their type \
             with uint16: or uint32: before the path, or save them as .npy",
            8 * width
        );
    }
    Ok(width)
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Reads the start of a file of `bytes` bytes.
fn payload(start: &[u8], bytes: u64, vocab_size: u64, width: Option<usize>) -> Result<Payload> {
    let found = if start.starts_with(b"ELASTOK") {
        let header = Header::decode(start, bytes)?;
        let (width, offset) = (header.width.bytes(), HEADER_BYTES as u64);
        Payload { width, offset, count: header.count, is_signed: false }
    } else if start.starts_with(NUMPY) {
        numpy(start)?
    } else if let Some((_, width)) =
        LLM_C.iter().find(|(magic, _)| start.starts_with(&magic.to_le_bytes()))
    {
        let count = start.get(8..12).map_or(0, number);
        Payload { width: *width, offset: LLM_C_HEADER, count, is_signed: false }
    } else {
        let width = width.map_or_else(|| guess_width(start, vocab_size), Ok)?;
        Payload { width, offset: 0, count: bytes / width as u64, is_signed: false }
    };
    let Payload { width, offset, count, .. } = found;
    let end = u128::from(offset) + u128::from(count) * width as u128;
    if end > u128::from(bytes) || offset == 0 && !bytes.is_multiple_of(width as u64) {
        bail!("{count} tokens of {width} bytes do not fit its {bytes} bytes");
    }
    Ok(found)
}

/// The header of a `.npy` file: a dictionary as Python writes it.
fn numpy(start: &[u8]) -> Result<Payload> {
    let (length, header) = match start.get(6) {
        Some(1) => (start.get(8..10), 10),
        _ => (start.get(8..12), 12),
    };
    let offset = header + length.map_or(0, number) as usize;
    let text = start.get(header..offset).context("its header is truncated")?;
    let text = String::from_utf8_lossy(text);
    let after = |key: &str| text.split_once(key).map_or("", |(_, rest)| rest);
    let descr = after("'descr':").split('\'').nth(1).unwrap_or_default();
    let width = match descr {
        "|u1" | "|i1" => 1,
        "<u2" | "<i2" => 2,
        "<u4" | "<i4" => 4,
        "<u8" | "<i8" => 8,
        other => bail!(
            "its dtype {other:?} is not supported: save the tokens as little-endian uint16 or \
             uint32"
        ),
    };
    let shape = after("'shape':").split(['(', ')']).nth(1).unwrap_or_default();
    let sizes = shape.split(',').map(str::trim).filter(|size| !size.is_empty());
    let count =
        sizes.map(str::parse::<u64>).try_fold(1u64, |count, size| count.checked_mul(size.ok()?));
    let count = count.with_context(|| format!("it has the shape ({shape})"))?;
    if after("'fortran_order':").trim_start().starts_with("True") {
        bail!("it is in Fortran order: save it in C order");
    }
    Ok(Payload { width, offset: offset as u64, count, is_signed: descr.contains('i') })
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
        match (payload(start, bytes, vocab_size, None).map_err(describe), expected) {
            (Ok(found), Ok((width, offset, count))) => {
                assert_eq!(found, Payload { width, offset, count, is_signed: false });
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
