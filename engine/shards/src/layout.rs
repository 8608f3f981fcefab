//! Where every parameter lives in one flat f32 buffer, how that buffer is cut
//! into shards, and the fixed blocks over which gradient norms are summed.
//!
//! A [`Layout`] depends on the model and on what changes its arithmetic, the
//! tensor-parallel degree, never on the rest of the mesh (TRAJ-1). The buffer is a
//! row of *lanes*, one for each rank of a tensor-parallel group: each has a part of
//! every parameter, as its [`Split`] says, in the same places. Who computes with a
//! lane has ordinary, contiguous matrices; who wants whole parameters, for a digest
//! or a checkpoint, finds out from a [`Param`] which box of one it is. If the lanes do not divide
//! the rows of a parameter, such as a vocabulary, the last ones have padding in place of one row.
//!
//! Weights, gradients and both moments are buffers of the same layout. Parameters start
//! at 64-byte boundaries, because a matrix product may take another path on
//! other alignments; the padding between them holds zeros, has zero gradient and
//! zero updates, and belongs to no block.
//!
//! A *block* is a fixed number of whole rows of one parameter, counted from the
//! parameter's start ([`BLOCK_ELEMENTS`] elements or one row, whichever is
//! more). Shard cuts lie on block boundaries, so a shard of a parameter is a box
//! along its first dimension, as checkpoints need it (CKPT-2).

use std::ops::Range;

use layouts::model::Moe;

pub use crate::aligned::AlignedBuffer;
use crate::aligned::LINE;
pub use layouts::model::{Declaration, Initial, Split};

/// Elements that a block aims for: 16 KiB of f32, which leaves fine enough cuts
/// for a model of a million parameters and 10⁸ blocks for one of 4·10¹¹.
pub const BLOCK_ELEMENTS: usize = 4096;

/// A lane's part of a parameter and its place.
#[derive(Clone, Debug, PartialEq)]
pub struct Param {
    /// Name of the parameter, unique in a lane.
    pub name: String,
    /// Sizes of the part's dimensions; empty for a scalar.
    pub shape: Vec<usize>,
    /// Sizes of the parameter's dimensions.
    pub whole: Vec<usize>,
    /// Where in the parameter the part begins.
    pub origin: Vec<usize>,
    /// How lanes divide the parameter.
    pub split: Split,
    /// The lane.
    pub lane: usize,
    /// First element in the flat buffer, a multiple of 16 (64 bytes).
    pub offset: usize,
    /// How it starts.
    pub initial: Initial,
    /// Whether weight decay applies.
    pub decay: bool,
    /// The parameter that it always equals, and that speaks for both.
    pub tied: Option<String>,
    /// Into how many parts the lanes divide it. Further lanes repeat those.
    parts: usize,
    /// Index of the first block among all blocks of the layout.
    first_block: u32,
    /// The matrices of so many experts are laid out as one, so that shards can divide them.
    pub(crate) experts: Option<usize>,
    /// For an expert bias, its change in a step. Its gradient is the experts' excess load.
    #[doc(hidden)]
    pub balance_step: Option<f32>,
}

/// The parameters of a model in one flat buffer.
#[derive(Clone, Debug, PartialEq)]
pub struct Layout {
    params: Vec<Param>,
    elements: usize,
    blocks: u32,
    lanes: usize,
    batches: usize,
}

/// A box of a parameter within a range of the flat buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    /// Index into [`Layout::params`].
    pub param: usize,
    /// Rows along the first dimension; a scalar has one row.
    pub rows: Range<usize>,
    /// The same box as elements of the flat buffer.
    pub elements: Range<usize>,
}

/// A model whose parameters have no layout.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Two parameters of one name.
    #[error("two parameters are named {0:?}: names are identities and must differ")]
    Duplicate(String),
    /// A tie that leads nowhere.
    #[error("parameter {name:?} is tied to {to:?}, of which there is none of its shape and split")]
    Tied {
        /// Name of the parameter.
        name: String,
        /// What it is tied to.
        to: String,
    },
    /// A dimension that lanes do not divide.
    #[error("parameter {name:?} of shape {shape:?} does not split into {lanes} equal parts")]
    Uneven {
        /// Name of the parameter.
        name: String,
        /// Its shape.
        shape: Vec<usize>,
        /// Lanes.
        lanes: usize,
    },
    /// More elements or blocks than can be counted.
    #[error("parameter {name:?} of shape {shape:?} makes the model too large to lay out")]
    TooLarge {
        /// Name of the parameter.
        name: String,
        /// Its shape.
        shape: Vec<usize>,
    },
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

    /// Whether the same values are elsewhere too, and are counted there.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.tied.is_some() || self.is_lane_copy()
    }

    /// Whether its gradient counts in the norm.
    pub(crate) fn is_in_norm(&self) -> bool {
        !self.is_copy() && self.balance_step.is_none()
    }

    /// The shape that checkpoints and digests have.
    #[doc(hidden)]
    #[must_use]
    pub fn declared_shape(&self) -> Vec<usize> {
        match self.experts {
            Some(experts) => vec![experts, self.whole[0] / experts, self.whole[1]],
            None => self.whole.clone(),
        }
    }

    /// The number of lanes that have all of it once, together.
    #[doc(hidden)]
    #[must_use]
    pub fn parts(&self) -> usize {
        self.parts
    }

    /// Whether an earlier lane has the same.
    fn is_lane_copy(&self) -> bool {
        self.lane >= self.parts
    }

    /// The name under which its values are known: that of the parameter that it is tied to.
    #[must_use]
    pub fn key(&self) -> &str {
        self.tied.as_deref().unwrap_or(&self.name)
    }

    /// Elements between the starts of two rows of the whole parameter.
    fn stride(&self) -> usize {
        self.whole.iter().skip(1).product()
    }

    /// Runs of elements that are consecutive in the whole parameter too, within a
    /// range of rows: each in the flat buffer, and where in the parameter it begins.
    pub fn runs(&self, rows: Range<usize>) -> impl Iterator<Item = (Range<usize>, usize)> {
        let (row, stride) = (self.row_elements(), self.stride());
        let each = if row == stride { rows.len().max(1) } else { 1 };
        let column: usize = match self.origin.get(1) {
            Some(column) => column * self.whole.iter().skip(2).product::<usize>(),
            None => 0,
        };
        let top = self.origin.first().copied().unwrap_or(0);
        rows.step_by(each).map(move |first| {
            let start = self.offset + first * row;
            (start..start + each * row, (top + first) * stride + column)
        })
    }

    /// Elements of a block; the last one may be shorter.
    #[doc(hidden)]
    pub fn block_elements(&self) -> usize {
        let row = self.row_elements().max(1);
        row * (BLOCK_ELEMENTS / row).max(1)
    }

    fn blocks(&self) -> usize {
        self.elements().div_ceil(self.block_elements())
    }

    /// The elements of its block `index` in the flat buffer.
    fn block(&self, index: usize) -> Range<usize> {
        let (all, size) = (self.range(), self.block_elements());
        all.start + index * size..all.end.min(all.start + (index + 1) * size)
    }
}

impl Layout {
    /// Lays parameters out in the order given, whole.
    ///
    /// # Errors
    /// [`Error`]: a name used twice, or sizes beyond the address space.
    pub fn new(declarations: impl IntoIterator<Item = Declaration>) -> Result<Self, Error> {
        Self::in_lanes(declarations, 1)
    }

    /// Lays them out for tensor-parallel groups of `lanes` ranks.
    ///
    /// # Errors
    /// As [`Self::new`]; [`Error::Uneven`].
    pub fn in_lanes(
        declarations: impl IntoIterator<Item = Declaration>,
        lanes: usize,
    ) -> Result<Self, Error> {
        Self::in_batches(declarations, lanes, 1)
    }

    /// Lays them out for expert parallelism: all `lanes` divide the experts, and they form
    /// `batches` tensor-parallel groups, each of which divides the other parameters.
    #[doc(hidden)]
    pub fn in_batches(
        declarations: impl IntoIterator<Item = Declaration>,
        lanes: usize,
        batches: usize,
    ) -> Result<Self, Error> {
        let is_stack = |of: &Declaration| Moe::is_expert(&of.name) && of.split == Split::Rows;
        Self::build(declarations, (lanes, batches), is_stack)
    }

    /// [`Self::new`], where shards may cut between the rows of any stack of matrices.
    #[doc(hidden)]
    pub fn stacked(declarations: impl IntoIterator<Item = Declaration>) -> Result<Self, Error> {
        Self::build(declarations, (1, 1), |of| !of.shape.contains(&0))
    }

    fn build(
        declarations: impl IntoIterator<Item = Declaration>,
        (lanes, batches): (usize, usize),
        is_stack: fn(&Declaration) -> bool,
    ) -> Result<Self, Error> {
        let declarations: Vec<_> = declarations.into_iter().collect();
        let mut names = std::collections::HashSet::new();
        if let Some(twice) = declarations.iter().find(|param| !names.insert(&param.name)) {
            return Err(Error::Duplicate(twice.name.clone()));
        }
        for Declaration { name, shape, split, tied, .. } in &declarations {
            let is = |to: &String| {
                let fits = |other: &Declaration| {
                    (&other.name, &other.shape, other.split) == (to, shape, *split)
                        && other.tied.is_none()
                };
                declarations.iter().any(fits)
            };
            if let Some(to) = tied.as_ref().filter(|to| !is(to)) {
                return Err(Error::Tied { name: name.clone(), to: to.clone() });
            }
        }
        let mut layout = Self { params: Vec::new(), elements: 0, blocks: 0, lanes, batches };
        for lane in 0..lanes {
            for (index, declaration) in declarations.iter().enumerate() {
                let Declaration { name, shape, .. } = declaration;
                let lanes = if Moe::is_expert(name) { lanes } else { lanes / batches };
                let Some(part) = divide(declaration, is_stack(declaration), lane, lanes) else {
                    return Err(Error::Uneven { name: name.clone(), shape: shape.clone(), lanes });
                };
                if layout.place(index, part).is_none() {
                    return Err(Error::TooLarge { name: name.clone(), shape: shape.clone() });
                }
            }
        }
        Ok(layout)
    }

    fn place(&mut self, index: usize, part: Param) -> Option<()> {
        let product = |product: usize, size: &usize| product.checked_mul(*size);
        // The first lane has the largest part, and every lane has room for that.
        let largest = if part.lane == 0 { &part } else { &self.params[index] };
        let elements = largest.shape.iter().try_fold(1usize, product)?;
        let end = self.elements.checked_add(elements)?.checked_next_multiple_of(LINE)?;
        end.checked_mul(size_of::<f32>())?;
        let param = Param { offset: self.elements, first_block: self.blocks, ..part };
        self.blocks = self.blocks.checked_add(u32::try_from(param.blocks()).ok()?)?;
        self.elements = end;
        self.params.push(param);
        Some(())
    }

    /// Marks the expert biases.
    #[doc(hidden)]
    pub fn with_balance_step(mut self, step: Option<f64>) -> Self {
        for param in self.params.iter_mut().filter(|param| Moe::is_balance_bias(&param.name)) {
            param.balance_step = step.map(|step| step as f32);
        }
        self
    }

    /// Number of lanes.
    #[must_use]
    pub fn lanes(&self) -> usize {
        self.lanes
    }

    /// Number of tensor-parallel groups; see [`Self::in_batches`].
    #[doc(hidden)]
    #[must_use]
    pub fn batches(&self) -> usize {
        self.batches
    }

    /// The parameters of a lane, in declared order.
    ///
    /// # Panics
    /// When there is no such lane.
    #[must_use]
    pub fn lane(&self, lane: usize) -> &[Param] {
        let each = self.params.len() / self.lanes;
        &self.params[lane * each..(lane + 1) * each]
    }

    /// Length of a lane in the flat buffer.
    #[must_use]
    pub fn lane_elements(&self) -> usize {
        self.elements / self.lanes
    }

    /// The elements of a whole parameter, the `index`-th declared, in C order.
    pub fn whole(&self, index: usize) -> impl Iterator<Item = Range<usize>> {
        let parts = (0..self.lanes).map(move |lane| &self.lane(lane)[index]);
        let parts: Vec<&Param> = parts.filter(|part| !part.is_lane_copy()).collect();
        // Parts of rows lie one behind the other, parts of columns in each row.
        let rows = if parts[0].split == Split::Columns { parts[0].rows() } else { 1 };
        (0..rows).flat_map(move |row| {
            let run = move |part: &&Param| {
                let length = part.elements() / rows;
                part.offset + row * length..part.offset + (row + 1) * length
            };
            parts.iter().map(run).collect::<Vec<_>>()
        })
    }

    /// The places of a lane that are tied to each other.
    #[doc(hidden)]
    pub fn ties(&self, lane: usize) -> Vec<(Range<usize>, Range<usize>)> {
        let params = self.lane(lane);
        let place = |name: &str| params.iter().find(|param| param.name == name).map(Param::range);
        let tied =
            params.iter().filter_map(|param| Some((place(param.tied.as_ref()?)?, param.range())));
        tied.collect()
    }

    /// The parameters of all lanes, in the order of the buffer.
    #[must_use]
    pub fn params(&self) -> &[Param] {
        &self.params
    }

    /// The parameter of a name, in the first lane.
    #[must_use]
    pub fn param(&self, name: &str) -> Option<&Param> {
        self.params.iter().find(|param| param.name == name)
    }

    /// Length of the flat buffer, padding included.
    #[must_use]
    pub fn elements(&self) -> usize {
        self.elements
    }

    /// Number of parameters of the model in the sense of its size: elements
    /// without padding.
    #[must_use]
    pub fn parameter_count(&self) -> usize {
        let own = self.lane(0).iter().filter(|param| !param.is_copy());
        own.map(|param| param.whole.iter().product::<usize>()).sum()
    }

    /// Number of norm blocks: the leaves of the norm tree.
    #[must_use]
    pub fn blocks(&self) -> u32 {
        self.blocks
    }

    /// A zeroed buffer of this layout.
    #[must_use]
    pub fn buffer(&self) -> AlignedBuffer {
        AlignedBuffer::zeroed(self.elements)
    }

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

    /// Where the cut of `rank` begins, among those of [`Self::cut`].
    pub(crate) fn bound(&self, range: &Range<usize>, ranks: usize, rank: usize) -> usize {
        // 128 bits: elements times ranks may not fit 64.
        let ideal = (range.len() as u128 * rank as u128 / ranks as u128) as usize;
        match rank {
            0 => range.start,
            rank if rank == ranks => range.end,
            _ => self.nearest_boundary(range.start + ideal).clamp(range.start, range.end),
        }
    }

    /// The boxes of parameters within a range, in the order of the buffer;
    /// padding is in none of them.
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

    /// The blocks of a range, as indices over the whole layout.
    ///
    /// # Panics
    /// When the range cuts a block in two; those of [`Self::cuts`] do not.
    #[must_use]
    pub fn blocks_of(&self, range: &Range<usize>) -> Range<u32> {
        self.first_block_from(range.start)..self.first_block_from(range.end)
    }

    /// The elements of a block in the flat buffer.
    ///
    /// # Panics
    /// When there is no such block.
    #[must_use]
    pub fn block(&self, block: u32) -> Range<usize> {
        let param = self.param_of(block);
        param.block((block - param.first_block) as usize)
    }

    /// Whether a block's values are counted in another lane already.
    ///
    /// # Panics
    /// When there is no such block.
    #[must_use]
    pub fn is_copy(&self, block: u32) -> bool {
        self.param_of(block).is_copy()
    }

    pub(crate) fn param_of(&self, block: u32) -> &Param {
        assert!(block < self.blocks, "block {block} of {}", self.blocks);
        &self.params[self.params.partition_point(|p| p.first_block <= block) - 1]
    }

    /// The first block that starts at or after an element.
    fn first_block_from(&self, element: usize) -> u32 {
        let next = self.params.partition_point(|param| param.offset < element);
        let Some(param) = next.checked_sub(1).map(|index| &self.params[index]) else { return 0 };
        let within = element - param.offset;
        if within >= param.elements() {
            return param.first_block + param.blocks() as u32;
        }
        assert!(within.is_multiple_of(param.block_elements()), "{element} is within a block");
        param.first_block + (within / param.block_elements()) as u32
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

/// A lane's part of a parameter, without a place yet. None where lanes do not divide it.
fn divide(declaration: &Declaration, is_stack: bool, lane: usize, lanes: usize) -> Option<Param> {
    let Declaration { name, shape, split, initial, decay, tied } = declaration.clone();
    let (experts, shape) = match shape[..] {
        [experts, rows, columns] if is_stack => {
            (Some(experts), vec![experts.checked_mul(rows)?, columns])
        }
        _ => (None, shape),
    };
    let (mut part, mut origin) = (shape.clone(), vec![0; shape.len()]);
    let dimension = match split {
        Split::Copied => None,
        Split::Rows => Some(0),
        Split::Columns => Some(1),
    };
    if let Some(dimension) = dimension.filter(|_| lanes > 1) {
        let size = *part.get(dimension)?;
        let may_be_uneven = split == Split::Rows && !Moe::is_expert(&name) && size > lanes;
        if !(may_be_uneven || size.is_multiple_of(lanes)) {
            return None;
        }
        let own = part_of(size, lane % lanes, lanes);
        (origin[dimension], part[dimension]) = (own.start, own.len());
    }
    Some(Param {
        name,
        shape: part,
        whole: shape,
        origin,
        split,
        lane,
        offset: 0,
        initial,
        decay,
        tied,
        parts: if split == Split::Copied { 1 } else { lanes },
        first_block: 0,
        experts,
        balance_step: None,
    })
}

/// The `index`-th of `parts` consecutive parts of `0..size`. The first ones take the remainder.
#[doc(hidden)]
#[must_use]
pub fn part_of(size: usize, index: usize, parts: usize) -> Range<usize> {
    let start = |index: usize| size / parts * index + index.min(size % parts);
    start(index)..start(index + 1)
}

fn intersection(a: &Range<usize>, b: &Range<usize>) -> Range<usize> {
    let start = a.start.max(b.start);
    start..a.end.min(b.end).max(start)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn layout(shapes: &[&[usize]]) -> Layout {
        let declare = |(i, shape): (usize, &&[usize])| {
            Declaration::new(&format!("p{i}"), shape, Split::Rows, Initial::Zeros)
        };
        Layout::new(shapes.iter().enumerate().map(declare)).expect("distinct names")
    }

    #[track_caller]
    fn check(layout: &Layout, ranks: usize) {
        let cuts = layout.cuts(ranks);
        assert_eq!(cuts.len(), ranks);
        assert_eq!((cuts[0].start, cuts[ranks - 1].end), (0, layout.elements()));
        assert!(cuts.windows(2).all(|pair| pair[0].end == pair[1].start), "{cuts:?}");
        // Every row of every parameter is in exactly one box, in order.
        let mut rows = vec![0; layout.params().len()];
        for slice in cuts.iter().flat_map(|cut| layout.slices(cut)) {
            let param = &layout.params()[slice.param];
            assert_eq!(slice.rows.start, rows[slice.param], "{cuts:?}");
            rows[slice.param] = slice.rows.end;
            assert_eq!(
                slice.elements,
                param.offset + slice.rows.start * param.row_elements()
                    ..param.offset + slice.rows.end * param.row_elements()
            );
        }
        for (param, rows) in layout.params().iter().zip(rows) {
            assert_eq!(rows, if param.elements() == 0 { 0 } else { param.rows() });
        }
        // Every block is in exactly one cut, in order.
        let mut next = 0;
        for cut in &cuts {
            let blocks = layout.blocks_of(cut);
            assert_eq!(blocks.start, next);
            next = blocks.end;
            for block in blocks {
                let block = layout.block(block);
                assert!(cut.start <= block.start && block.end <= cut.end && !block.is_empty());
            }
        }
        assert_eq!(next, layout.blocks());
    }

    #[test]
    fn parameters_are_aligned_and_padding_is_nobodys() {
        let layout = layout(&[&[3, 5], &[], &[0, 7], &[17], &[2, 2, 4]]);
        let offsets: Vec<_> = layout.params().iter().map(|p| p.offset).collect();
        assert_eq!(offsets, [0, 16, 32, 32, 64]);
        assert_eq!((layout.elements(), layout.parameter_count(), layout.blocks()), (80, 49, 4));
        check(&layout, 1);
    }

    #[test]
    fn cuts_are_even_up_to_a_block() {
        let layout = layout(&[&[256, 128], &[512, 128], &[128], &[128, 512], &[256, 128]]);
        for ranks in 1..=64 {
            check(&layout, ranks);
            for cut in layout.cuts(ranks) {
                let (length, even) = (cut.len() as i64, (layout.elements() / ranks) as i64);
                assert!((length - even).abs() <= BLOCK_ELEMENTS as i64, "{ranks} ranks: {cut:?}");
            }
        }
        assert_eq!(layout.param("p2").map(|p| p.offset), Some(256 * 128 + 512 * 128));
        assert_eq!(layout.param("p9"), None);
    }

    /// Every lane has the same places, and together they are every parameter once.
    #[test]
    fn lanes_divide_every_parameter() {
        let declare = |name: &str, shape: &[usize], split| {
            Declaration::new(name, shape, split, Initial::Zeros)
        };
        let all = [
            declare("rows", &[7, 5], Split::Rows),
            declare("columns", &[4, 9], Split::Columns),
            declare("copied", &[7], Split::Copied),
        ];
        let layout = Layout::in_lanes(all.clone(), 3).expect("divisible");
        check(&layout, 5);
        assert_eq!(layout.parameter_count(), 35 + 36 + 7);
        let columns = &layout.lane(1)[1];
        assert_eq!((&columns.shape[..], &columns.origin[..]), (&[4, 3][..], &[0, 3][..]));
        for (index, param) in layout.lane(0).iter().enumerate() {
            let mut places = vec![usize::MAX; param.whole.iter().product()];
            for lane in (0..3).rev() {
                let part = &layout.lane(lane)[index];
                assert_eq!(part.offset, param.offset + lane * layout.lane_elements());
                for (elements, first) in part.runs(0..part.rows()) {
                    for (at, element) in elements.enumerate() {
                        places[first + at] = element;
                    }
                }
            }
            let whole: Vec<usize> = layout.whole(index).flatten().collect();
            assert_eq!(whole, places, "{}", param.name);
        }
        let uneven = Layout::in_lanes(all, 4);
        assert!(matches!(uneven, Err(Error::Uneven { lanes: 4, .. })), "{uneven:?}");
    }

    /// Ranks of a tensor-parallel group all-reduce the replicated elements of their shards.
    #[test]
    fn lanes_with_unequal_rows_are_cut_at_the_same_places() {
        let all = [("vocabulary", 7, Split::Rows), ("norm", 2, Split::Copied)].map(
            |(name, rows, split)| {
                Declaration::new(name, &[rows, BLOCK_ELEMENTS], split, Initial::Zeros)
            },
        );
        let layout = Layout::in_lanes(all, 2).expect("more rows than lanes");
        assert_eq!([0, 1].map(|lane| layout.lane(lane)[0].rows()), [4, 3]);
        let length = layout.lane_elements();
        for ranks in 1..=16 {
            check(&layout, ranks);
            let shifted = |cut: Range<usize>| cut.start + length..cut.end + length;
            let first = Vec::from_iter(layout.cut(&(0..length), ranks).into_iter().map(shifted));
            assert_eq!(layout.cut(&(length..2 * length), ranks), first);
        }
    }

    #[test]
    fn long_rows_stay_whole() {
        check(&layout(&[&[3, 10_000], &[5, 4095], &[7, 4097]]), 4);
    }

    proptest! {
        #[test]
        fn every_cut_is_made_of_boxes_and_blocks(
            shapes in prop::collection::vec(prop::collection::vec(0usize..90, 0..3), 0..12),
            ranks in 1usize..40,
        ) {
            check(&layout(&shapes.iter().map(Vec::as_slice).collect::<Vec<_>>()), ranks);
        }
    }

    #[test]
    fn models_without_a_layout_are_refused() {
        let declare = |name: &str, shape: &[usize]| {
            Declaration::new(name, shape, Split::Copied, Initial::Zeros)
        };
        let twice = Layout::new([declare("w", &[2]), declare("w", &[2])]);
        assert_eq!(twice, Err(Error::Duplicate("w".into())));
        let huge = Layout::new([declare("w", &[usize::MAX, 2])]);
        assert!(matches!(huge, Err(Error::TooLarge { .. })));
        let many = Layout::new([declare("w", &[usize::MAX / 8])]);
        assert!(matches!(many, Err(Error::TooLarge { .. })), "blocks are counted in 32 bits");
        let tied = Declaration { tied: Some("w".into()), ..declare("v", &[2]) };
        let loose = Layout::new([declare("w", &[3]), tied]);
        assert_eq!(loose, Err(Error::Tied { name: "v".into(), to: "w".into() }));
    }

    #[test]
    fn tied_parameters_count_once() {
        let whole = Declaration::new("whole", &[6, 5], Split::Rows, Initial::Zeros);
        let tied = Declaration { name: "tied".into(), tied: Some("whole".into()), ..whole.clone() };
        let layout = Layout::in_lanes([whole, tied], 2).expect("divisible");
        check(&layout, 3);
        assert_eq!((layout.parameter_count(), layout.lane(1)[1].key()), (30, "whole"));
        assert_eq!(layout.ties(1), [(32..47, 48..63)]);
        assert_eq!(layout.whole(1).flatten().count(), 30);
    }
}
