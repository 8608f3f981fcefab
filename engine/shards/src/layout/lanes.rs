//! Index arithmetic for lanes. A lane is one tensor-parallel rank's part of the parameters.

use std::ops::Range;

use super::Layout;

/// The `index`-th of `parts` consecutive parts of `0..size`. The first ones take the remainder.
#[must_use]
pub fn part_of(size: usize, index: usize, parts: usize) -> Range<usize> {
    let start = |index: usize| size / parts * index + index.min(size % parts);
    start(index)..start(index + 1)
}

/// Under expert parallelism, each TP group repeats the *dense* (non-expert) parameters, and the
/// first group's lanes store their state. Returns the lane that stores it for `lane`.
#[must_use]
pub fn dense_lane(layout: &Layout, lane: usize) -> usize {
    lane % dense_lanes(layout)
}

pub(crate) fn dense_lanes(layout: &Layout) -> usize {
    match layout.batches {
        1 => 1,
        batches => layout.lanes / batches,
    }
}
