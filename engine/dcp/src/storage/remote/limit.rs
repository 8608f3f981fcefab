//! Adaptive timeouts for requests to an object store.
//!
//! A store answers a few requests very late or never, but answers their retries at once. So an
//! attempt is cancelled once it has taken several times as long as recent ones. Each retry gets
//! twice the time, so a store or a link that has become slow is not taken for a broken one.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// For a request that transfers next to nothing.
pub(super) const SHORT: Limit = Limit::of_download(0);
/// For a page of a listing.
pub(super) const LISTING: Limit = Limit {
    shortest: Duration::from_secs(5),
    longest: Duration::from_secs(120),
    is_typical: false,
    ..SHORT
};
/// For the completion of an upload, whose time depends on the number of parts.
pub(super) const COMPLETION: Limit = Limit { shortest: Duration::from_secs(30), ..LISTING };

/// A transfer with fewer bytes per second counts as stalled.
const SLOWEST: u64 = 128 << 10;
/// The bytes per second that are expected until a transfer has been timed.
const ASSUMED: u64 = 1 << 20;
/// The time of a request of up to this many bytes is mostly latency.
const SMALL: usize = 1 << 20;
/// An attempt times out after this multiple of the upper quartile of recent attempts' times.
const FACTOR: u32 = 4;
const RECENT: usize = 16;

/// The time limits of one kind of request.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    bytes: usize,
    is_upload: bool,
    /// No attempt is cancelled earlier.
    shortest: Duration,
    /// An attempt that takes this long has failed.
    pub(super) longest: Duration,
    /// Whether this request's time is recorded, to predict other requests of its size.
    is_typical: bool,
}

impl Limit {
    pub(super) const fn of_download(bytes: usize) -> Self {
        let shortest = Duration::from_secs(2);
        let longest = Duration::from_secs(10 + bytes as u64 / SLOWEST);
        Self { bytes, is_upload: false, shortest, longest, is_typical: true }
    }

    /// For a download of unknown size.
    pub(super) const fn of_download_up_to(bytes: usize) -> Self {
        Self { is_typical: bytes <= SMALL, ..Self::of_download(bytes) }
    }

    pub(super) const fn of_upload(bytes: usize) -> Self {
        Self { is_upload: true, ..Self::of_download(bytes) }
    }
}

/// The bytes and times of recent successful attempts, in three classes: small, download and upload.
#[derive(Default)]
pub(super) struct Timings([Mutex<VecDeque<(usize, Duration)>>; 3]);

impl Timings {
    pub(super) fn record(&self, limit: Limit, time: Duration) {
        if !limit.is_typical {
            return;
        }
        let mut recent = self.recent_of_class(limit);
        recent.push_front((limit.bytes, time));
        recent.truncate(RECENT);
    }

    /// The timeout of an attempt, after `cancelled` earlier attempts have timed out.
    pub(super) fn allowed(&self, limit: Limit, cancelled: u32) -> Duration {
        let scaled_to_this_size = |&(bytes, time): &(usize, Duration)| {
            time.mul_f64((limit.bytes as f64 / bytes.max(SMALL) as f64).max(1.0))
        };
        let mut times = Vec::from_iter(self.recent_of_class(limit).iter().map(scaled_to_this_size));
        times.sort_unstable();
        let initial = match times.get(times.len() * 3 / 4) {
            Some(quartile) => *quartile * FACTOR,
            None => SHORT.longest + Duration::from_secs(limit.bytes as u64 / ASSUMED),
        };
        let doubled = initial.max(limit.shortest).saturating_mul(2_u32.saturating_pow(cancelled));
        doubled.min(limit.longest)
    }

    fn recent_of_class(&self, limit: Limit) -> MutexGuard<'_, VecDeque<(usize, Duration)>> {
        let class = if limit.bytes <= SMALL { 0 } else { 1 + usize::from(limit.is_upload) };
        self.0[class].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_gets_several_times_the_usual_time_and_each_repeat_twice_that() {
        let timings = Timings::default();
        let part = Limit::of_upload(16 << 20);
        let seconds = |limit| [0, 1, 9].map(|repeat| timings.allowed(limit, repeat).as_secs());
        timings.record(Limit::of_download(16 << 20), Duration::from_millis(100));
        assert_eq!(seconds(part), [26, 52, 138]);
        assert_eq!(seconds(SHORT), [10, 10, 10]);

        // One late answer changes nothing, and a smaller part counts by its size.
        timings.record(part, Duration::from_secs(20));
        for _ in 0..7 {
            timings.record(Limit::of_upload(8 << 20), Duration::from_secs(1));
        }
        timings.record(SHORT, Duration::from_millis(20));
        assert_eq!(seconds(part), [8, 16, 138]);
        assert_eq!(seconds(SHORT), [2, 4, 10]);
        assert_eq!(seconds(COMPLETION), [30, 60, 120]);

        // The link has become slow.
        (0..4).for_each(|_| timings.record(part, Duration::from_secs(20)));
        assert_eq!(seconds(part), [80, 138, 138]);
    }
}
