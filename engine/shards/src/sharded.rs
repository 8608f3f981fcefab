//! A rank's shard of one flat tensor: the master weights, an optimizer moment or the gradient.

use std::ops::Range;

use crate::{Buffer, Result, placement::Portion};

/// One buffer for each range of a [`Portion`], indexed by offsets in the whole flat tensor.
#[derive(Debug)]
pub struct Sharded<B> {
    portion: Portion,
    buffers: Vec<B>,
}

impl<B> Default for Sharded<B> {
    fn default() -> Self {
        Self { portion: Portion::default(), buffers: Vec::new() }
    }
}

impl<B: Buffer> Sharded<B> {
    /// Takes a buffer for each range.
    pub fn new(portion: Portion, buffers: Vec<B>) -> Self {
        assert!(portion.ranges().iter().map(Range::len).eq(buffers.iter().map(B::len)));
        Self { portion, buffers }
    }

    /// Zeroed memory.
    pub fn zeros(portion: &Portion, device: B::Device) -> Result<Self> {
        let Self { portion, buffers } = Self::empty(portion, device)?;
        let buffers = buffers.into_iter().map(B::zeroed).collect::<Result<_>>()?;
        Ok(Self { portion, buffers })
    }

    /// Uninitialized memory.
    pub fn empty(portion: &Portion, device: B::Device) -> Result<Self> {
        let empty = |range| B::for_range(range, device);
        let buffers = portion.ranges().iter().map(empty).collect::<Result<_>>()?;
        Ok(Self { portion: portion.clone(), buffers })
    }

    /// The ranges of the flat tensor that this shard holds.
    pub fn portion(&self) -> &Portion {
        &self.portion
    }

    /// The elements of `range`, without a copy.
    ///
    /// # Panics
    /// When `range` is not within one range of the portion.
    pub fn at(&self, range: &Range<usize>) -> Result<B> {
        let ranges = self.portion.ranges();
        let index = ranges.partition_point(|held| held.end < range.end);
        let start = ranges[index].start;
        self.buffers[index].slice(range.start - start..range.end - start)
    }

    /// [`Self::at`] for each range.
    pub fn select(&self, ranges: &[Range<usize>]) -> Result<Vec<B>> {
        ranges.iter().map(|range| self.at(range)).collect()
    }

    /// The buffers, one for each range of the portion.
    pub fn buffers(&self) -> &[B] {
        &self.buffers
    }

    /// The same elements on `device`. Those that are already there are shared, not copied.
    pub fn to_device(&self, device: B::Device) -> Result<Self> {
        let moved = |(range, buffer): (_, &B)| {
            if buffer.device() == device {
                return buffer.to_device(device);
            }
            let mut copy = B::for_range(range, device)?;
            copy.copy_from(buffer).map(|()| copy)
        };
        let buffers =
            self.portion.ranges().iter().zip(&self.buffers).map(moved).collect::<Result<_>>()?;
        Ok(Self { portion: self.portion.clone(), buffers })
    }

    /// Copies the elements that `other` has in common with this shard.
    pub fn copy_from(&mut self, other: &Self) -> Result<()> {
        let common = self.portion.intersection(&other.portion);
        common.ranges().iter().try_for_each(|range| self.at(range)?.copy_from(&other.at(range)?))
    }
}
