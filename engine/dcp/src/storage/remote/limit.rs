//! How long the bytes of a request to an object store may stand still.
//!
//! A store answers a few requests very late or never, but answers their retries at once. So an
//! attempt is cancelled once it has been silent several times as long as recent ones. Each retry
//! gets twice the time, so a store that has become slow is not taken for a broken one.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use object_store::PutPayload;

/// For a request that transfers next to nothing.
pub(super) const SHORT: Limit = Limit::new(Class::Small, 2, 10);
/// For a page of a listing.
pub(super) const LISTING: Limit = Limit::new(Class::Listing, 5, 120);
/// For the completion of an upload, whose time depends on the number of parts.
pub(super) const COMPLETION: Limit = Limit::new(Class::Listing, 30, 120);

/// The timeout until a request of the same class has been timed.
const INITIAL: Duration = Duration::from_secs(10);
/// A store answers a request of up to this many bytes as soon as an empty one.
const SMALL: usize = 1 << 20;
/// An attempt times out after this multiple of the upper quartile of recent attempts' silences.
const FACTOR: u32 = 4;
const RECENT: usize = 16;

/// The time limits of one kind of request.
pub(super) struct Limit {
    class: Class,
    /// No attempt is cancelled after a shorter silence.
    shortest: Duration,
    /// An attempt that is silent for this long has failed.
    pub(super) longest: Duration,
    /// What an upload sends.
    pub(super) payload: Option<PutPayload>,
}

/// Requests that a store takes about the same time to answer.
#[derive(Clone, Copy)]
enum Class {
    Small,
    Listing,
    Download,
    Upload,
}

impl Limit {
    const fn new(class: Class, shortest: u64, longest: u64) -> Self {
        let (shortest, longest) = (Duration::from_secs(shortest), Duration::from_secs(longest));
        Self { class, shortest, longest, payload: None }
    }

    pub(super) fn of_download(bytes: usize) -> Self {
        if bytes <= SMALL { SHORT } else { Self::new(Class::Download, 2, 40) }
    }

    pub(super) fn of_upload(payload: &PutPayload) -> Self {
        let is_small = payload.content_length() <= SMALL;
        let limit = if is_small { SHORT } else { Self::new(Class::Upload, 2, 120) };
        Self { payload: Some(payload.clone()), ..limit }
    }
}

/// The longest silences of recent successful attempts, by [`Class`].
#[derive(Default)]
pub(super) struct Timings([Mutex<VecDeque<Duration>>; 4]);

impl Timings {
    pub(super) fn record(&self, limit: &Limit, silence: Duration) {
        let mut recent = self.recent_of_class(limit);
        recent.push_front(silence);
        recent.truncate(RECENT);
    }

    /// The timeout of an attempt, after `cancelled` earlier attempts have timed out.
    pub(super) fn allowed(&self, limit: &Limit, cancelled: u32) -> Duration {
        let mut times = Vec::from(self.recent_of_class(limit).clone());
        times.sort_unstable();
        let initial = times.get(times.len() * 3 / 4).map_or(INITIAL, |quartile| *quartile * FACTOR);
        let doubled = initial.max(limit.shortest).saturating_mul(2_u32.saturating_pow(cancelled));
        doubled.min(limit.longest)
    }

    fn recent_of_class(&self, limit: &Limit) -> MutexGuard<'_, VecDeque<Duration>> {
        self.0[limit.class as usize].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_gets_several_times_the_usual_time_and_each_repeat_twice_that() {
        let timings = Timings::default();
        let part = &Limit::of_upload(&vec![0; 16 << 20].into());
        let seconds = |limit| [0, 1, 9].map(|repeat| timings.allowed(limit, repeat).as_secs());
        let (short, completion) = (SHORT, COMPLETION);
        timings.record(&Limit::of_download(16 << 20), Duration::from_millis(100));
        assert_eq!(seconds(part), [10, 20, 120]);
        assert_eq!(seconds(&short), [10, 10, 10]);

        // One late answer changes nothing.
        timings.record(part, Duration::from_secs(20));
        (0..7).for_each(|_| timings.record(part, Duration::from_secs(2)));
        timings.record(&short, Duration::from_millis(20));
        assert_eq!(seconds(part), [8, 16, 120]);
        assert_eq!(seconds(&short), [2, 4, 10]);
        assert_eq!(seconds(&completion), [30, 60, 120]);

        // The store has become slow.
        (0..4).for_each(|_| timings.record(part, Duration::from_secs(20)));
        assert_eq!(seconds(part), [80, 120, 120]);
    }
}
