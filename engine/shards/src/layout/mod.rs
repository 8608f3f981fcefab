//! Where every parameter lives in one flat f32 buffer, how that buffer is cut
//! into shards, and the fixed blocks over which gradient norms are summed.
//!
//! A [`Layout`] depends only on the model and the tensor-parallel degree, never on the rest of the
//! mesh (TRAJ-1). The buffer is a sequence of *lanes*, one for each tensor-parallel rank. Each lane
//! has a contiguous part of every parameter, as its [`Split`] says, at the same offset. A [`Param`]
//! locates that part in the whole parameter, for digests and checkpoints. If the lanes do not
//! divide a parameter's rows, as with a vocabulary, the last ones have one row of padding.
//!
//! Weights, gradients and both moments are buffers of the same layout. Parameters start
//! at 64-byte boundaries, because a matrix product may take another path on
//! other alignments; the padding between them holds zeros, has zero gradient and
//! zero updates, and belongs to no block.
//!
//! A *block* is a fixed number of whole rows of one parameter, counted from the parameter's start
//! ([`BLOCK_ELEMENTS`] elements or one row, whichever is more). Shards end at block boundaries, so
//! a shard has whole rows of each parameter, as checkpoints require (CKPT-2).

mod blocks;
pub mod build;
mod cuts;
pub mod lanes;
mod param;
#[cfg(test)]
mod tests;

use std::ops::Range;

use layouts::model::Split;

pub use self::{blocks::BLOCK_ELEMENTS, build::Error, cuts::Slice, param::Param};
pub use crate::aligned::AlignedBuffer;

/// The parameters of a model in one flat buffer.
#[derive(Clone, Debug, PartialEq)]
pub struct Layout {
    params: Vec<Param>,
    elements: usize,
    blocks: u32,
    lanes: usize,
    batches: usize,
}

impl Layout {
    /// Number of lanes.
    #[must_use]
    pub fn lanes(&self) -> usize {
        self.lanes
    }

    /// Number of tensor-parallel groups; see [`crate::layout::build::expert_parallel_layout`].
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
        let per_lane = self.params.len() / self.lanes;
        &self.params[lane * per_lane..(lane + 1) * per_lane]
    }

    /// Length of a lane in the flat buffer.
    #[must_use]
    pub fn lane_elements(&self) -> usize {
        self.elements / self.lanes
    }

    /// The buffer ranges that make up the whole `index`-th declared parameter, in C order.
    pub fn whole(&self, index: usize) -> impl Iterator<Item = Range<usize>> {
        let parts = (0..self.lanes).map(move |lane| &self.lane(lane)[index]);
        let parts: Vec<&Param> = parts.filter(|part| !part.is_lane_copy()).collect();
        // Row-split parts follow each other, and column-split parts alternate within each row.
        let rows = if parts[0].split == Split::Columns { parts[0].rows() } else { 1 };
        (0..rows).flat_map(move |row| {
            let run = move |part: &&Param| {
                let length = part.elements() / rows;
                part.offset + row * length..part.offset + (row + 1) * length
            };
            parts.iter().map(run).collect::<Vec<_>>()
        })
    }

    /// For each tied parameter of a lane, the buffer range of its target and its own range.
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

    /// Finds a parameter by name, in the first lane.
    #[must_use]
    pub fn param(&self, name: &str) -> Option<&Param> {
        self.params.iter().find(|param| param.name == name)
    }

    /// Length of the flat buffer, padding included.
    #[must_use]
    pub fn elements(&self) -> usize {
        self.elements
    }

    /// The model's size: its number of weights, without padding and duplicates.
    #[must_use]
    pub fn parameter_count(&self) -> usize {
        let own = self.lane(0).iter().filter(|param| !param.is_copy());
        own.map(|param| param.whole.iter().product::<usize>()).sum()
    }

    /// A zeroed buffer of this layout.
    #[must_use]
    pub fn buffer(&self) -> AlignedBuffer {
        AlignedBuffer::zeroed(self.elements)
    }
}
