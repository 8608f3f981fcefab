//! The part of a parameter that one lane (tensor-parallel rank) holds.

use std::ops::Range;

use layouts::model::{Initial, Split};

use super::BLOCK_ELEMENTS;

/// A lane's part of a parameter, with its position in the flat buffer.
#[derive(Clone, Debug, PartialEq)]
pub struct Param {
    /// Name of the parameter, unique in a lane.
    pub name: String,
    /// Sizes of the part's dimensions; empty for a scalar.
    pub shape: Vec<usize>,
    /// Sizes of the whole parameter's dimensions.
    pub whole: Vec<usize>,
    /// The part's offset within the whole parameter, in each dimension.
    pub origin: Vec<usize>,
    /// How lanes divide the parameter.
    pub split: Split,
    /// The lane.
    pub lane: usize,
    /// First element in the flat buffer, a multiple of 16 (64 bytes).
    pub offset: usize,
    /// How its values are initialized.
    pub initial: Initial,
    /// Whether weight decay applies.
    pub decay: bool,
    /// The name of the parameter that it is tied to. Only that one is saved and counted.
    pub tied: Option<String>,
    /// Into how many parts the lanes divide it. Further lanes repeat those.
    pub(super) parts: usize,
    /// Index of the first block among all blocks of the layout.
    pub(super) first_block: u32,
    /// The number of experts, if their matrices are flattened into one so that shards can split it.
    pub(crate) experts: Option<usize>,
    /// For an expert bias, its change in a step. Its gradient is the experts' excess load.
    pub balance_step: Option<f32>,
}

impl Param {
    /// Number of elements.
    #[must_use]
    pub fn elements(&self) -> usize {
        self.shape.iter().product()
    }

    /// Its elements in the flat buffer.
    #[must_use]
    pub fn range(&self) -> Range<usize> {
        self.offset..self.offset + self.elements()
    }

    /// Size of the first dimension; 1 for a scalar.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.shape.first().copied().unwrap_or(1)
    }

    /// Elements of one row.
    #[must_use]
    pub fn row_elements(&self) -> usize {
        self.shape.iter().skip(1).product()
    }

    /// Whether it duplicates a tied parameter or an earlier lane's part, and is counted there.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.tied.is_some() || self.is_lane_copy()
    }

    /// Whether its gradient counts in the norm.
    pub(crate) fn is_in_norm(&self) -> bool {
        !self.is_copy() && self.balance_step.is_none()
    }

    /// The shape that checkpoints and digests have.
    #[must_use]
    pub fn declared_shape(&self) -> Vec<usize> {
        match self.experts {
            Some(experts) => vec![experts, self.whole[0] / experts, self.whole[1]],
            None => self.whole.clone(),
        }
    }

    /// The number of distinct parts that the parameter is split into. Further lanes repeat them.
    #[must_use]
    pub fn parts(&self) -> usize {
        self.parts
    }

    /// Whether an earlier lane holds the same part.
    pub(super) fn is_lane_copy(&self) -> bool {
        self.lane >= self.parts
    }

    /// Its key in checkpoints: the name of the parameter that it is tied to, or else its own.
    #[must_use]
    pub fn key(&self) -> &str {
        self.tied.as_deref().unwrap_or(&self.name)
    }

    /// Elements between the starts of two rows of the whole parameter.
    fn stride(&self) -> usize {
        self.whole.iter().skip(1).product()
    }

    /// Splits `rows` into runs that are contiguous in the whole parameter too. Yields each run's
    /// range in the flat buffer, and the index of its first element in the whole parameter.
    pub fn runs(&self, rows: Range<usize>) -> impl Iterator<Item = (Range<usize>, usize)> {
        let (row, stride) = (self.row_elements(), self.stride());
        let rows_per_run = if row == stride { rows.len().max(1) } else { 1 };
        let column: usize = match self.origin.get(1) {
            Some(column) => column * self.whole.iter().skip(2).product::<usize>(),
            None => 0,
        };
        let first_row = self.origin.first().copied().unwrap_or(0);
        rows.step_by(rows_per_run).map(move |first| {
            let start = self.offset + first * row;
            (start..start + rows_per_run * row, (first_row + first) * stride + column)
        })
    }

    /// Elements of a block; the last one may be shorter.
    pub fn block_elements(&self) -> usize {
        let row = self.row_elements().max(1);
        row * (BLOCK_ELEMENTS / row).max(1)
    }

    pub(super) fn blocks(&self) -> usize {
        self.elements().div_ceil(self.block_elements())
    }

    /// The elements of its block `index` in the flat buffer.
    pub(super) fn block(&self, index: usize) -> Range<usize> {
        let (all, size) = (self.range(), self.block_elements());
        all.start + index * size..all.end.min(all.start + (index + 1) * size)
    }
}
