//! Decides how long a leaving node trains on, and when the ranks abandon their step (STOP-1).
//!
//! The leaving node compares its [`LeaveDeadline`] with its measured [`Pace`], and sends the leader
//! a time. The leader keeps these [`Deadlines`], and hurries all ranks when the earliest passes.

use std::{collections::BTreeMap, time::Duration};

use job::{
    deadlines::Deadline,
    plan::{Plan, Purpose},
    report::{Progress, ResumeTiming},
    state::{Phase, Standing},
};
use job_types::{Era, Generation, Step, StoreId};

use super::{Context, Workers};

/// How long this node's steps, saves and state transfers take.
#[derive(Debug, Default)]
pub(super) struct Pace {
    latest_step: Step,
    /// How long `latest_step` took, and when it ended.
    step: Option<Duration>,
    ended: Duration,
    /// When the step in progress began.
    began: Duration,
    save: Option<Duration>,
    /// The latest pause from a seal to the first step, new communicators included.
    transfer: Duration,
    /// The time spent creating communicators in the background. The next `transfer` includes this
    /// time, because a deadline must also hold when background creation fails.
    background: Duration,
}

impl Pace {
    pub(super) fn on_step(&mut self, progress: &Progress, now: Duration) {
        self.latest_step = progress.step;
        self.step = Some(Duration::from_micros(progress.micros));
        self.ended = now;
        self.began = now;
    }

    pub(super) fn on_restored(&mut self, timing: &ResumeTiming, now: Duration) {
        let micros = timing.rebuild_micros.saturating_add(timing.restore_micros);
        let background = std::mem::take(&mut self.background);
        self.transfer = Duration::from_micros(micros).saturating_add(background);
        self.began = now;
    }

    pub(super) fn on_connected_in_background(&mut self, took: Duration) {
        self.background = took;
    }

    /// Estimates how long the save took, counting from the end of the `saved` step.
    pub(super) fn on_saved(&mut self, saved: Step, now: Duration) {
        let steps = u32::try_from(self.latest_step.0.saturating_sub(saved.0)).unwrap_or(u32::MAX);
        let since_step = now.saturating_sub(self.ended);
        self.save = self.step.map(|step| step.saturating_mul(steps).saturating_add(since_step));
    }
}

/// The time by which a leaving node must have handed over or saved its state.
#[derive(Debug)]
pub(super) struct LeaveDeadline {
    deadline: Duration,
    /// The deadline, less a margin for the ranks to stop and for the node to exit.
    last_moment: Duration,
    /// The plan for which `abandon_time` was chosen. The choice is made once for each plan.
    decided_for: Option<(Era, Generation)>,
    abandon_time: Duration,
}

impl LeaveDeadline {
    /// Keeps the earlier deadline.
    pub(super) fn new(cx: &Context, known: Option<Self>, deadline: Duration) -> Self {
        known.filter(|known| known.deadline <= deadline).unwrap_or_else(|| {
            let margin =
                Deadline::ExitMargin.of(&cx.timeouts).min(deadline.saturating_sub(cx.now()) / 2);
            let last_moment = deadline - margin;
            Self { deadline, last_moment, decided_for: None, abandon_time: last_moment }
        })
    }

    pub(super) fn time_left(&self, cx: &Context) -> Duration {
        self.last_moment.saturating_sub(cx.now())
    }

    /// Whether a step after the one in progress still leaves time for a state transfer.
    pub(super) fn allows_another_step(&self, cx: &Context, pace: &Pace) -> bool {
        pace.step.is_some_and(|step| {
            cx.now().max(pace.began + step) + step + pace.transfer <= self.last_moment
        })
    }

    /// When to abandon the step in progress, which depends on what the next generation does.
    pub(super) fn abandon_at(&mut self, cx: &Context, workers: &Workers) -> Duration {
        let Some(plan) = &cx.job.plan else { return self.last_moment };
        if cx.job.is_sealed() {
            return self.last_moment;
        }
        // The upload of a rank that cannot write may never end. Its shards need a handover and
        // then a save, whose duration is unknown.
        let must_save = cx.job.is_sealed_to_save() || cx.job.all_writers_leave();
        let mut nodes = cx.job.sealed_members.iter().map(|worker| &worker.node);
        if must_save && nodes.any(|node| cx.job.non_writers().contains_key(node)) {
            return cx.now();
        }
        let generation = (plan.era, plan.generation);
        if self.decided_for.replace(generation) != Some(generation) {
            self.abandon_time = self.choose_abandon_time(cx, workers, plan);
        }
        self.abandon_time
    }

    fn choose_abandon_time(&self, cx: &Context, workers: &Workers, plan: &Plan) -> Duration {
        let pace = &workers.pace;
        let left = self.deadline.saturating_sub(cx.now());
        // STOP-3: no step is in progress, but the ranks' snapshot may wait for an earlier upload.
        // The ranks hand over instead once that upload is overdue, or the save would be late.
        if cx.job.is_sealed_to_save()
            && let Some(save) = pace.save
        {
            return cx.now().saturating_add(save).min(self.last_moment.saturating_sub(save));
        }
        let has_rank_in_plan = plan.members.iter().any(|member| member.worker.node == cx.me.node);
        let limit = match plan.purpose {
            Purpose::Train if !has_rank_in_plan => self.last_moment,
            // Other nodes have copies of all shards, so only a transfer must fit after the step.
            Purpose::Train if workers.are_protected() => {
                self.last_moment.saturating_sub(pace.transfer)
            }
            _ => {
                // Leave time for a save in progress, for a seal, and for the save that follows.
                let spare = pace.save.map_or(cx.timeouts.seal, |save| {
                    left.saturating_sub(save.saturating_mul(2)).saturating_sub(cx.timeouts.seal)
                });
                cx.now() + spare.min(left / 2)
            }
        };
        let ends_in_time = pace.step.is_none_or(|step| pace.began + step <= limit);
        if ends_in_time { limit } else { cx.now() }
    }
}

/// The leaving nodes' times for the newest plan. The most urgent node decides for all ranks.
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

    /// A signal, a drain or a stop has no known deadline, and waits for the seal timeout.
    pub(super) fn tick(&mut self, cx: &Context) {
        let default = self.planned + cx.timeouts.seal;
        let known = std::mem::take(&mut self.abandon_at);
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
