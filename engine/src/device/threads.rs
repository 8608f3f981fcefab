//! Spreads the engine's own CPU kernels over as many threads as libtorch uses.

/// Less work than this, in elements, is not worth waking a thread.
const GRAIN: usize = 1 << 16;

/// The length of the parts into which to divide `count` items of `elements` each.
pub(crate) fn part_len(count: usize, elements: usize) -> usize {
    count.div_ceil(tch::get_num_threads().max(1) as usize).max(GRAIN.div_ceil(elements.max(1)))
}

/// Runs all parts at once, the first one on this thread.
pub(crate) fn for_each<T: Send>(parts: impl Iterator<Item = T>, work: impl Fn(T) + Sync) {
    let (mut parts, work) = (parts.peekable(), &work);
    let Some(first) = parts.next() else { return };
    if parts.peek().is_none() {
        return work(first);
    }
    rayon::in_place_scope(|scope| {
        parts.for_each(|part| scope.spawn(move |_| work(part)));
        work(first);
    });
}
