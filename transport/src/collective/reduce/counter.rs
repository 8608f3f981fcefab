//! The tree sum of leaves that come one after the other in index order, by one
//! binary counter: at most 1 + log₂ M buffers are in memory.

use std::ops::Range;

use job_types::shares::cover;

use super::tree::add_assign;
use crate::collective::{Error, View, ViewMut, nccl::Sums};

/// A running sum in tree order (TRAJ-1) of the leaves `0..next()` of `total`, in
/// the memory of the host, or of a GPU when [`Gpu::counter`](crate::collective::Gpu::counter)
/// made it.
#[derive(Debug)]
pub struct Counter {
    total: u32,
    next: u32,
    length: usize,
    levels: Levels,
}

/// The partial sums of the leaves so far, in index order.
#[derive(Debug)]
enum Levels {
    Host { sums: Vec<Vec<f32>> },
    Cuda(Sums),
}

impl Counter {
    /// For the sum of `total` leaves of `length` elements, in host memory.
    #[must_use]
    pub fn new(total: u32, length: usize) -> Self {
        let levels = Levels::Host { sums: Vec::new() };
        Self { total, next: 0, length, levels }
    }

    /// The same in the memory of a GPU.
    pub(crate) fn on_device(total: u32, length: usize, sums: Sums) -> Self {
        Self { total, next: 0, length, levels: Levels::Cuda(sums) }
    }

    /// The leaf that comes next.
    #[must_use]
    pub fn next(&self) -> u32 {
        self.next
    }

    /// Number of leaves.
    #[must_use]
    pub fn total(&self) -> u32 {
        self.total
    }

    /// Number of elements of each leaf.
    #[must_use]
    pub fn len(&self) -> usize {
        self.length
    }

    /// Whether leaves have no elements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Adds the next leaf, of `f32` and in the sum's kind of memory.
    ///
    /// # Errors
    /// [`Error::Refused`] after the last leaf, or when the leaf is another one.
    pub fn push<'a>(&mut self, leaf: impl Into<View<'a>>) -> Result<(), Error> {
        let leaf = leaf.into();
        if leaf.len() != self.length {
            let (has, needs) = (leaf.len(), self.length);
            return Err(Error::refused(format!("a leaf of {has} elements, the sum has {needs}")));
        }
        self.begin(1)?;
        match &mut self.levels {
            Levels::Host { .. } => self.add(0, 0..self.length, leaf.typed()?),
            Levels::Cuda(sums) => sums.push(Self::merges(self.next, self.total), leaf)?,
        }
        self.end(1);
        Ok(())
    }

    /// The sum of all leaves; the counter starts anew.
    ///
    /// # Errors
    /// [`Error::Refused`] while leaves are missing, or when the output is another one.
    pub fn finish<'a>(&mut self, out: impl Into<ViewMut<'a>>) -> Result<(), Error> {
        let (Self { total, next, length, .. }, out) = (&*self, out.into());
        if next != total || *total == 0 {
            return Err(Error::refused(format!("the sum has {next} of {total} leaves")));
        }
        if out.len() != *length {
            return Err(Error::refused(format!("{} elements for a sum of {length}", out.len())));
        }
        match &mut self.levels {
            Levels::Host { sums } => out.typed()?.copy_from_slice(&sums[0]),
            Levels::Cuda(sums) => sums.finish(out)?,
        }
        self.next = 0;
        Ok(())
    }

    /// The levels that a leaf is merged with, from the last to the first. The result goes
    /// to the start of the range, also if the range is empty.
    pub(crate) fn merges(leaf: u32, total: u32) -> Range<usize> {
        let mut counter = job_types::tree::Counter::new(total);
        for node in cover(0..leaf, total) {
            counter.push(node.range(total), (), |(), ()| ());
        }
        let before = counter.held().len();
        counter.push(leaf..leaf + 1, (), |(), ()| ());
        counter.held().len() - 1..before
    }

    /// Makes room for so many leaves that are going to be added part by part.
    pub(crate) fn begin(&mut self, leaves: u32) -> Result<(), Error> {
        let after = self.next.checked_add(leaves).filter(|after| *after <= self.total);
        let Some(after) = after else {
            let Self { total, next, .. } = self;
            return Err(Error::refused(format!("{leaves} leaves after {next} of {total}")));
        };
        let levels = (u32::BITS - after.leading_zeros()) as usize;
        match &mut self.levels {
            Levels::Host { sums, .. } => {
                while sums.len() < levels {
                    sums.push(vec![0.0; self.length]);
                }
                Ok(())
            }
            Levels::Cuda(sums) => sums.reserve(levels, self.length),
        }
    }

    /// Adds a range of elements of leaf `next() + index`, of host memory. Each range
    /// gets all leaves in order; the order of ranges is free.
    pub(crate) fn add(&mut self, index: u32, range: Range<usize>, leaf: &[f32]) {
        let Levels::Host { sums } = &mut self.levels else { return };
        let levels = Self::merges(self.next + index, self.total);
        if levels.is_empty() {
            // The first leaf is moved, not added to zeros.
            return sums[levels.start][range].copy_from_slice(leaf);
        }
        let mut right = leaf;
        for sum in sums[levels].iter_mut().rev() {
            let left = &mut sum[range.clone()];
            add_assign(left, right);
            right = left;
        }
    }

    /// The levels, where they are in the memory of a GPU.
    pub(crate) fn device(&mut self) -> Option<&mut Sums> {
        match &mut self.levels {
            Levels::Host { .. } => None,
            Levels::Cuda(sums) => Some(sums),
        }
    }

    /// So many leaves are in, every range of them.
    pub(crate) fn end(&mut self, leaves: u32) {
        self.next += leaves;
    }
}

#[cfg(test)]
mod tests {
    use job_types::shares::TreeNode;

    use super::*;

    fn leaf(index: u32, length: usize) -> Vec<f32> {
        let value = |at| (f64::from(index + 1) * 0.7 + f64::from(at) * 0.3).sin() as f32;
        (0..length as u32).map(value).collect()
    }

    #[test]
    fn the_counter_is_the_tree_for_any_number_of_leaves() {
        for total in 1..=40 {
            for length in [0, 1, 4099] {
                let leaves: Vec<_> = (0..total).map(|index| leaf(index, length)).collect();
                let nodes: Vec<_> = leaves
                    .iter()
                    .enumerate()
                    .map(|(i, leaf)| (TreeNode { level: 0, index: i as u32 }, leaf.as_slice()))
                    .collect();
                let mut expected = vec![0.0; length];
                crate::collective::tree::combine(total, &nodes, &mut expected).unwrap();
                let mut counter = Counter::new(total, length);
                // Twice: it starts anew.
                for _ in 0..2 {
                    leaves.iter().for_each(|leaf| counter.push(leaf).unwrap());
                    let mut sum = vec![f32::NAN; length];
                    counter.finish(&mut sum).unwrap();
                    let bits =
                        |values: &[f32]| values.iter().map(|v| v.to_bits()).collect::<Vec<_>>();
                    assert_eq!(bits(&sum), bits(&expected), "{total} leaves of {length}");
                }
            }
        }
    }

    #[test]
    fn leaves_beyond_or_missing_are_refused() {
        let mut counter = Counter::new(2, 1);
        counter.push(&[-0.0_f32]).unwrap();
        assert!(counter.finish(&mut [0.0_f32]).is_err());
        assert!(counter.push(&[1.0_f32, 2.0]).is_err());
        assert!(counter.push(&[1.0_f64]).is_err());
        counter.push(&[-0.0_f32]).unwrap();
        assert!(counter.push(&[1.0_f32]).is_err());
        let mut sum = [1.0_f32];
        counter.finish(&mut sum).unwrap();
        assert_eq!(sum[0].to_bits(), (-0.0_f32).to_bits());
    }
}
