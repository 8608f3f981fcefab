//! How long a leaving node trains on, and whether it has the last step abandoned (STOP-1).

use std::{collections::BTreeMap, time::Duration};

use job::{
    Era, Generation, Step, StoreId,
    plan::Purpose,
    report::{Progress, ResumeTiming},
    state::{Phase, Standing},
    unstable::Deadline,
};

use super::{Context, Workers};

/// How long this node's steps, saves and state transfers take.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The latest step, its duration, and when it ended.
    step: Option<(Step, Duration, Duration)>,
    /// When the step in progress began.
    began: Duration,
    save: Option<Duration>,
    /// The latest pause from a seal to the first step, new communicators included.
    transfer: Duration,
    /// What the next pause is spared. It counts all the same, because a deadline must also hold
    /// when the communicators cannot be created in the background.
    hidden: Duration,
}

impl Pace {
    pub(super) fn on_step(&mut self, progress: &Progress, now: Duration) {
        self.step = Some((progress.step, Duration::from_micros(progress.micros), now));
        self.began = now;
    }

    pub(super) fn on_restored(&mut self, timing: &ResumeTiming, now: Duration) {
        let micros = timing.rebuild_micros.saturating_add(timing.restore_micros);
        let hidden = std::mem::take(&mut self.hidden);
        (self.transfer, self.began) = (Duration::from_micros(micros).saturating_add(hidden), now);
    }

    pub(super) fn on_connected_in_background(&mut self, took: Duration) {
        self.hidden = took;
    }

    /// A save begins when its step ends.
    pub(super) fn on_saved(&mut self, saved: Step, now: Duration) {
        self.save = self.step.map(|(step, duration, ended)| {
            let steps = u32::try_from(step.0.saturating_sub(saved.0)).unwrap_or(u32::MAX);
            duration.saturating_mul(steps).saturating_add(now.saturating_sub(ended))
        });
    }

    fn step(&self) -> Option<Duration> {
        self.step.map(|(_, duration, _)| duration)
    }
}

/// The leaver's side: the time by which its state must be out.
#[derive(Debug)]
pub(super) struct Notice {
    deadline: Duration,
    /// It leaves time to stop the ranks, and for the node to exit.
    last_moment: Duration,
    /// The plan that the ranks were last stopping for, and when to abandon the step for it.
    decided: Option<((Era, Generation), Duration)>,
}

impl Notice {
    /// Keeps the earlier deadline.
    pub(super) fn new(cx: &Context, known: Option<Self>, deadline: Duration) -> Self {
        known.filter(|known| known.deadline <= deadline).unwrap_or_else(|| {
            let margin =
                Deadline::ExitMargin.of(&cx.timeouts).min(deadline.saturating_sub(cx.now()) / 2);
            Self { deadline, last_moment: deadline - margin, decided: None }
        })
    }

    pub(super) fn is_due(&self, cx: &Context) -> bool {
        cx.now() >= self.last_moment
    }

    /// Whether a step after the one in progress still leaves time for a state transfer.
    pub(super) fn allows_another_step(&self, cx: &Context, pace: &Pace) -> bool {
        pace.step().is_some_and(|step| {
            cx.now().max(pace.began + step) + step + pace.transfer <= self.last_moment
        })
    }

    /// When to abandon the step in progress. That depends on what the next generation does.
    pub(super) fn abandon_at(&mut self, cx: &Context, workers: &Workers) -> Duration {
        let Some(plan) = cx.job.plan.as_ref().filter(|_| !cx.job.is_sealed()) else {
            return self.last_moment;
        };
        // The upload of a rank that cannot write may never end.
        let mut nodes = cx.job.sealed_members.iter().map(|worker| &worker.node);
        if cx.job.is_sealed_to_save() && nodes.any(|node| cx.job.non_writers().contains_key(node)) {
            return cx.now();
        }
        let generation = (plan.era, plan.generation);
        if let Some((_, at)) = self.decided.filter(|(decided, _)| *decided == generation) {
            return at;
        }
        let (pace, left) = (workers.pace(), self.deadline.saturating_sub(cx.now()));
        // STOP-3: no step is in progress, but the ranks' snapshot may wait for an earlier upload.
        // They give it up for a handover once that upload is overdue, or the save would be late.
        if cx.job.is_sealed_to_save()
            && let Some(save) = pace.save
        {
            let limit = cx.now().saturating_add(save).min(self.last_moment.saturating_sub(save));
            return self.decided.insert((generation, limit)).1;
        }
        let takes_part = plan.members.iter().any(|member| member.worker.node == cx.me.node);
        let limit = match plan.purpose {
            Purpose::Train if !takes_part => self.last_moment,
            Purpose::Train if workers.are_protected() => {
                self.last_moment.saturating_sub(pace.transfer)
            }
            _ => {
                // One save may be in progress, and another has to follow it.
                let spare = pace.save.map_or(cx.timeouts.seal, |save| {
                    left.saturating_sub(save.saturating_mul(2)).saturating_sub(cx.timeouts.seal)
                });
                cx.now() + spare.min(left / 2)
            }
        };
        let ends_in_time = pace.step().is_none_or(|step| pace.began + step <= limit);
        self.decided.insert((generation, if ends_in_time { limit } else { cx.now() })).1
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
        // The leavers' limits were for the previous plan.
        *self = Self::new(now);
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
