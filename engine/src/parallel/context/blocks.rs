//! Divides context-parallel attention within documents into blocks that need no mask. A sequence
//! has `2 · ranks` chunks, and rank `r` holds the `r`-th from the front and from the back.
//!
//! A mask would need the memory-efficient kernel, whose deterministic backward pass runs only one
//! thread block for each head and sequence. FlashAttention takes these blocks, and fills the GPU.

use std::ops::Range;

use tch::Tensor;

use super::TOKENS;
use crate::model::{Error, unit::flash};

/// One kernel call. Ranges are `(start, length)`: `rows` are this rank's queries, and `columns` the
/// keys of the source rank.
pub(super) struct Block {
    pub(super) samples: (i64, i64),
    pub(super) rows: (i64, i64),
    pub(super) columns: (i64, i64),
    pub(super) pattern: Pattern,
}

/// Which keys of a block its queries see, unless there is a mask.
pub(super) enum Pattern {
    All,
    /// Query `i` sees the keys up to `i`.
    Causal,
    /// Causal within documents of these lengths.
    Documents(Vec<i64>),
}

/// The document boundaries of the whole sequences, across all ranks.
pub(crate) struct DocumentMask {
    /// The length of each document, sample after sample.
    pub(crate) lengths: Vec<i64>,
}

/// One of a rank's two chunks.
#[derive(Clone, Copy)]
pub(super) struct Chunk {
    /// Where it begins in the rank's tokens.
    pub(super) offset: i64,
    /// Where it begins in the sequence.
    pub(super) start: i64,
}

/// The chunks of `rank`, which have `length` tokens each.
pub(super) fn chunks(rank: usize, ranks: usize, length: i64) -> [Chunk; 2] {
    let back = 2 * ranks - 1 - rank;
    [
        Chunk { offset: 0, start: rank as i64 * length },
        Chunk { offset: length, start: back as i64 * length },
    ]
}

impl Block {
    /// The block's slice of `[batch, heads, queries, ...]`.
    pub(super) fn queries(&self, whole: &Tensor) -> Result<Tensor, Error> {
        self.part(whole, self.rows)
    }

    /// The block's slice of `[batch, heads, keys, ...]`.
    pub(super) fn keys(&self, whole: &Tensor) -> Result<Tensor, Error> {
        self.part(whole, self.columns)
    }

    fn part(&self, whole: &Tensor, (first, count): (i64, i64)) -> Result<Tensor, Error> {
        Ok(whole.f_narrow(0, self.samples.0, self.samples.1)?.f_narrow(TOKENS, first, count)?)
    }
}

impl Chunk {
    /// Converts positions in the sequence to `(start, length)` in the rank's tokens.
    fn locate(self, positions: &Range<i64>) -> (i64, i64) {
        (self.offset + positions.start - self.start, positions.end - positions.start)
    }
}

impl DocumentMask {
    /// The blocks in which queries of `rank` attend to keys of `source`. `length` is a chunk's.
    pub(super) fn blocks(&self, [rank, source, ranks]: [usize; 3], length: i64) -> Vec<Block> {
        let mut blocks = Vec::new();
        for (sample, documents) in (0..).zip(self.by_sample(2 * ranks as i64 * length)) {
            let mut push = |rows, columns, pattern| {
                blocks.push(Block { samples: (sample, 1), rows, columns, pattern });
            };
            let own = chunks(rank, ranks, length);
            // Attention within a chunk is causal. The loop below adds that between chunks.
            if source == rank {
                let pieces: Vec<_> =
                    own.iter().flat_map(|chunk| pieces(&documents, chunk.start, length)).collect();
                let mut first = 0;
                for lengths in flash::calls(&pieces) {
                    let tokens = (first, lengths.iter().sum());
                    push(tokens, tokens, Pattern::Documents(lengths.to_vec()));
                    first += tokens.1;
                }
            }
            for queries in own {
                // Only the chunk's first document can begin in an earlier chunk.
                let document = &documents[documents.partition_point(|it| it.end <= queries.start)];
                let rows = queries.start..document.end.min(queries.start + length);
                let earlier = |keys: &Chunk| keys.start < queries.start;
                for keys in chunks(source, ranks, length).into_iter().filter(earlier) {
                    let columns = document.start.max(keys.start)..keys.start + length;
                    if !columns.is_empty() {
                        push(queries.locate(&rows), keys.locate(&columns), Pattern::All);
                    }
                }
            }
        }
        blocks
    }

    /// The positions of each document, for each sample of `time` tokens.
    fn by_sample(&self, time: i64) -> Vec<Vec<Range<i64>>> {
        let mut samples = Vec::new();
        let mut documents = Vec::new();
        let mut start = 0;
        for length in &self.lengths {
            documents.push(start..start + length);
            start = (start + length) % time;
            if start == 0 {
                samples.push(std::mem::take(&mut documents));
            }
        }
        samples
    }
}

/// The lengths of the documents' parts in a chunk.
fn pieces(documents: &[Range<i64>], start: i64, length: i64) -> impl Iterator<Item = i64> {
    let overlaps = documents.iter().map(move |it| it.end.min(start + length) - it.start.max(start));
    overlaps.filter(|overlap| *overlap > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: i64 = 24;

    /// The sample, query and key of everything that the blocks of all ranks compute.
    fn computed(documents: &DocumentMask, ranks: usize) -> Vec<[i64; 3]> {
        let length = TIME / 2 / ranks as i64;
        let position =
            |rank, at: i64| chunks(rank, ranks, length)[(at / length) as usize].start + at % length;
        let mut pairs = Vec::new();
        for (rank, source) in (0..ranks * ranks).map(|pair| (pair / ranks, pair % ranks)) {
            for Block { samples, rows, columns, pattern } in
                documents.blocks([rank, source, ranks], length)
            {
                let is_square = matches!(pattern, Pattern::All) || rows.1 == columns.1;
                assert!(is_square && rows.1 > 0 && columns.1 > 0);
                let sees = |row: i64, column: i64| match &pattern {
                    Pattern::All => true,
                    Pattern::Causal => column <= row,
                    Pattern::Documents(lengths) => is_seen(lengths, row, column),
                };
                for row in 0..rows.1 {
                    for column in (0..columns.1).filter(|column| sees(row, *column)) {
                        let query = position(rank, rows.0 + row);
                        pairs.push([samples.0, query, position(source, columns.0 + column)]);
                    }
                }
            }
        }
        pairs.sort_unstable();
        pairs
    }

    fn is_seen(lengths: &[i64], query: i64, key: i64) -> bool {
        let mut end = 0;
        let is_cut = lengths.iter().any(|length| {
            end += length;
            key < end && end <= query
        });
        !is_cut && key <= query
    }

    #[test]
    fn blocks_cover_each_visible_key_once() {
        let cuts = (1..TIME).flat_map(|a| (a + 1..TIME).map(move |b| [a, b - a, TIME - b]));
        for first in cuts {
            let samples = [&first[..], &[TIME]];
            let pairs = (0..2 * TIME * TIME)
                .map(|at| [at / TIME / TIME, at / TIME % TIME, at % TIME])
                .filter(|[sample, query, key]| is_seen(samples[*sample as usize], *query, *key));
            let expected: Vec<_> = pairs.collect();
            let documents = DocumentMask { lengths: samples.concat() };
            for ranks in [2, 3, 4] {
                assert_eq!(computed(&documents, ranks), expected, "{first:?}");
            }
        }
    }
}
