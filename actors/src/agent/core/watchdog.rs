//! Tells a slow worker from a hung one (LIVE-3).
//!
//! Only time without progress is limited. A rank in a collective may be waiting for a slow peer,
//! so it is never blamed here: the leader aborts collectives when no rank at all is at work.

use std::time::Duration;

use job::{
    Generation, Step, WorkerId,
    activity::{Activity, Phase},
    timeouts::Timeouts,
    unstable::Deadline,
};

use super::{
    Context,
    io::{Effect, Record},
};
use crate::{observer::stacks::Cause, worker::protocol::BEATS_PER_SAMPLE};

#[derive(Debug, Default)]
pub(super) struct Watchdog {
    last: Option<(Activity, Duration)>,
    without_progress: Duration,
    /// What the rank was doing when its stacks were last sampled.
    sampled: Option<(Generation, Step, u64)>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Health {
    /// Nothing is expected of it, or it is waiting for its peers.
    Waiting,
    /// A rank is at work, and its peers have to wait for it.
    Working,
    /// It has just passed the step timeout, in a phase that has a longer limit.
    Slow,
    /// It has just passed the step timeout while it connects, which has a timeout of its own.
    SlowToConnect,
    /// It has waited for its peers for the step timeout.
    Stalled(Generation),
    /// It has passed the limit with this name.
    Hung(&'static str),
}

impl Watchdog {
    pub(super) fn sample(
        &mut self,
        activity: Activity,
        timeouts: &Timeouts,
        now: Duration,
    ) -> Health {
        let before = self.without_progress;
        self.without_progress = match &self.last {
            Some((last, at)) if *last == activity => {
                let longest = Deadline::SampleGap { beats: BEATS_PER_SAMPLE }.of(timeouts);
                before + now.saturating_sub(*at).min(longest)
            }
            _ => Duration::ZERO,
        };
        let (activity, idle) = (&self.last.insert((activity, now)).0, self.without_progress);
        let in_step =
            matches!(activity.phase, Phase::Computing | Phase::Voting | Phase::Validating);
        let (limit, name) = match (in_step || activity.in_collective) && !activity.backend_busy {
            true => (timeouts.step, "elastic.step_timeout_s"),
            false => (timeouts.long_phase(), "10 × elastic.step_timeout_s"),
        };
        let has_become_slow = idle > timeouts.step && before <= timeouts.step;
        match (activity.phase, activity.place) {
            (Phase::Idle, _) => Health::Waiting,
            (Phase::Connecting, _) if has_become_slow => Health::SlowToConnect,
            (Phase::Connecting, _) => Health::Working,
            (_, Some((generation, _))) if idle > limit && activity.in_collective => {
                Health::Stalled(generation)
            }
            _ if idle > limit => Health::Hung(name),
            _ if has_become_slow => Health::Slow,
            (_, None) => Health::Waiting,
            _ if activity.in_collective && !activity.backend_busy && !idle.is_zero() => {
                Health::Waiting
            }
            _ => Health::Working,
        }
    }

    /// Samples the stacks of a rank that has waited long, and records them if the generation ends
    /// in that step. By the time that a peer counts as hung, the collective is being aborted.
    pub(super) fn sample_stacks(&mut self, cx: &mut Context, worker: WorkerId) {
        let Some((activity, _)) = &self.last else { return };
        if self.sampled.take_if(|(generation, ..)| *generation != cx.job.generation()).is_some() {
            cx.emit(Effect::Record(Record::Stacks(worker, Cause::Waiting)));
        }
        self.sampled.take_if(|(_, step, _)| *step != activity.step);
        let now = Some((cx.job.generation(), activity.step, activity.counter));
        if activity.in_collective
            && activity.place.is_some_and(|(generation, _)| generation == cx.job.generation())
            && self.without_progress > Deadline::RankIsSlow.of(&cx.timeouts)
            && std::mem::replace(&mut self.sampled, now) != now
        {
            cx.emit(Effect::Record(Record::SampleStacks(worker)));
        }
    }

    /// Records those stacks, unless they are from an earlier step.
    pub(super) fn record_sample(&self, cx: &mut Context, worker: WorkerId, cause: Cause) {
        if self.sampled.is_some() {
            cx.emit(Effect::Record(Record::Stacks(worker, cause)));
        }
    }

    /// A worker program of an earlier release sends no samples.
    pub(super) fn has_samples(&self) -> bool {
        self.last.is_some()
    }

    pub(super) fn activity(&self) -> Option<&Activity> {
        self.last.as_ref().map(|(activity, _)| activity)
    }

    /// Time without progress, unless the worker is idle.
    pub(super) fn stuck_for(&self) -> Option<Duration> {
        self.last
            .as_ref()
            .filter(|(last, _)| last.phase != Phase::Idle)
            .map(|_| self.without_progress)
    }

    pub(super) fn describe(&self) -> String {
        let Some((activity, _)) = &self.last else { return "a worker has not started".into() };
        let seconds = self.without_progress.as_secs();
        if activity.phase == Phase::Starting {
            return format!("a worker is still loading the script or the model after {seconds} s");
        }
        let verb = if activity.in_collective {
            "has waited for its peers"
        } else {
            "has made no progress"
        };
        format!("{activity} {verb} for {seconds} s")
    }
}
