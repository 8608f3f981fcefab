//! Norm blocks: fixed runs of a parameter's rows, which shards never split. The gradient norm adds
//! their sums of squares in a fixed tree, so it does not depend on the sharding.

use std::ops::Range;

use super::{Layout, Param};

/// The target size of a block: 16 KiB of f32. That is fine enough to shard a model of a million
/// parameters, and gives 10⁸ blocks for one of 4·10¹¹.
pub const BLOCK_ELEMENTS: usize = 4096;

impl Layout {
    /// Number of norm blocks: the leaves of the norm tree.
    #[must_use]
    pub fn blocks(&self) -> u32 {
        self.blocks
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

    /// Whether a block duplicates another lane's or a tied parameter's, and is counted there.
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
}
