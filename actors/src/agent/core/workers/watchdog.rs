//! Tells a slow worker from a hung one, by the samples of its activity that it sends (LIVE-3).
//!
//! Only time without progress is limited. A rank in a collective may be waiting for a slow peer,
//! so it is never blamed here: the leader aborts collectives when no rank at all is at work.

use std::time::Duration;

use job::{
    activity::{Activity, Phase},
    deadlines::Deadline,
};
use job_types::{Generation, Step, WorkerId};
use settings::timeouts::Timeouts;

use super::{Context, Effect, Record};
use crate::{observer::stacks::Cause, worker::protocol::BEATS_PER_SAMPLE};

#[derive(Debug, Default)]
pub(super) struct Watchdog {
    pub(super) activity: Option<Activity>,
    activity_at: Duration,
    without_progress: Duration,
    /// Where the rank was when its stacks were last sampled.
    sampled: Option<Position>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Position {
    generation: Generation,
    step: Step,
    counter: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The worker has nothing to do, or is waiting for its peers.
    Waiting,
    /// A rank is at work, and its peers have to wait for it.
    Working,
    /// The worker has just passed the step timeout, in a phase that has a longer limit.
    Slow,
    /// The worker has just passed [`connect_patience`] while connecting, which has its own timeout.
    SlowToConnect,
    /// The worker has waited for its peers for the step timeout.
    Stalled(Generation),
    /// The worker has passed the limit with this name.
    Hung(&'static str),
}

/// The time without progress after which connecting gets a warning. Long steps do not excuse it.
pub(super) fn connect_patience(timeouts: &Timeouts) -> Duration {
    timeouts.step.min(Duration::from_secs(60))
}

impl Watchdog {
    pub(super) fn sample(
        &mut self,
        activity: Activity,
        timeouts: &Timeouts,
        now: Duration,
    ) -> Verdict {
        let before = self.without_progress;
        if self.activity.as_ref() == Some(&activity) {
            let max_gap = Deadline::SampleGap { beats: BEATS_PER_SAMPLE }.of(timeouts);
            self.without_progress += now.saturating_sub(self.activity_at).min(max_gap);
        } else {
            self.without_progress = Duration::ZERO;
        }
        self.activity_at = now;
        let activity = self.activity.insert(activity);
        let idle = self.without_progress;
        // A busy backend is connecting or aborting, which shows no progress and may take long.
        let awaits_peers = activity.in_collective && !activity.backend_busy;
        let in_step =
            matches!(activity.phase, Phase::Computing | Phase::Voting | Phase::Validating);
        let (limit, name) = match (in_step || activity.in_collective) && !activity.backend_busy {
            true => (timeouts.step, "elastic.step_timeout_s"),
            false => (timeouts.long_phase(), "10 × elastic.step_timeout_s"),
        };
        let has_passed = |time| idle > time && before <= time;
        match (activity.phase, activity.place) {
            (Phase::Idle, _) => Verdict::Waiting,
            (Phase::Connecting, _) if has_passed(connect_patience(timeouts)) => {
                Verdict::SlowToConnect
            }
            (Phase::Connecting, _) => Verdict::Working,
            (_, Some((generation, _))) if idle > limit && activity.in_collective => {
                Verdict::Stalled(generation)
            }
            _ if idle > limit => Verdict::Hung(name),
            _ if has_passed(timeouts.step) => Verdict::Slow,
            (_, None) => Verdict::Waiting,
            _ if awaits_peers && !idle.is_zero() => Verdict::Waiting,
            _ => Verdict::Working,
        }
    }

    /// Samples the stacks of a rank that has waited long, and records them if the generation ends
    /// in that step. By the time that a peer counts as hung, the collective is being aborted.
    pub(super) fn sample_stacks(&mut self, cx: &mut Context, worker: WorkerId) {
        let Some(activity) = &self.activity else { return };
        let generation = cx.job.generation();
        if self.sampled.take_if(|sampled| sampled.generation != generation).is_some() {
            cx.emit(Effect::Record(Record::Stacks(worker, Cause::Waiting)));
        }
        self.sampled.take_if(|sampled| sampled.step != activity.step);
        let position = Position { generation, step: activity.step, counter: activity.counter };
        let has_waited_long = activity.in_collective
            && activity.place.is_some_and(|(ranked_in, _)| ranked_in == generation)
            && self.without_progress > Deadline::RankIsSlow.of(&cx.timeouts);
        if has_waited_long && self.sampled.replace(position) != Some(position) {
            cx.emit(Effect::Record(Record::SampleStacks(worker)));
        }
    }

    /// Records the sampled stacks, unless they are from an earlier step.
    pub(super) fn record_sample(&self, cx: &mut Context, worker: WorkerId, cause: Cause) {
        if self.sampled.is_some() {
            cx.emit(Effect::Record(Record::Stacks(worker, cause)));
        }
    }

    pub(super) fn stuck_for(&self) -> Option<Duration> {
        (self.activity.as_ref()?.phase != Phase::Idle).then_some(self.without_progress)
    }

    pub(super) fn describe(&self) -> String {
        let Some(activity) = &self.activity else { return "a worker has not started".into() };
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
