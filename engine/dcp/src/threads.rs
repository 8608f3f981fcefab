//! Work that several threads share.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use parking_lot::Mutex;

use crate::{
    error::Error,
    storage::{Dir, is_url},
};

/// A file system opens so many files sooner than threads start.
const FEW_FILES: usize = 16;

/// Runs `work` on every item, on several threads when there are several items, and on fewer
/// where the system has none left. The first error ends it.
pub(crate) fn in_parallel<T: Send>(
    threads: usize,
    items: Vec<T>,
    work: impl Fn(T) -> Result<(), Error> + Sync,
) -> Result<(), Error> {
    if threads.min(items.len()) <= 1 {
        return items.into_iter().try_for_each(work);
    }
    let threads = threads.min(items.len());
    let (queue, failed) = (Mutex::new(items.into_iter()), AtomicBool::new(false));
    let take = || queue.lock().next();
    let serve = || {
        while !failed.load(Ordering::Relaxed) {
            let Some(item) = take() else { break };
            work(item).inspect_err(|_| failed.store(true, Ordering::Relaxed))?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let start = |_| thread::Builder::new().spawn_scoped(scope, serve).ok();
        let others: Vec<_> = (1..threads).map_while(start).collect();
        let mut done = serve();
        for other in others {
            let other = other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            done = done.and(other);
        }
        done
    })
}

/// Gives `consume` the results of `work` in the order of the items. Up to `threads` of them are
/// being computed or waiting.
pub(crate) fn in_order<I: Clone + Send, T: Send, R>(
    threads: usize,
    items: impl Iterator<Item = I>,
    work: impl Fn(I) -> T + Sync,
    consume: impl FnOnce(&mut dyn Iterator<Item = T>) -> R,
) -> R {
    if threads <= 1 {
        return consume(&mut items.map(work));
    }
    let (mut items, work) = (items.fuse(), &work);
    thread::scope(|scope| {
        let start = |item: I| {
            let copy = item.clone();
            thread::Builder::new().spawn_scoped(scope, move || work(copy)).map_err(|_| item)
        };
        let mut running = VecDeque::new();
        consume(&mut std::iter::from_fn(|| {
            running.extend(items.by_ref().take(threads - running.len()).map(start));
            Some(match running.pop_front()? {
                Ok(other) => other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                // The system has no thread left.
                Err(item) => work(item),
            })
        }))
    })
}

/// Looks up many files of a folder at once. The error is that of the first item that has one.
pub(crate) fn look_up<I: Clone + Send, T: Send>(
    dir: &Dir,
    items: Vec<I>,
    work: impl Fn(I) -> Result<T, Error> + Sync,
) -> Result<Vec<T>, Error> {
    let is_slow = items.len() > FEW_FILES || is_url(&dir.path());
    let threads = if is_slow { dir.storage().parallelism().min(items.len()) } else { 1 };
    in_order(threads, items.into_iter(), work, |results| results.collect())
}

/// Threads that are worth starting for a local disk.
pub(crate) fn cores() -> usize {
    thread::available_parallelism().map_or(1, std::num::NonZero::get).min(16)
}
