//! Doubles the failure detector's timeouts after a false alarm, and halves them after a calm period
//! (GRAY-2). This follows Lifeguard's local health multiplier (Dadgar et al., 2018).

use std::time::Duration;

use settings::timeouts::Timeouts;

/// The timeouts are halved after this many failure budgets without a false alarm.
const CALM_BUDGETS: u32 = 25;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TimeoutScale {
    doublings: u32,
    doubled_at: Duration,
    /// The time of the latest false alarm or halving.
    calm_since: Duration,
}

impl TimeoutScale {
    /// This agent was paused, or a suspect has come back. A burst of such alarms counts once.
    /// `suspect`, the silence after which a node is evicted, grows no further than `fence`.
    pub(super) fn on_false_alarm(&mut self, base: &Timeouts, now: Duration) {
        let is_new = self.doublings == 0 || now >= self.doubled_at + base.suspect;
        if is_new && self.stretch(base).suspect * 2 <= base.fence {
            self.doublings += 1;
            self.doubled_at = now;
            self.log(base, "doubled");
        }
        self.calm_since = now;
    }

    pub(super) fn tick(&mut self, base: &Timeouts, now: Duration) {
        if self.doublings > 0 && now >= self.calm_since + base.budget * CALM_BUDGETS {
            self.doublings -= 1;
            self.calm_since = now;
            self.log(base, "halved");
        }
    }

    /// `elastic chaos` reads the field `timeout_factor`.
    fn log(&self, base: &Timeouts, change: &str) {
        let timeout_factor = 1_u32 << self.doublings;
        let suspect = self.stretch(base).suspect;
        tracing::info!(timeout_factor, ?suspect, "timeouts are {change}");
    }

    /// Only the timeouts that accuse others stretch. Leases do not.
    pub(super) fn stretch(&self, base: &Timeouts) -> Timeouts {
        let scale = 1_u32 << self.doublings;
        let Timeouts { suspect, seal, reform, .. } = *base;
        Timeouts { suspect: suspect * scale, seal: seal * scale, reform: reform * scale, ..*base }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gray_2_timeouts_double_with_each_false_alarm_and_shrink_in_calm() {
        let base = Timeouts::derive(Duration::from_millis(1200), Duration::from_secs(60)).unwrap();
        let mut scale = TimeoutScale::default();
        let mut at = |millis, is_false_alarm| {
            let now = Duration::from_millis(millis);
            if is_false_alarm {
                scale.on_false_alarm(&base, now);
            }
            scale.tick(&base, now);
            assert_eq!(scale.stretch(&base).lease, base.lease);
            scale.stretch(&base).suspect.as_millis()
        };
        let stretched = [0, 100, 1_000, 2_000, 3_000].map(|millis| at(millis, true));
        assert_eq!(stretched, [1600, 1600, 3200, 6400, 6400]);
        let shrunk = [32_000, 33_000, 63_000, 93_000, 200_000].map(|millis| at(millis, false));
        assert_eq!(shrunk, [6400, 3200, 1600, 800, 800]);
    }
}
