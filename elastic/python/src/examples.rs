//! The examples of a prepared dataset, one at a time, for `elastic.read_examples`.

use std::{ops::Range, path::PathBuf};

use datasets::{
    Split, TokenFile,
    examples::{MASKED, STARTS, split as id_and_flags},
};
use hub::tokenizer::untrained::{self, Head};
use pyo3::{
    exceptions::{PyIndexError, PyOSError, PyValueError},
    prelude::*,
};

/// transformers' label of a token that is not in the loss.
const IGNORED: i64 = -100;

/// One split. Text is cut into pieces, and packed examples are taken apart.
#[pyclass(frozen)]
pub(crate) struct Examples {
    file: TokenFile,
    max_length: u64,
    /// The token range of each packed example. `None` for text, whose file has no `seq_len`.
    ranges: Option<Vec<Range<u64>>>,
}

#[pymethods]
impl Examples {
    #[new]
    fn new(py: Python, folder: PathBuf, max_length: u64, held_out: bool) -> PyResult<Self> {
        let split = if held_out { Split::Validation } else { Split::Train };
        let opened = py.detach(|| {
            let file = TokenFile::open_split(&folder, split)?;
            let ranges = file.seq_len().map(|seq_len| unpack(&file, seq_len.into(), max_length));
            let ranges = ranges.transpose()?;
            Ok(Self { file, max_length: max_length.max(1), ranges })
        });
        opened.map_err(unreadable)
    }

    fn __len__(&self) -> usize {
        match &self.ranges {
            Some(ranges) => ranges.len(),
            // A last piece of one token has nothing to predict.
            None => self.file.header().count.saturating_sub(1).div_ceil(self.max_length) as usize,
        }
    }

    /// Identifies all tokens, and where they are truncated.
    fn fingerprint(&self) -> u64 {
        self.file.fingerprint(self.max_length)
    }

    /// The tokens of the longest example.
    fn longest(&self) -> u64 {
        let lengths = self.ranges.iter().flatten().map(|range| range.end - range.start);
        lengths.max().unwrap_or(self.max_length).min(self.max_length)
    }

    /// The token ids of an example, and their labels.
    fn read(&self, py: Python, index: usize) -> PyResult<(Vec<i64>, Vec<i64>)> {
        if index >= self.__len__() {
            return Err(PyIndexError::new_err(index));
        }
        let range = match &self.ranges {
            Some(ranges) => ranges[index].clone(),
            None => index as u64 * self.max_length..self.file.header().count,
        };
        let count = (range.end - range.start).min(self.max_length);
        let tokens = py.detach(|| decode(&self.file, range.start, count)).map_err(unreadable)?;
        let labelled = |(id, flags)| (id, if flags & MASKED == 0 { id } else { IGNORED });
        Ok(tokens.into_iter().map(labelled).unzip())
    }
}

/// A message and the indices, if the dataset in `folder` trains tokens whose frozen rows of an output
/// head are untrained. `read` takes a list of tokens, and returns their rows.
#[pyfunction]
pub(crate) fn untrained_tokens(
    folder: PathBuf,
    size: u32,
    trained: Vec<usize>,
    read: &Bound<'_, PyAny>,
) -> Option<(String, String)> {
    let read = |ids: &[u32]| Ok(read.call1((ids,))?.extract::<Vec<Vec<f32>>>()?);
    // Whatever cannot be read here is reported when the job needs it.
    let head = Head { size, trained: &trained, read: &read };
    let found = untrained::find(&[folder], &head).ok()??;
    Some((found.to_string(), found.indices))
}

/// The tokens that a value of `lora.trainable_token_indices` selects.
#[pyfunction]
pub(crate) fn token_indices(text: &str, vocab_size: usize) -> PyResult<Vec<usize>> {
    let mut lora = Default::default();
    layouts::model::set_lora_tokens(&mut lora, text, vocab_size).map_err(PyValueError::new_err)?;
    Ok(lora.tokens)
}

/// The examples' token ranges. Skips padding, and examples with no label within `max_length`.
fn unpack(
    file: &TokenFile,
    seq_len: u64,
    max_length: u64,
) -> Result<Vec<Range<u64>>, datasets::Error> {
    let mut ranges = Vec::new();
    for sequence in 0..file.header().count / seq_len {
        let mut start = sequence * seq_len;
        for example in decode(file, start, seq_len)?.chunk_by(|_, (_, flags)| flags & STARTS == 0) {
            let end = start + example.len() as u64;
            if example.iter().take(max_length as usize).any(|(_, flags)| flags & MASKED == 0) {
                ranges.push(start..end);
            }
            start = end;
        }
    }
    Ok(ranges)
}

/// Reads token IDs, each with its flags.
fn decode(file: &TokenFile, first: u64, count: u64) -> Result<Vec<(i64, u32)>, datasets::Error> {
    let mut stored = Vec::new();
    file.decode(first, &file.read_bytes(first, count as usize)?, &mut stored)?;
    Ok(stored.into_iter().map(id_and_flags).collect())
}

fn unreadable(error: datasets::Error) -> PyErr {
    PyOSError::new_err(error.to_string())
}
