//! Whether a leaving node waits for the step in progress, or has it abandoned (STOP-1).

use std::{collections::BTreeMap, time::Duration};

use job::{
    Step, StoreId,
    report::Progress,
    state::{Phase, Standing},
};

use super::Context;

/// How long this node's steps and saves take.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The latest step, its duration, and when it ended.
    step: Option<(Step, Duration, Duration)>,
    save: Option<Duration>,
}

impl Pace {
    pub(super) fn on_step(&mut self, progress: &Progress, now: Duration) {
        self.step = Some((progress.step, Duration::from_micros(progress.micros), now));
    }

    /// A save begins when its step ends.
    pub(super) fn on_saved(&mut self, saved: Step, now: Duration) {
        self.save = self.step.map(|(step, duration, ended)| {
            let steps = u32::try_from(step.0.saturating_sub(saved.0)).unwrap_or(u32::MAX);
            duration.saturating_mul(steps).saturating_add(now.saturating_sub(ended))
        });
    }

    /// When to abandon the step in progress, so that the state is out by `deadline`.
    pub(super) fn abandon_at(&self, cx: &Context, deadline: Duration) -> Duration {
        let left = deadline.saturating_sub(cx.now());
        // One save may be in progress, and another has to follow it.
        let spare = self.save.map_or(cx.timeouts.seal, |save| {
            left.saturating_sub(save.saturating_mul(2)).saturating_sub(cx.timeouts.seal)
        });
        let limit = cx.now() + spare.min(left / 2);
        let ends_in_time = self.step.is_none_or(|(_, duration, ended)| ended + duration <= limit);
        if ends_in_time { limit } else { cx.now() }
    }
}

/// The leader's side: the most urgent leaver decides for all ranks.
#[derive(Debug)]
pub(super) struct Deadlines {
    abandon_at: BTreeMap<StoreId, Duration>,
    planned: Duration,
    expired: bool,
}

impl Deadlines {
    pub(super) fn new(now: Duration) -> Self {
        Self { abandon_at: BTreeMap::new(), planned: now, expired: false }
    }

    pub(super) fn insert(&mut self, node: StoreId, abandon_at: Duration) {
        self.abandon_at.insert(node, abandon_at);
    }

    pub(super) fn on_planned(&mut self, now: Duration) {
        (self.planned, self.expired) = (now, false);
    }

    /// A signal, a drain or a stop has no known deadline, and waits for the seal timeout.
    pub(super) fn tick(&mut self, cx: &Context) {
        let (default, known) =
            (self.planned + cx.timeouts.seal, std::mem::take(&mut self.abandon_at));
        let leavers = cx.job.nodes.values().filter(|node| node.standing == Standing::Leaving);
        self.abandon_at.extend(leavers.clone().filter_map(|node| known.get_key_value(&node.store)));
        let earliest = leavers.map(|node| known.get(&node.store).copied().unwrap_or(default)).min();
        let earliest = earliest.or((cx.job.phase == Phase::Stopping).then_some(default));
        self.expired = earliest.is_some_and(|at| at <= cx.now());
    }

    pub(super) fn has_expired(&self) -> bool {
        self.expired
    }
}
