//! When to probe: for a slow link once training has become slow, and for the cost model.

use std::time::{Duration, Instant};

/// Steps that a window needs, so that a save or a cold cache does not slow all of them.
const MIN_STEPS: u32 = 4;

/// A window whose fastest step takes this much longer than before asks for a probe.
const SLOWDOWN: f64 = 1.3;

/// Training lasts at least this many times as long as a probe before the next.
const PAUSE: u32 = 100;

/// What a rank's ballot says about a probe. The highest wish of all ranks counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wish {
    Nothing,
    /// One round, for the cost model.
    Measure,
    Probe,
    NotNow,
}

/// When the cost model needs the rate of the links.
#[derive(Debug)]
pub(super) struct Gauge {
    /// The training time until the next measurement.
    due_in: Duration,
}

impl Gauge {
    /// A rate that was measured during a congestion must not keep nodes idle for long.
    const LIFETIME: Duration = Duration::from_secs(3600);
    /// No layout makes shorter steps noticeably faster.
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
pub(super) struct Pace {
    /// The time and the steps of the current window, and its fastest step.
    window: (Duration, u32, Option<Duration>),
    last: Option<Duration>,
    /// The fastest step since the last probe, if there was one.
    baseline: Option<Duration>,
    is_due: bool,
    not_before: Option<Instant>,
}

impl Pace {
    /// A window lasts at least `length`.
    pub(super) fn on_step(&mut self, took: Duration, length: Duration, now: Instant) -> Wish {
        let (time, steps, fastest) = self.window;
        let fastest = fastest.map_or(took, |fastest| fastest.min(took));
        (self.window, self.last) = ((time + took, steps + 1, Some(fastest)), Some(took));
        if self.window.0 >= length && self.window.1 >= MIN_STEPS {
            self.is_due = self.baseline.is_none_or(|before| fastest > before.mul_f64(SLOWDOWN));
            self.baseline = self.baseline.map(|before| before.min(fastest));
            self.window = Default::default();
        }
        match self.is_due {
            _ if self.not_before.is_some_and(|then| now < then) => Wish::NotNow,
            true => Wish::Probe,
            false => Wish::Nothing,
        }
    }

    pub(super) fn on_probe(&mut self, took: Duration, now: Instant) {
        let not_before = Some(now + took * PAUSE);
        *self = Self { baseline: self.last, not_before, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_1_a_probe_follows_the_first_window_and_each_lasting_slowdown() {
        let (mut pace, mut now, second) = (Pace::default(), Instant::now(), Duration::from_secs(1));
        // Seconds per step: a single slow step, two lasting slowdowns in quick succession.
        let phases = [(1, 30), (50, 1), (1, 169), (2, 10), (4, 100)];
        let steps = phases.into_iter().flat_map(|(took, count)| vec![second * took; count]);
        let mut probes = Vec::new();
        for (step, took) in (1..).zip(steps) {
            now += took;
            if pace.on_step(took, 10 * second, now) == Wish::Probe {
                pace.on_probe(second, now);
                probes.push(step);
            }
        }
        assert_eq!(probes, [10, 207, 234]);
    }
}
