//! Prints prepared examples from the token file that the workers read.

use std::{fmt::Write, io::IsTerminal, path::Path};

use common::print::{counted, print, print_line};
use datasets::{
    Split, TokenFile,
    examples::{MASKED, STARTS},
};
use hub::tokenizer::{Tokenizer, verbatim};

use super::NOTES_FILE;

/// Preceding tokens to decode along with a span, because they determine its leading space.
const CONTEXT_TOKENS: usize = 8;

/// Some examples as TRL has collated them. A dry run of the package's script writes the file.
const COLLATED_FILE: &str = "collated.json";

#[derive(serde::Deserialize)]
struct Collated {
    title: String,
    input_ids: Vec<u32>,
    labels: Vec<i64>,
}

/// Prints `count` evenly spaced training examples of a prepared dataset, and then its notes.
/// Fails if the dataset cannot be read.
pub fn show(folder: &Path, count: usize) -> Result<(), Box<dyn std::error::Error>> {
    let file = TokenFile::open_split(folder, Split::Train)?;
    let tokenizer = Tokenizer::of_dataset(folder)?.ok_or("the dataset has no tokenizer")?;
    let has_color = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let print_example = |title: &str, tokens: &[u32]| {
        let trained = tokens.iter().filter(|token| *token & MASKED == 0).count();
        let text = format_example(tokens, &tokenizer, has_color);
        print(&format!(
            "{title}: {}, {trained} in the loss\n{text}\n",
            counted(tokens.len(), "token")
        ));
    };
    if let Ok(json) = std::fs::read(folder.join(COLLATED_FILE)) {
        let examples: Vec<Vec<Collated>> = serde_json::from_slice(&json)?;
        let count = count.min(examples.len());
        for row in (0..count).flat_map(|at| &examples[at * examples.len() / count]) {
            let flagged = |(id, label): (&u32, &i64)| if *label < 0 { id | MASKED } else { *id };
            print_example(
                &row.title,
                &Vec::from_iter(row.input_ids.iter().zip(&row.labels).map(flagged)),
            );
        }
    } else {
        let mut total = 0;
        for_each_example(&file, &mut |_| total += 1)?;
        let count = count.min(total);
        let (mut index, mut shown) = (0, 0);
        for_each_example(&file, &mut |tokens| {
            if shown < count && index == shown * total / count {
                print_example(&format!("example {} of {total}", index + 1), tokens);
                shown += 1;
            }
            index += 1;
        })?;
    }
    let notes = std::fs::read_to_string(folder.join(NOTES_FILE));
    let notes = notes.as_deref().unwrap_or("the dataset has no counts of its records");
    notes.lines().for_each(|line| print_line(&escaped(line)));
    Ok(())
}

pub(super) fn for_each_example(
    file: &TokenFile,
    visit: &mut dyn FnMut(&[u32]),
) -> Result<(), datasets::Error> {
    let Some(seq_len) = file.seq_len().map(u64::from) else { return Ok(()) };
    for sequence in 0..file.header().count / seq_len {
        let bytes = file.read_bytes(sequence * seq_len, seq_len as usize)?;
        let tokens = Vec::from_iter(bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes));
        let examples = tokens.chunk_by(|_, next| next & STARTS == 0);
        // Padding has no token in the loss.
        examples.filter(|it| it.iter().any(|token| token & MASKED == 0)).for_each(&mut *visit);
    }
    Ok(())
}

/// An example's text. A line ends after a newline, and where the loss begins or ends.
fn format_example(tokens: &[u32], tokenizer: &Tokenizer, has_color: bool) -> String {
    let ids = Vec::from_iter(tokens.iter().map(|token| token & !(STARTS | MASKED)));
    let decode = |ids| verbatim::decode(tokenizer, ids).unwrap_or_else(|error| error.to_string());
    let (mut out, mut at) = (String::new(), 0_usize);
    for run in tokens.chunk_by(|a, b| a & MASKED == b & MASKED) {
        let (from, end) = (at.saturating_sub(CONTEXT_TOKENS), at + run.len());
        let text = decode(&ids[from..end]).strip_prefix(&decode(&ids[from..at])).map(Into::into);
        let (open, close) = match (run[0] & MASKED == 0, has_color) {
            (true, true) => ("loss | \x1b[32m", "\x1b[0m"),
            (true, false) => ("loss | ", ""),
            (false, _) => ("     | ", ""),
        };
        for line in text.unwrap_or_else(|| decode(&ids[at..end])).split_inclusive('\n') {
            let _ = writeln!(out, "{open}{}{close}", escaped(&line.replace('\\', "\\\\")));
        }
        at = end;
    }
    out
}

/// Escapes the characters that control a terminal, reorder text or are invisible.
pub(crate) fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        let is_invisible = matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}' | '\u{e0000}'..='\u{e007f}');
        if c.is_control() || is_invisible { safe.extend(c.escape_default()) } else { safe.push(c) }
    }
    safe
}
