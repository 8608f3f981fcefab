//! Schedules a node's *probes*, test writes to the checkpoint folder, and keeps their results and
//! latencies (STORE-2). The agent performs the probes.

use std::time::Duration;

use crate::access::{Access, ProbeTime};

const REQUESTS_PER_PROBE: u32 = 2;
const SLOW_REQUEST: Duration = Duration::from_secs(3);
/// An upload may delay the probes beside it, but not for this long.
const HUNG_PROBE: Duration = Duration::from_secs(30);

/// Whether requests took so much longer than `usual` that there may have been an outage, which
/// holds up the leader's heartbeats too. A store that is always slow has none.
pub fn is_stall(took: Duration, usual: Duration) -> bool {
    took > SLOW_REQUEST + usual * 2
}

#[derive(Debug, Default)]
pub struct Prober {
    /// When the probe in flight began.
    pub running: Option<Duration>,
    latest: Option<Access>,
    /// The next probe is due at once.
    is_requested: bool,
    /// The latest probe found a folder that is not the job's.
    is_other_folder: bool,
    has_worked: bool,
    /// The times that the last two successful probes took.
    times: [Option<Duration>; 2],
    /// When a probe last failed or stalled.
    troubled_at: Option<Duration>,
    /// The time of the fastest successful probe since the job began to wait for a save.
    fastest: Option<Duration>,
}

impl Prober {
    /// The current streak of successes or failures, with ages in place of times, for a heartbeat.
    pub fn report(&self, now: Duration) -> Option<Access> {
        self.latest.as_ref().map(|access| access.relative_to(now))
    }

    /// How fast probes have been since the job began to wait for a save, for a heartbeat.
    pub fn time(&mut self, awaits_save: bool, now: Duration) -> Option<ProbeTime> {
        if !awaits_save {
            self.fastest = None;
            return None;
        }
        let pending = now.saturating_sub(self.running.unwrap_or(now));
        Some(match self.fastest {
            Some(fastest) if pending < HUNG_PROBE => ProbeTime::Fastest(fastest),
            _ => ProbeTime::Pending(pending),
        })
    }

    /// Whether the latest probe has succeeded.
    pub fn works(&self) -> bool {
        self.latest.as_ref().is_some_and(|access| access.error.is_none())
    }

    pub fn request(&mut self) {
        self.is_requested = true;
    }

    pub fn has_probed_since(&self, time: Duration) -> bool {
        self.latest.as_ref().is_some_and(|latest| latest.began >= time)
    }

    pub fn error(&self) -> Option<&str> {
        self.latest.as_ref()?.error.as_deref()
    }

    pub fn is_other_folder(&self) -> bool {
        self.is_other_folder
    }

    pub fn has_worked(&self) -> bool {
        self.has_worked
    }

    /// The time of one request. A single late answer does not count.
    pub fn latency(&self) -> Duration {
        self.times.into_iter().flatten().min().unwrap_or_default() / REQUESTS_PER_PROBE
    }

    pub fn troubled_at(&self) -> Option<Duration> {
        self.troubled_at
    }

    /// Whether the probe in flight takes much longer than usual.
    pub fn is_stalled(&self, now: Duration) -> bool {
        self.running.is_some_and(|began| self.is_stall(now.saturating_sub(began)))
    }

    /// Whether the job's own folder fails or hangs.
    pub fn has_lost_folder(&self, now: Duration) -> bool {
        (self.error().is_some() || self.is_stalled(now)) && !self.is_other_folder
    }

    /// Forgets the probe in flight, whose result goes to the previous era's agent.
    pub fn into_next_era(self) -> Self {
        Self { running: None, ..self }
    }

    fn is_stall(&self, took: Duration) -> bool {
        is_stall(took, self.latency() * REQUESTS_PER_PROBE)
    }

    /// Returns whether a probe begins now. Without an `interval`, it does only on request.
    pub fn begin_if_due(&mut self, interval: Option<Duration>, now: Duration) -> bool {
        let is_due = interval.is_some_and(|interval| {
            self.latest.as_ref().is_none_or(|latest| now >= latest.began + interval)
        });
        if std::mem::take(&mut self.is_requested) || is_due {
            self.running = Some(now);
        }
        self.running.is_some()
    }

    pub fn record(&mut self, began: Duration, now: Duration, error: Option<&str>, is_other: bool) {
        let took = now.saturating_sub(began);
        // The first probe also loads the ledger.
        if error.is_some() || (self.has_worked && self.is_stall(took)) {
            self.troubled_at = Some(now);
        }
        if error.is_none() {
            self.has_worked = true;
            self.times = [Some(took), self.times[0]];
            self.fastest = Some(took.min(self.fastest.unwrap_or(took)));
        }
        self.is_other_folder = is_other;
        let streak = self.latest.as_ref().filter(|last| last.error.is_some() == error.is_some());
        let since = streak.map_or(now, |latest| latest.since);
        self.latest = Some(Access { error: error.map(String::from), since, began });
    }
}
