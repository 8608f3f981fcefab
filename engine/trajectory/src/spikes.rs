//! Watches the loss for spikes, which can be skipped, and for explosions (DIV-2).
//!
//! A step is *high* if its loss exceeds a limit that follows from the recent losses, and enough
//! high steps make an explosion. The monitor is training state, and a pure function of the steps'
//! results ([`Verdict`]) so far (TRAJ-1).

/// Attributes the history to `data`, unless it was saved with the identity of its data.
pub fn assume_data(monitor: &mut LossMonitor, data: u64) {
    if monitor.data == 0 {
        monitor.data = data;
    }
}

#[cfg(test)]
mod error_rates;
mod history;

use std::collections::VecDeque;

use job_types::explosion::Rise;
use serde::{Deserialize, Serialize};

use self::history::History;
use crate::vote::Verdict;

/// An ordinary step lowers the count of high steps by this much, so that noise never adds up.
const RECOVERY: u32 = 2;
/// Independent losses show these trends about once in 40 times, and three times in a million.
const LIKELY_TREND: f64 = 2.0;
const CERTAIN_TREND: f64 = 4.5;

/// What to look for. The default is nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Policy {
    /// Skips a step whose loss or gradient norm is this many standard deviations above the mean of
    /// the `window` steps before it, as OLMo-core's `SkipStepOptimizer` does.
    pub sigma: Option<f64>,
    /// The window's length in steps. Nothing is skipped until it is half full.
    pub window: usize,
    /// The count of high steps that makes an explosion. 0 disables the detection.
    pub patience: u32,
}

/// The recent history of the loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LossMonitor {
    /// The bits of loss and gradient norm, oldest first. Skipped steps are among them, so a
    /// lasting change is soon no spike.
    window: VecDeque<[u32; 2]>,
    history: History,
    /// The lowest limit that `history` has given, and its baseline, as `f32` bits.
    levels: Option<[u32; 2]>,
    /// Whether `levels` has been set from a full history.
    settled: bool,
    /// Whether high and ordinary steps have alternated while the limit was uncertain.
    is_doubted: bool,
    /// Identifies the data that `history` and `levels` were measured on.
    pub(crate) data: u64,
    /// The count of high steps, and the steps at which it left 0 and reached the patience.
    high: u32,
    first: job_types::Step,
    exploded: Option<job_types::Step>,
}

impl Policy {
    /// From its fields.
    #[must_use]
    pub fn new(sigma: Option<f64>, window: u32, patience: u32) -> Self {
        Self { sigma, window: window as usize, patience }
    }
}

impl LossMonitor {
    /// The name of its object under `train_state` in a checkpoint.
    pub const KEY: &str = "loss_monitor";

    /// Whether the filter skips this step.
    #[must_use]
    pub fn is_spike(&self, policy: Policy, verdict: &Verdict) -> bool {
        let Some(sigma) = policy.sigma else { return false };
        let count = self.window.len();
        if !verdict.updates() || count < (policy.window / 2).max(2) {
            return false;
        }
        let is_far = |column: usize, value: f32| {
            let past = self.window.iter().map(|step| f64::from(f32::from_bits(step[column])));
            let mean = past.clone().sum::<f64>() / count as f64;
            let squares: f64 = past.map(|x| (x - mean) * (x - mean)).sum();
            f64::from(value) - mean > sigma * (squares / (count - 1) as f64).sqrt()
        };
        is_far(0, verdict.loss) || is_far(1, norm(verdict))
    }

    /// Records a step. `data` identifies the data, because losses on other data are not comparable.
    pub fn observe(&mut self, policy: Policy, verdict: &Verdict, data: u64) {
        if !verdict.updates() {
            return;
        }
        self.window.push_back([verdict.loss, norm(verdict)].map(f32::to_bits));
        let kept = if policy.sigma.is_some() { policy.window } else { 0 };
        self.window.drain(..self.window.len().saturating_sub(kept));

        // New data restarts the detection, but does not clear an explosion.
        if policy.patience == 0 || (data != self.data && self.exploded.is_none()) {
            *self = Self { window: std::mem::take(&mut self.window), ..Self::default() };
        }
        self.data = data;
        // An older release's checkpoint has no history. If it is in a rise, trust its levels.
        self.settled |= self.high > 0 && self.history.is_empty();
        let (loss, step) = (verdict.loss, verdict.step.next());
        if self.limit().is_some_and(|limit| loss > limit) {
            // A climb that has only dipped below the limit began at its first high step.
            self.first = if self.high == 0 && !self.is_doubted { step } else { self.first };
            self.high = self.high.saturating_add(1).min(policy.patience);
        } else {
            self.is_doubted |= self.high > 0 && self.exploded.is_none() && self.doubts_levels();
            self.high = self.high.saturating_sub(RECOVERY);
            self.exploded = self.exploded.filter(|_| self.high > 0);
        }
        let has_lasted = self.high > 0 && self.high == policy.patience;
        if self.is_doubted && (self.high == 0 || has_lasted) {
            // Unless the loss is rising, the first batches were only easier than most.
            let is_rising = match has_lasted {
                true => self.history.trend(policy.patience as usize) > CERTAIN_TREND,
                false => self.history.trend(usize::MAX) > LIKELY_TREND,
            };
            if !is_rising {
                (self.levels, self.high) = (None, 0);
            }
            self.is_doubted = is_rising && !has_lasted;
        }
        self.exploded = self.exploded.or((has_lasted && self.high > 0).then_some(step));
        if self.history.push(loss) && self.high == 0 {
            self.update_levels();
        }
    }

    /// Whether the limit may be too low: it comes from a short history, and the loss jumped over
    /// it. A noisy loss that climbs gradually also crosses its limit several times.
    fn doubts_levels(&self) -> bool {
        let has_climbed = |levels: [u32; 2]| self.history.has_climbed(levels.map(f32::from_bits));
        !self.settled && !self.levels.is_some_and(has_climbed)
    }

    /// The loss above which a step is high.
    fn limit(&self) -> Option<f32> {
        // Older checkpoints have a smoothed loss in place of the limit.
        let [limit, baseline] = self.levels?.map(f32::from_bits);
        Some(limit.max(Rise::limit(baseline)))
    }

    /// The limit only falls, so that a slow climb cannot raise it. The first full history replaces
    /// whatever a shorter one gave.
    fn update_levels(&mut self) {
        let Some(levels @ [limit, _]) = self.history.levels() else { return };
        let settles = self.history.is_full() && !std::mem::replace(&mut self.settled, true);
        self.is_doubted &= !settles;
        if settles || self.limit().is_none_or(|lowest| limit < lowest) {
            self.levels = Some(levels.map(f32::to_bits));
        }
    }

    /// The run of high losses that training is in.
    #[must_use]
    pub fn rise(&self, policy: Policy) -> Option<Rise> {
        let [_, baseline] = self.levels?.map(f32::from_bits);
        let mut rise = Rise::new(self.first, baseline);
        rise.exploded = self.exploded;
        (self.high > 0 && policy.patience > 0 && baseline.is_finite()).then_some(rise)
    }

    /// Its form in a checkpoint; `None` before it has seen a step.
    #[must_use]
    pub fn to_json(&self) -> Option<String> {
        serde_json::to_string(self).ok().filter(|_| *self != Self::default())
    }

    /// Reads [`Self::to_json`].
    #[must_use]
    pub fn from_json(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }
}

fn norm(verdict: &Verdict) -> f32 {
    (verdict.grad_norm as f32).min(f32::MAX)
}

#[cfg(test)]
mod tests {
    use job_types::Step;

    use super::*;

    /// The skipped steps, and the first step and the explosion of the last rise. The monitor goes
    /// through a checkpoint after every step.
    fn run(
        policy: Policy,
        steps: u64,
        of_step: impl Fn(u64) -> (f32, f64, u64),
    ) -> (Vec<u64>, Option<(u64, Option<u64>)>) {
        let (mut monitor, mut skipped) = (LossMonitor::default(), Vec::new());
        for step in 1..=steps {
            let ((loss, grad_norm, data), consumed) = (of_step(step), [0; 32]);
            let verdict = Verdict {
                step: Step(step - 1),
                loss,
                max_loss: loss,
                grad_norm,
                tokens: 1,
                consumed,
            };
            skipped.extend(monitor.is_spike(policy, &verdict).then_some(step));
            monitor.observe(policy, &verdict, data);
            let saved = monitor.to_json().and_then(|text| LossMonitor::from_json(&text));
            assert_eq!(saved.as_ref(), Some(&monitor));
        }
        let rise = monitor.rise(policy);
        (skipped, rise.map(|rise| (rise.first.0, rise.exploded.map(|step| step.0))))
    }

    fn noise(step: u64) -> f32 {
        (step % 5) as f32 / 50.0
    }

    #[test]
    fn spikes_are_skipped_but_a_lasting_change_is_not() {
        let (skipped, _) = run(Policy::new(Some(6.0), 32, 0), 300, |step| {
            let loss = match step {
                10 | 60 => 9.0,
                100 => 0.1,
                101 => f32::NAN,
                250.. => 4.0,
                _ => 3.0,
            };
            (loss + noise(step), if step == 150 { 50.0 } else { 1.0 + f64::from(noise(step)) }, 0)
        });
        assert_eq!(skipped, [60, 150, 250]);
    }

    #[test]
    fn div_2_only_a_loss_that_stays_high_on_the_same_data_explodes() {
        let rise = |steps, loss: fn(u64) -> f32, data: fn(u64) -> u64| {
            run(Policy::new(None, 0, 20), steps, |step| (loss(step) + noise(step), 1.0, data(step)))
                .1
        };
        let burst = |step| if (50..80).contains(&step) { 1e30 } else { 2.0 };
        assert_eq!(rise(49, burst, |_| 0), None);
        assert_eq!(rise(68, burst, |_| 0), Some((50, None)));
        assert_eq!(rise(88, burst, |_| 0), Some((50, Some(69))));
        assert_eq!(rise(89, burst, |_| 0), None);
        assert_eq!(rise(79, burst, |step| u64::from(step >= 50)), None);
        assert_eq!(rise(79, burst, |step| u64::from(step >= 75)), Some((50, Some(69))));
        // Noise, and a slow climb.
        assert_eq!(rise(500, |step| if step % 2 == 0 { 0.5 } else { 9.0 }, |_| 0), None);
        assert!(
            rise(500, |step| 2.0 + step as f32 / 100.0, |_| 0).is_some_and(|of| of.1.is_some())
        );
    }

    #[test]
    fn div_2_a_climb_that_dips_below_the_limit_keeps_its_first_step() {
        let loss = |step: u64| match step {
            ..28 => 3.0 + step as f32 / 100.0,
            33..38 => 6.0,
            _ => step as f32 / 2.0,
        };
        let (_, rise) = run(Policy::new(None, 0, 50), 100, |step| (loss(step), 1.0, 0));
        assert_eq!(rise, Some((28, Some(87))));
    }

    #[test]
    fn a_rise_in_a_checkpoint_without_a_history_goes_on() {
        let levels = [2.9_f32, 2.0].map(f32::to_bits);
        let saved = format!(
            r#"{{"window":[],"levels":{levels:?},"data":0,"high":19,"first":50,"exploded":null}}"#
        );
        for (loss, exploded) in [(3.1, Some(Step(69))), (2.95, None)] {
            let mut monitor = LossMonitor::from_json(&saved).expect("a released format");
            let (step, policy, consumed) = (Step(68), Policy::new(None, 0, 20), [0; 32]);
            let verdict =
                Verdict { step, loss, max_loss: loss, grad_norm: 1.0, tokens: 1, consumed };
            monitor.observe(policy, &verdict, 0);
            assert_eq!(monitor.rise(policy).map(|rise| rise.exploded), Some(exploded));
        }
    }

    #[test]
    fn only_a_history_without_an_identity_is_attributed_to_the_current_data() {
        for (saved, expected) in [(0, 7), (5, 5)] {
            let mut monitor = LossMonitor { data: saved, ..LossMonitor::default() };
            assume_data(&mut monitor, 7);
            assert_eq!(monitor.data, expected);
        }
    }
}
