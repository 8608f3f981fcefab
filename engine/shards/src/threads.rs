//! A parallel loop for CPU kernels, on rayon's thread pool.

/// Runs all parts at once, the first one on this thread.
pub fn for_each<T: Send>(parts: impl Iterator<Item = T>, work: impl Fn(T) + Sync) {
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
