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

mod blocks;
pub(crate) mod build;
mod cuts;
pub(crate) mod lanes;
mod param;
#[cfg(test)]
mod tests;

use std::ops::Range;

pub use layouts::model::{Declaration, Initial, Split};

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

    /// Number of tensor-parallel groups; see [`crate::unstable::expert_parallel_layout`].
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

    /// A zeroed buffer of this layout.
    #[must_use]
    pub fn buffer(&self) -> AlignedBuffer {
        AlignedBuffer::zeroed(self.elements)
    }
}
