//! Spreads the engine's own CPU kernels over as many threads as libtorch uses.

/// Less work than this, in elements, is not worth waking a thread.
const GRAIN: usize = 1 << 16;

/// How many items each thread takes, out of `count` items of `elements` elements each.
pub(crate) fn part_len(count: usize, elements: usize) -> usize {
    count.div_ceil(tch::get_num_threads().max(1) as usize).max(GRAIN.div_ceil(elements.max(1)))
}
