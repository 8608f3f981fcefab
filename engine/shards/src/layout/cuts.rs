//! Splits the flat parameter buffer into shards (*cuts*), and finds the parameters in a shard.
//! Cuts fall between *blocks*: the fixed runs of rows over which the gradient norm is summed.

use std::ops::Range;

use super::Layout;

/// The consecutive rows of one parameter that lie within a range of the flat buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    /// Index into [`Layout::params`].
    pub param: usize,
    /// Rows along the first dimension; a scalar has one row.
    pub rows: Range<usize>,
    /// The same rows as a range of the flat buffer.
    pub elements: Range<usize>,
}

impl Layout {
    /// Cuts the buffer into one contiguous range per rank, as even as block
    /// boundaries allow. The ranges cover `0..elements()` in order; ranks beyond
    /// the number of blocks get empty ones.
    ///
    /// # Panics
    /// When `ranks` is zero.
    #[must_use]
    pub fn cuts(&self, ranks: usize) -> Vec<Range<usize>> {
        self.cut(&(0..self.elements), ranks)
    }

    /// Cuts a range that begins and ends at block boundaries, like [`Self::cuts`].
    ///
    /// # Panics
    /// When `ranks` is zero.
    #[must_use]
    pub fn cut(&self, range: &Range<usize>, ranks: usize) -> Vec<Range<usize>> {
        assert!(ranks > 0, "a mesh has at least one rank");
        let bounds: Vec<_> = (0..=ranks).map(|rank| self.bound(range, ranks, rank)).collect();
        bounds.windows(2).map(|pair| pair[0]..pair[1]).collect()
    }

    /// The start of `self.cut(range, ranks)[rank]`, without computing the other ranges.
    pub(crate) fn bound(&self, range: &Range<usize>, ranks: usize, rank: usize) -> usize {
        // 128 bits: elements times ranks may not fit 64.
        let ideal = (range.len() as u128 * rank as u128 / ranks as u128) as usize;
        match rank {
            0 => range.start,
            rank if rank == ranks => range.end,
            _ => self.nearest_boundary(range.start + ideal).clamp(range.start, range.end),
        }
    }

    /// The parameters' rows within `range`, in buffer order and without padding.
    ///
    /// # Panics
    /// When the range cuts a row in two; those of [`Self::cuts`] do not.
    #[must_use]
    pub fn slices(&self, range: &Range<usize>) -> Vec<Slice> {
        let first = self.params.partition_point(|param| param.range().end <= range.start);
        let mut slices = Vec::new();
        for (index, param) in self.params.iter().enumerate().skip(first) {
            if param.offset >= range.end {
                break;
            }
            let elements = intersection(&param.range(), range);
            if elements.is_empty() {
                continue;
            }
            let row = param.row_elements();
            let (from, to) = (elements.start - param.offset, elements.end - param.offset);
            assert!(from % row == 0 && to % row == 0, "{range:?} cuts a row of {}", param.name);
            slices.push(Slice { param: index, rows: from / row..to / row, elements });
        }
        slices
    }

    /// The block boundary closest to an element, the lower one on a tie. The
    /// padding behind a parameter goes with its last block. Every lane is cut where the first is.
    fn nearest_boundary(&self, element: usize) -> usize {
        let lane_start = element - element.checked_rem(self.lane_elements()).unwrap_or(0);
        let element = element - lane_start;
        let next = self.params.partition_point(|param| param.offset <= element);
        let Some(param) = next.checked_sub(1).map(|index| &self.params[index]) else { return 0 };
        let end = self.params.get(next).map_or(self.elements, |after| after.offset);
        let (size, last) = (param.block_elements(), param.blocks().saturating_sub(1));
        let block = ((element - param.offset) / size).min(last);
        let below = param.offset + block * size;
        let above = if block == last { end } else { below + size };
        lane_start + if above - element < element - below { above } else { below }
    }
}

fn intersection(a: &Range<usize>, b: &Range<usize>) -> Range<usize> {
    let start = a.start.max(b.start);
    start..a.end.min(b.end).max(start)
}
