//! Decides from a request's counters whether it has stalled.
//!
//! Time is counted in ticks, so that a pause of this process is not taken for one of the store.

use std::time::Duration;

use super::limit::Limit;

pub(super) const TICK: Duration = Duration::from_millis(250);
/// The send queues are read only after this silence, because that takes milliseconds.
const QUIET: Duration = Duration::from_secs(1);
/// The shortest timeout while bytes are queued: a slow receiver opens its window in large steps.
const QUEUED_TIMEOUT: Duration = Duration::from_secs(5);
/// A request is not waiting for the link once the process has moved so many other bytes.
const OVERTAKEN: u64 = 256 << 20;

/// What is read at each tick.
#[derive(Clone, Copy, Default)]
pub(super) struct Counters {
    /// The bytes that this attempt has received.
    pub(super) received: u64,
    /// Changes when the HTTP client takes or releases a chunk of this upload.
    pub(super) chunks: usize,
    /// The bytes of all transfers of this process.
    pub(super) transferred: u64,
    /// Changes when any long transfer of this process moves.
    pub(super) link: u64,
}

#[derive(Debug, PartialEq)]
pub(super) enum Tick {
    /// `is_write`: the store has taken bytes of an upload.
    Moved {
        is_write: bool,
    },
    Silent,
    /// Nothing has moved for this long, and the attempt must be cancelled.
    Stalled(Duration),
}

/// The timeout of one attempt.
pub(super) struct Timer<'a> {
    limit: &'a Limit,
    /// The first limit, doubled for each cancelled attempt.
    shortest: Duration,
    elapsed: Duration,
    silence: Duration,
    /// The part of the silence that other transfers do not explain.
    link_silence: Duration,
    /// The counters when this attempt last moved, except that `link` is that of the last tick.
    last: Counters,
    queued: Option<u64>,
}

impl<'a> Timer<'a> {
    pub(super) fn new(limit: &'a Limit, cancelled: u32, start: Counters) -> Self {
        Self {
            limit,
            shortest: limit.first.saturating_mul(2_u32.saturating_pow(cancelled)),
            elapsed: Duration::ZERO,
            silence: Duration::ZERO,
            link_silence: Duration::ZERO,
            last: start,
            queued: None,
        }
    }

    /// For how long the attempt has moved.
    pub(super) fn moving(&self) -> Duration {
        self.elapsed - self.silence
    }

    /// For how long neither this attempt has moved, nor a transfer that it may wait for.
    pub(super) fn unexplained_silence(&self) -> Duration {
        self.link_silence
    }

    /// Notes this attempt's own change of the link's counter, which explains no silence.
    pub(super) fn saw_link(&mut self, link: u64) {
        self.last.link = link;
    }

    /// Advances by a tick. `queued` reads the bytes in the kernel's send queues.
    pub(super) fn tick(&mut self, now: Counters, queued: impl FnOnce() -> u64) -> Tick {
        self.elapsed += TICK;
        self.silence += TICK;
        let is_upload = self.limit.payload.is_some();
        let is_overtaken = now.transferred - self.last.transferred > OVERTAKEN;
        let mut has_moved = (now.received, now.chunks) != (self.last.received, self.last.chunks);
        if has_moved {
            self.last = now;
        } else if !is_upload || is_overtaken {
            self.queued = None;
        } else if self.silence >= QUIET {
            let bytes = queued();
            has_moved = self.queued.replace(bytes).is_some_and(|before| before != bytes);
        }
        if has_moved {
            self.silence = Duration::ZERO;
            self.link_silence = Duration::ZERO;
            // Each attempt first fills the socket's buffers, even if the store reads nothing.
            return Tick::Moved { is_write: is_upload && self.elapsed > QUIET };
        }
        let may_wait = now.link != self.last.link && !is_upload && !is_overtaken;
        self.last.link = now.link;
        self.link_silence = if may_wait { Duration::ZERO } else { self.link_silence + TICK };
        // The longer an attempt has moved, the more its repetition would cost.
        let mut allowed = self.shortest.max(self.moving());
        if self.queued > Some(0) {
            allowed = allowed.max(QUEUED_TIMEOUT);
        }
        if self.link_silence >= allowed || self.silence >= self.limit.longest {
            return Tick::Stalled(self.silence);
        }
        Tick::Silent
    }
}

#[cfg(test)]
mod tests {
    use super::{super::limit::SHORT, *};

    /// The counters and the queued bytes at a tick.
    type Link = fn(u64) -> (Counters, u64);

    /// The second at which an attempt is cancelled.
    fn cancelled_at(limit: &Limit, cancelled: u32, link: Link) -> f64 {
        let mut timer = Timer::new(limit, cancelled, Counters::default());
        let stalls = |tick: &u64| {
            let (now, queued) = link(*tick);
            matches!(timer.tick(now, || queued), Tick::Stalled(_))
        };
        (1..1000).find(stalls).map_or(f64::INFINITY, |tick| tick as f64 * TICK.as_secs_f64())
    }

    fn counters(received: u64, transferred: u64, link: u64) -> Counters {
        Counters { received, chunks: 0, transferred, link }
    }

    #[test]
    fn an_attempt_is_cancelled_only_when_its_bytes_stand_still() {
        let upload = Limit::of_upload(&"bytes".into());
        let cases: [(&str, &Limit, u32, Link, f64); 11] = [
            ("silent", &SHORT, 0, |_| (counters(0, 0, 0), 0), 2.0),
            ("a retry waits twice as long", &SHORT, 1, |_| (counters(0, 0, 0), 0), 4.0),
            ("no retry exceeds the longest limit", &SHORT, 40, |_| (counters(0, 0, 0), 0), 10.0),
            ("a byte in each tick", &SHORT, 0, |n| (counters(n, n, 0), 0), f64::INFINITY),
            ("waits as long as it has moved", &SHORT, 0, |n| (counters(n.min(24), 0, 0), 0), 12.0),
            ("another transfer fills the link", &SHORT, 0, |n| (counters(0, n, n), 0), 10.0),
            ("256 MiB have overtaken it", &SHORT, 0, |n| (counters(0, n << 26, n), 0), 3.0),
            ("an upload does not wait for the link", &upload, 0, |n| (counters(0, n, n), 0), 2.0),
            ("the send queue stands still", &upload, 0, |_| (counters(0, 0, 0), 9), 5.0),
            ("the send queue moves", &upload, 0, |n| (counters(0, 0, 0), n), f64::INFINITY),
            ("another upload's queue", &upload, 0, |n| (counters(0, n << 28, n), n), 2.0),
        ];
        for (name, limit, cancelled, link, seconds) in cases {
            assert_eq!(cancelled_at(limit, cancelled, link), seconds, "{name}");
        }
    }

    #[test]
    fn bytes_that_fill_the_sockets_buffers_are_no_write() {
        let upload = Limit::of_upload(&"bytes".into());
        let mut timer = Timer::new(&upload, 0, Counters::default());
        for chunks in 1..=5 {
            let tick = timer.tick(Counters { chunks, ..Counters::default() }, || 0);
            assert_eq!(tick, Tick::Moved { is_write: chunks == 5 });
        }
    }
}
