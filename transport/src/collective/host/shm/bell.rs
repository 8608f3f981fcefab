//! How a rank sleeps until a peer has done something in shared memory, and why
//! nobody sleeps through it.
//!
//! The sleeper says so, looks once more, and sleeps in `poll` on an event file
//! among its sockets. A peer first changes the shared memory and then looks
//! whether somebody sleeps. Of the two looks one sees the other's mark, since a
//! full fence lies between each mark and look.

use std::sync::atomic::{AtomicU64, Ordering, fence};

/// A word that one rank writes and others read. Loads acquire and stores release.
pub(crate) trait Mark {
    fn load(&self) -> u64;
    fn store(&self, value: u64);
    fn swap(&self, value: u64) -> u64;
    fn fence();
}

/// Says that this rank is about to sleep. It looks for work after this, and
/// sleeps only if there is none.
pub(super) fn drowse<M: Mark>(mark: &M) {
    mark.store(1);
    M::fence();
}

/// After work was made: whether its rank has to be woken. Only one peer does.
pub(super) fn must_ring<M: Mark>(mark: &M) -> bool {
    M::fence();
    mark.load() == 1 && mark.swap(0) == 1
}

/// Says that this rank has come to a meeting, after all that it did before. Whether
/// it is the last: then it wakes those that wait. Of two that come at the same time
/// both may be.
pub(crate) fn come<'a, M: Mark + 'a>(
    own: &M,
    mut others: impl Iterator<Item = &'a M>,
    meeting: u64,
) -> bool {
    own.store(meeting);
    M::fence();
    others.all(|other| other.load() == meeting)
}

/// Awake again.
pub(super) fn rouse<M: Mark>(mark: &M) {
    mark.store(0);
}

impl Mark for AtomicU64 {
    fn load(&self) -> u64 {
        AtomicU64::load(self, Ordering::Acquire)
    }

    fn store(&self, value: u64) {
        AtomicU64::store(self, value, Ordering::Release);
    }

    fn swap(&self, value: u64) -> u64 {
        AtomicU64::swap(self, value, Ordering::Relaxed)
    }

    fn fence() {
        fence(Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use loom::sync::{Arc, atomic};

    use super::*;

    impl Mark for Arc<atomic::AtomicU64> {
        fn load(&self) -> u64 {
            atomic::AtomicU64::load(self, Ordering::Acquire)
        }

        fn store(&self, value: u64) {
            atomic::AtomicU64::store(self, value, Ordering::Release);
        }

        fn swap(&self, value: u64) -> u64 {
            atomic::AtomicU64::swap(self, value, Ordering::Relaxed)
        }

        fn fence() {
            atomic::fence(Ordering::SeqCst);
        }
    }

    #[test]
    fn nobody_sleeps_through_work() {
        loom::model(|| {
            let mark = Arc::new(atomic::AtomicU64::new(0));
            let work = Arc::new(atomic::AtomicU64::new(0));
            let peer = {
                let (mark, work) = (Arc::clone(&mark), Arc::clone(&work));
                loom::thread::spawn(move || {
                    atomic::AtomicU64::store(&work, 1, Ordering::Release);
                    must_ring(&mark)
                })
            };
            drowse(&mark);
            let sleeps = atomic::AtomicU64::load(&work, Ordering::Acquire) == 0;
            let rang = peer.join().unwrap();
            assert!(!sleeps || rang, "asleep, with work, and nobody rang");
        });
    }

    #[test]
    fn nobody_sleeps_through_the_last_arrival() {
        check_last_arrival(Some(3));
    }

    #[test]
    #[ignore = "campaign: any number of preemptions"]
    fn campaign_nobody_sleeps_through_the_last_arrival() {
        check_last_arrival(None);
    }

    fn check_last_arrival(preemptions: Option<usize>) {
        let mut model = loom::model::Builder::new();
        model.preemption_bound = preemptions;
        model.check(|| {
            let [mark, one, two] = [(); 3].map(|()| Arc::new(atomic::AtomicU64::new(0)));
            let arrive = |own: &Arc<atomic::AtomicU64>, other: &Arc<atomic::AtomicU64>| {
                let (mark, own, other) = (Arc::clone(&mark), Arc::clone(own), Arc::clone(other));
                loom::thread::spawn(move || {
                    come(&own, std::iter::once(&other), 1) && must_ring(&mark)
                })
            };
            let peers = [arrive(&one, &two), arrive(&two, &one)];
            drowse(&mark);
            let sleeps = [&one, &two].into_iter().any(|word| Mark::load(word) != 1);
            let rang = peers.map(|peer| peer.join().unwrap());
            assert!(!sleeps || rang.contains(&true), "asleep, all are there, and nobody rang");
        });
    }
}
