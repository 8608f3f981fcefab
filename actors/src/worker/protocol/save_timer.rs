//! Decides when to save by time, and to repeat a postponed, failed or interrupted save (CKPT-3).
//!
//! All ranks must save the same step, but their clocks differ. So each sends the last save's age,
//! or a sentinel, in the step's vote, and all use the maximum. New ranks learn the age that way.

use std::{sync::Arc, time::Duration};

use job::{plan::Plan, recovery, storage::Retry};
use job_types::Step;
use settings::Config;

/// Sent instead of an age while a write is in progress: a timed save never waits for one.
const WRITING: u64 = u64::MAX;
/// Sent instead of an age to ask for a save of this kind.
const REGULAR: u64 = u64::MAX - 1;
const RECOVERY: u64 = u64::MAX - 2;

/// The longest pause before a failed save is repeated. Each attempt stalls training for a snapshot.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(300);
/// Until a rank has measured a save, it assumes that this many saves stall training for one step.
const SAVES_PER_STEP: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// An extra checkpoint that only limits the work lost in a rollback.
    Recovery,
    Regular,
}

#[derive(Debug, Default)]
pub(super) struct SaveTimer {
    interval: Option<Duration>,
    saves_for_recovery: bool,
    /// The age of the last save, and when it had that age.
    last: Option<(Duration, Duration)>,
    due: Option<Kind>,
    /// A bucket may be unavailable for minutes, so no save to it waits for the previous one.
    may_postpone: bool,
    /// A save that was postponed or interrupted.
    outstanding: Option<Kind>,
    /// Whether any rank was writing at the latest vote.
    writing: bool,
    /// Set while this rank's latest write has failed.
    retry: Option<Retry>,
    /// This rank's latest save, with the ranks that write it.
    latest: Option<(Step, Kind, Arc<Plan>)>,
    /// The expected time between two rollbacks, as the agent estimates it.
    between_rollbacks: Option<Duration>,
    /// How long the latest save held up training, and how long it took to write.
    stall: Option<Duration>,
    write_time: Duration,
    step_time: Duration,
    began: Duration,
}

impl SaveTimer {
    pub(super) fn new(settings: &Config, checkpoints: bool) -> Self {
        let minutes = settings.checkpoint.interval_minutes;
        Self {
            interval: minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0)),
            saves_for_recovery: checkpoints && settings.checkpoint.recovery,
            may_postpone: dcp::storage::is_url(settings.checkpoint.folder.as_ref()),
            ..Self::default()
        }
    }

    /// The state has just been saved or loaded.
    pub(super) fn reset(&mut self, now: Duration) {
        self.last = Some((Duration::ZERO, now));
        (self.outstanding, self.latest) = (None, None);
    }

    /// Training stops for a save.
    pub(super) fn on_pause(&mut self, now: Duration) {
        self.began = now;
    }

    pub(super) fn on_snapshot(&mut self, step: Step, kind: Kind, plan: Arc<Plan>, now: Duration) {
        self.reset(now);
        self.latest = Some((step, kind, plan));
    }

    /// Training continues after a save.
    pub(super) fn on_resume(&mut self, now: Duration) {
        self.stall = Some(now.saturating_sub(self.began));
    }

    /// After a failed write, this rank asks all ranks to save a later step (STORE-1).
    pub(super) fn on_written(&mut self, failed: bool, now: Duration) {
        self.retry = failed.then(|| Retry::after(self.retry, now, MAX_RETRY_PAUSE));
        if !failed {
            self.write_time = now.saturating_sub(self.began);
        }
    }

    /// `saved` is the newest checkpoint. A later save that has lost a writer must be repeated.
    pub(super) fn on_outlook(&mut self, saved: Step, between_rollbacks: Duration, plan: &Plan) {
        self.between_rollbacks = Some(between_rollbacks);
        if let Some((step, kind, writers)) = &self.latest
            && *step > saved
            && writers.generation != plan.generation
        {
            let members: std::collections::BTreeSet<_> = plan.members.iter().collect();
            if writers.members.iter().any(|writer| !members.contains(writer)) {
                self.repeat(*kind);
            }
        }
    }

    /// A save was interrupted, so the next step is saved instead.
    pub(super) fn repeat(&mut self, kind: Kind) {
        self.outstanding = self.outstanding.max(Some(kind));
    }

    /// This rank's value for the vote: a sentinel, or the last save's age in microseconds. It asks
    /// for no recovery checkpoint shortly before the next scheduled save, which is `steps` away.
    pub(super) fn vote(&self, writing: bool, steps: u64, now: Duration) -> u64 {
        let age = self.own_age(now);
        let latest_kind = self.latest.as_ref().map_or(Kind::Regular, |(_, kind, _)| *kind);
        let failed = self.retry.filter(|retry| now >= retry.due).map(|_| latest_kind);
        let by_user = self.interval.filter(|interval| age >= *interval).map(|_| Kind::Regular);
        let timed = self.recovery_interval().filter(|time| age >= *time).map(|_| Kind::Recovery);
        let to_next_save = self.step_time.saturating_mul(steps.try_into().unwrap_or(u32::MAX));
        match self.outstanding.max(failed).max(by_user).max(timed) {
            _ if writing => WRITING,
            Some(Kind::Regular) => REGULAR,
            Some(Kind::Recovery) if Some(to_next_save) >= self.recovery_interval() => RECOVERY,
            _ => crate::clock::micros(age),
        }
    }

    pub(super) fn own_age(&self, now: Duration) -> Duration {
        self.last.map_or(Duration::ZERO, |(age, at)| age + now.saturating_sub(at))
    }

    /// `None` with `checkpoint.interval_minutes`. Keeps the storage busy for at most half the time.
    fn recovery_interval(&self) -> Option<Duration> {
        let is_on = self.saves_for_recovery && self.interval.is_none();
        let stall = self.stall.unwrap_or(self.step_time / SAVES_PER_STEP);
        let interval = recovery::interval(stall, self.between_rollbacks.filter(|_| is_on)?);
        Some(interval.max(self.write_time * 2))
    }

    pub(super) fn on_vote(&mut self, max_age: u64, now: Duration) {
        self.writing = max_age == WRITING;
        self.due = match max_age {
            REGULAR => Some(Kind::Regular),
            RECOVERY => Some(Kind::Recovery),
            _ => None,
        };
        // The vote itself takes time, so a rank's own count may be ahead of the result.
        let age = Duration::from_micros(max_age);
        let is_sentinel = max_age >= RECOVERY;
        if !is_sentinel && (self.last.is_none() || age > self.own_age(now)) {
            self.last = Some((age, now));
        }
    }

    /// The kind of save for the step just voted on. `scheduled` is set if one is due by step count.
    pub(super) fn due_save(&mut self, scheduled: bool, step_time: Duration) -> Option<Kind> {
        self.step_time = step_time;
        if scheduled && self.try_postpone() {
            return None;
        }
        self.due.max(scheduled.then_some(Kind::Regular))
    }

    /// Leaves a due save to a later step if a rank still uploads. Returns whether it did.
    pub(super) fn try_postpone(&mut self) -> bool {
        let postpones = self.may_postpone && self.writing;
        if postpones {
            tracing::warn!("a checkpoint is postponed: the previous one is still being uploaded");
            self.outstanding = Some(Kind::Regular);
        }
        postpones
    }
}
