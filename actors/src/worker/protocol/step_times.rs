//! Smooths the reported step time in reinforcement learning, where only some steps run a rollout.

use std::collections::BTreeMap;

use job_types::Step;

/// In microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct StepTime {
    pub(super) total: u64,
    pub(super) communication: u64,
}

#[derive(Debug)]
pub(super) struct StepTimes {
    /// The steps that train on one rollout, or 0 without rollouts.
    period: u64,
    /// The latest time for each value of `step % period`.
    latest: BTreeMap<u64, StepTime>,
}

impl StepTimes {
    pub(super) fn new(period: u32) -> Self {
        Self { period: period.into(), latest: BTreeMap::new() }
    }

    /// Returns the mean over a period, because estimates assume that all steps take equally long.
    pub(super) fn record(&mut self, step: Step, time: StepTime, is_new_mesh: bool) -> StepTime {
        let Some(offset) = step.0.checked_rem(self.period) else { return time };
        let known = self.latest.entry(offset).or_default();
        // The previous mesh may have done most of this step's rollout.
        if !is_new_mesh || time.total > known.total {
            *known = time;
        }
        let count = self.latest.len() as u64;
        let mean = |of: fn(&StepTime) -> u64| self.latest.values().map(of).sum::<u64>() / count;
        StepTime { total: mean(|time| time.total), communication: mean(|time| time.communication) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollout_counts_in_all_of_its_steps_and_across_a_mesh_change() {
        let reported = |period| {
            let mut times = StepTimes::new(period);
            [(1, 300), (2, 20), (3, 280), (4, 20), (5, 30), (6, 40)].map(|(step, total)| {
                times.record(Step(step), StepTime { total, communication: 0 }, step == 5).total
            })
        };
        assert_eq!(reported(2), [300, 160, 150, 150, 150, 160]);
        assert_eq!(reported(0), [300, 20, 280, 20, 30, 40]);
    }
}
