//! JSON lines: an object in each, with a document under one key.

use std::io::{BufRead, BufReader, Read};

use flate2::read::MultiGzDecoder;

use super::{Error, input::Input, output::Output};

/// Bytes of text that become tokens at a time: all cores share them.
const BATCH: usize = 8 << 20;
/// The longest line.
const LINE: u64 = 1 << 30;

/// Adds the documents of a file.
pub(super) fn add(
    input: &mut Input,
    packed: bool,
    key: &str,
    output: &mut Output,
) -> Result<(), Error> {
    let path = input.path.clone();
    let mut lines: Box<dyn BufRead + '_> = match packed {
        true => Box::new(BufReader::new(MultiGzDecoder::new(&mut *input))),
        false => Box::new(BufReader::new(&mut *input)),
    };
    let (mut documents, mut size, mut line) = (Vec::new(), 0, Vec::new());
    for number in 1u64.. {
        line.clear();
        let read = lines.by_ref().take(LINE).read_until(b'\n', &mut line);
        let read = read.map_err(|error| Error::Read { path: path.clone(), error })?;
        if read == 0 {
            break;
        }
        let wrong = |what: String| Error::Line { path: path.clone(), number, what };
        if read as u64 == LINE {
            return Err(wrong(format!("is longer than {LINE} bytes")));
        }
        let Some(text) = document(&line, key).map_err(wrong)? else { continue };
        size += text.len();
        documents.push(text);
        if size >= BATCH {
            output.documents(&documents)?;
            documents.clear();
            size = 0;
        }
    }
    output.documents(&documents)?;
    drop(lines);
    // What lies behind the packed part belongs to the file's digest too.
    let rest = std::io::copy(input, &mut std::io::sink());
    rest.map(drop).map_err(|error| Error::Read { path, error })
}

/// The text in a line; none in a blank one or an empty document.
fn document(line: &[u8], key: &str) -> Result<Option<String>, String> {
    if line.trim_ascii().is_empty() {
        return Ok(None);
    }
    let object: serde_json::Value = serde_json::from_slice(line).map_err(|error| {
        format!(
            "is not a complete JSON value ({error}): the file must be JSON Lines, with one \
             object per line; convert a JSON array with jq -c '.[]'"
        )
    })?;
    match object.get(key) {
        Some(serde_json::Value::String(text)) => Ok((!text.is_empty()).then(|| text.clone())),
        Some(_) => Err(format!("has no text under {key:?}")),
        None => match object.as_object() {
            Some(object) => {
                let keys: Vec<_> = object.keys().take(10).map(String::as_str).collect();
                Err(format!("has no {key:?}, only {}: select one with --text-key", keys.join(", ")))
            }
            None => {
                Err("is not a JSON object: each line must be one, such as {\"text\": \"…\"}".into())
            }
        },
    }
}
