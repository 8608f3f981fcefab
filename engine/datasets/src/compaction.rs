//! Removes the padding from a micro-batch of fine-tuning examples.
//!
//! Its sequences are joined into one row, in which the examples still do not attend to each other.
//! The shape depends only on the examples and on degrees that change the rounding anyway (TRAJ-1).
//! [`split`] returns a token's `(id, flags)`, and [`widen`] makes a token from its stored form.

use crate::examples::{MASKED, STARTS, split, widen};

/// Float8 matmuls need each rank's token count to be a multiple of this.
pub const ALIGNMENT: usize = 16;

/// How a job's micro-batches lose their padding.
#[derive(Clone, Copy, Debug)]
pub struct Compaction {
    seq_len: usize,
    /// The sequences that are joined into a row.
    per_row: usize,
    /// A row's length is a multiple of this, unless it is the longest possible.
    multiple: usize,
}

impl Compaction {
    /// A micro-batch has `sequences` sequences, which expert parallelism divides among `groups`.
    /// `ranks` ranks compute it together, and `context` is their context-parallel degree.
    #[must_use]
    pub fn new(
        seq_len: usize,
        sequences: usize,
        groups: usize,
        ranks: usize,
        context: usize,
    ) -> Self {
        // Context-parallel attention masks whole rows, so a longer row would cost it more.
        let per_row = if context > 1 { 1 } else { (sequences / groups).max(1) };
        // The least multiple of `ranks` that gives each rank of a group an aligned token count.
        let multiple = ranks * (ALIGNMENT >> groups.trailing_zeros().min(ALIGNMENT.ilog2()));
        Self { seq_len, per_row, multiple }
    }

    /// Returns `[rows, row length]` after compaction, given each sequence's [`used_tokens`].
    #[must_use]
    pub fn shape(&self, used: &[usize]) -> [usize; 2] {
        let rows = used.chunks(self.per_row);
        let longest = rows.clone().map(|row| row.iter().sum()).fold(1, usize::max);
        [rows.len(), longest.next_multiple_of(self.multiple).min(self.per_row * self.seq_len)]
    }

    /// Turns samples of `seq_len + 1` tokens into rows of `length + 1`, and returns them with that
    /// length. `None` unless all samples hold examples.
    #[must_use]
    pub fn apply(&self, tokens: &[i64]) -> Option<(Vec<i64>, usize)> {
        let samples: Vec<&[i64]> = tokens.chunks_exact(self.seq_len + 1).collect();
        // A packed sample starts with an example, and ends with the next sample's first token.
        let begins = |token: i64| split(token).1 == STARTS | MASKED;
        if !samples.iter().all(|sample| begins(sample[0]) && begins(sample[self.seq_len])) {
            return None;
        }
        let used: Vec<usize> = samples.iter().map(|sample| used_tokens(sample)).collect();
        let [rows, length] = self.shape(&used);
        let mut compact = Vec::with_capacity(rows * (length + 1));
        for (samples, used) in samples.chunks(self.per_row).zip(used.chunks(self.per_row)) {
            for (sample, used) in samples.iter().zip(used) {
                compact.extend(&sample[..*used]);
            }
            // Padding starts a new example every `seq_len` tokens, to keep its positions in range.
            let flags =
                |at: usize| MASKED | if at.is_multiple_of(self.seq_len) { STARTS } else { 0 };
            let padding = length + 1 - used.iter().sum::<usize>();
            compact.extend((0..padding).map(|at| widen(flags(at).into())));
        }
        Some((compact, length))
    }
}

/// Counts a sample's tokens up to its last label. Later tokens cannot change the loss.
#[must_use]
pub fn used_tokens(sample: &[i64]) -> usize {
    sample.iter().rposition(|token| split(*token).1 & MASKED == 0).map_or(0, |last| last + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEQ_LEN: usize = 64;

    /// A sample with one example of `length` tokens.
    fn sample(length: usize) -> Vec<i64> {
        let token = |at: usize| match at {
            0 | SEQ_LEN => STARTS | MASKED,
            _ if at < length => at as u32,
            _ if at == length => STARTS | MASKED,
            _ => MASKED,
        };
        (0..=SEQ_LEN).map(|at| widen(token(at).into())).collect()
    }

    #[test]
    fn a_micro_batch_computes_its_examples_and_less_than_one_multiple_more() {
        let shape = |groups, team, context, used: &[usize]| {
            Compaction::new(2048, used.len(), groups, team, context).shape(used)
        };
        assert_eq!(shape(1, 1, 1, &[200]), [1, 208]);
        assert_eq!(shape(1, 1, 1, &[200, 1900, 10, 0]), [1, 2112]);
        assert_eq!(shape(1, 1, 1, &[0, 0]), [1, 16]);
        assert_eq!(shape(1, 4, 1, &[200, 10]), [1, 256]);
        assert_eq!(shape(1, 2, 2, &[200, 10]), [2, 224]);
        assert_eq!(shape(2, 2, 1, &[200, 10, 30, 40]), [2, 224]);
        assert_eq!(shape(3, 3, 1, &[200, 10, 30]), [3, 240]);
        assert_eq!(Compaction::new(100, 2, 1, 1, 1).shape(&[100, 99]), [1, 200]);
    }

    #[test]
    fn joined_examples_keep_their_tokens_and_plain_text_is_left_alone() {
        let compaction = Compaction::new(SEQ_LEN, 2, 1, 1, 1);
        let first = sample(5);
        let second = sample(7);
        let joined = compaction.apply(&[&first[..], &second[..]].concat());
        assert_eq!(joined, Some(([&first[..5], &second[..12]].concat(), 16)));
        assert_eq!(compaction.apply(&[first, vec![1; SEQ_LEN + 1]].concat()), None);
    }

    #[test]
    fn padding_is_no_longer_than_a_sequence() {
        let samples = [SEQ_LEN, SEQ_LEN, 0, 0].map(sample).concat();
        let (rows, length) =
            Compaction::new(SEQ_LEN, 4, 2, 2, 1).apply(&samples).expect("examples");
        let starts = (0..=length).filter(|at| split(rows[length + 1 + at]).1 & STARTS != 0);
        assert_eq!(Vec::from_iter(starts), [0, SEQ_LEN, 2 * SEQ_LEN]);
    }
}
