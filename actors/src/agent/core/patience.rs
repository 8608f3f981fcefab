//! Timeouts that stretch while they are likely to be wrong (GRAY-2), after Lifeguard's local health
//! multiplier (Dadgar et al., 2018).

use std::time::Duration;

use job::timeouts::Timeouts;

/// Failure budgets without a doubt after which the timeouts are halved.
const CALM: u32 = 25;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Patience {
    doublings: u32,
    /// The latest doubling.
    doubled: Duration,
    /// The latest doubt or halving.
    calm_since: Duration,
}

impl Patience {
    /// This agent was starved, or a suspect has come back. One event may do both many times.
    pub(super) fn doubt(&mut self, base: &Timeouts, now: Duration) {
        let is_new = self.doublings == 0 || now >= self.doubled + base.suspect;
        if is_new && self.stretch(base).suspect * 2 <= base.fence {
            (self.doublings, self.doubled) = (self.doublings + 1, now);
            self.log(base, "doubled");
        }
        self.calm_since = now;
    }

    pub(super) fn tick(&mut self, base: &Timeouts, now: Duration) {
        if self.doublings > 0 && now >= self.calm_since + base.budget * CALM {
            (self.doublings, self.calm_since) = (self.doublings - 1, now);
            self.log(base, "halved");
        }
    }

    /// `elastic chaos` reads the field `timeout_factor`.
    fn log(&self, base: &Timeouts, change: &str) {
        let (timeout_factor, suspect) = (1_u32 << self.doublings, self.stretch(base).suspect);
        tracing::info!(timeout_factor, ?suspect, "timeouts are {change}");
    }

    /// Only the timeouts that accuse others stretch. Leases do not.
    pub(super) fn stretch(&self, base: &Timeouts) -> Timeouts {
        let [suspect, seal, reform] =
            [base.suspect, base.seal, base.reform].map(|timeout| timeout * (1 << self.doublings));
        Timeouts { suspect, seal, reform, ..*base }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gray_2_timeouts_double_with_each_doubt_and_shrink_in_calm() {
        let base = Timeouts::derive(Duration::from_millis(1200), Duration::from_secs(60)).unwrap();
        let mut patience = Patience::default();
        let mut at = |millis, doubts| {
            let now = Duration::from_millis(millis);
            if doubts {
                patience.doubt(&base, now);
            }
            patience.tick(&base, now);
            assert_eq!(patience.stretch(&base).lease, base.lease);
            patience.stretch(&base).suspect.as_millis()
        };
        let stretched = [0, 100, 1_000, 2_000, 3_000].map(|millis| at(millis, true));
        assert_eq!(stretched, [1600, 1600, 3200, 6400, 6400]);
        let shrunk = [32_000, 33_000, 63_000, 93_000, 200_000].map(|millis| at(millis, false));
        assert_eq!(shrunk, [6400, 3200, 1600, 800, 800]);
    }
}
