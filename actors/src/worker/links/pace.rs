//! Decides when to probe the links between steps: after a slowdown, and for the layout cost model.

use std::time::{Duration, Instant};

/// Steps that a window needs, so that a save or a cold cache does not slow all of them.
const MIN_STEPS: u32 = 4;

/// A window whose fastest step takes this much longer than before asks for a probe.
const SLOWDOWN: f64 = 1.3;

/// Between two probes, training runs at least this many times as long as the first probe took.
const PAUSE_FACTOR: u32 = 100;

/// Each rank sends one with its vote on a step. The highest wins, so `NotNow` is a veto.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeRequest {
    Nothing,
    /// Only measure the bandwidth, for the cost model. `Probe` also looks for slow links.
    Measure,
    Probe,
    NotNow,
}

/// Says when the cost model needs a new measurement of the bandwidth.
#[derive(Debug)]
pub(super) struct RateTimer {
    /// The training time until the next measurement.
    due_in: Duration,
}

impl RateTimer {
    /// A rate that was measured during a congestion must not keep nodes idle for long.
    const LIFETIME: Duration = Duration::from_secs(3600);
    /// Shorter steps need no measurement: no layout makes them noticeably faster.
    const MIN_STEP: Duration = Duration::from_millis(200);

    pub(super) fn new(due_in: Duration) -> Self {
        Self { due_in }
    }

    pub(super) fn on_step(&mut self, took: Duration) -> bool {
        self.due_in = self.due_in.saturating_sub(took);
        self.due_in.is_zero() && took >= Self::MIN_STEP
    }

    pub(super) fn on_probe(&mut self) {
        self.due_in = Self::LIFETIME;
    }
}

#[derive(Debug, Default)]
pub(super) struct SlowdownDetector {
    window: Window,
    last_step: Option<Duration>,
    /// The fastest step since the last probe, if there was one.
    baseline: Option<Duration>,
    is_due: bool,
    not_before: Option<Instant>,
}

#[derive(Debug, Default)]
struct Window {
    elapsed: Duration,
    steps: u32,
    fastest: Option<Duration>,
}

impl SlowdownDetector {
    /// Asks for a probe after the first window and each slow one. A window lasts at least `length`.
    pub(super) fn on_step(
        &mut self,
        took: Duration,
        length: Duration,
        now: Instant,
    ) -> ProbeRequest {
        let Window { elapsed, steps, fastest } = self.window;
        let fastest = fastest.map_or(took, |fastest| fastest.min(took));
        self.window = Window { elapsed: elapsed + took, steps: steps + 1, fastest: Some(fastest) };
        self.last_step = Some(took);
        if self.window.elapsed >= length && self.window.steps >= MIN_STEPS {
            self.is_due = self.baseline.is_none_or(|before| fastest > before.mul_f64(SLOWDOWN));
            self.baseline = self.baseline.map(|before| before.min(fastest));
            self.window = Default::default();
        }
        match self.is_due {
            _ if self.not_before.is_some_and(|then| now < then) => ProbeRequest::NotNow,
            true => ProbeRequest::Probe,
            false => ProbeRequest::Nothing,
        }
    }

    pub(super) fn on_probe(&mut self, took: Duration, now: Instant) {
        let not_before = Some(now + took * PAUSE_FACTOR);
        *self = Self { baseline: self.last_step, not_before, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_1_a_probe_follows_the_first_window_and_each_lasting_slowdown() {
        let (mut pace, mut now, second) =
            (SlowdownDetector::default(), Instant::now(), Duration::from_secs(1));
        // Seconds per step: a single slow step, two lasting slowdowns in quick succession.
        let phases = [(1, 30), (50, 1), (1, 169), (2, 10), (4, 100)];
        let steps = phases.into_iter().flat_map(|(took, count)| vec![second * took; count]);
        let mut probes = Vec::new();
        for (step, took) in (1..).zip(steps) {
            now += took;
            if pace.on_step(took, 10 * second, now) == ProbeRequest::Probe {
                pace.on_probe(second, now);
                probes.push(step);
            }
        }
        assert_eq!(probes, [10, 207, 234]);
    }
}
