//! Tells a job that stands still from one that is slow, and says what it is doing between steps.
//!
//! Only this node's monotonic clock counts, and nothing here acts on the job.

use std::time::Duration;

use actors::unstable::{Leader, Vitals};
use job::{Era, Generation, activity::Phase, incident::LastStep, timeouts::Timeouts};

use super::progress::clock;

/// A longer time between two ticks means that this process was not running.
pub(super) const MAX_TICK: Duration = Duration::from_secs(5);
const MAX_PATIENCE: Duration = Duration::from_secs(30);
/// Step timeouts without a step while ranks are at work, as in a load or an evaluation.
const BUSY_TIMEOUTS: u32 = 60;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    Stalled(String),
    Resumed(String),
}

/// Every node keeps one, because any of them may come to speak for the job.
pub(super) struct Detector {
    timeouts: Timeouts,
    last: Option<(LastStep, (Era, Generation))>,
    /// The time since that step, and how much of it the job has had no mesh or no quorum.
    silent: Duration,
    halted: Duration,
    /// The longest time between two steps of one generation.
    longest: Duration,
    has_reported: bool,
    /// Whether this node has seen the stall, which a node that is now dead may have reported.
    is_stalled: bool,
}

impl Detector {
    pub(super) fn new(timeouts: Timeouts) -> Self {
        let (last, silent, halted, longest, has_reported) = Default::default();
        Self { timeouts, last, silent, halted, longest, has_reported, is_stalled: false }
    }

    /// A shorter time without a step is no news.
    pub(super) fn patience(&self) -> Duration {
        (self.timeouts.step / 2).min(MAX_PATIENCE)
    }

    /// Returns whether this node reports the current stall for the first time.
    pub(super) fn report(&mut self) -> bool {
        self.is_stalled = true;
        !std::mem::replace(&mut self.has_reported, true)
    }

    /// Takes the latest vitals, and the time since the previous call.
    pub(super) fn tick(&mut self, vitals: &Vitals, elapsed: Duration) -> Option<Change> {
        let (elapsed, state) = (elapsed.min(MAX_TICK), &vitals.state);
        self.silent += elapsed;
        let generation = (state.era, state.generation());
        // Each rank's node stamps the same step with its own time.
        let is_new = |new: &LastStep| self.last.is_none_or(|(old, _)| new.step != old.step);
        if let Some(new) = vitals.last_step.filter(is_new) {
            let pause = std::mem::take(&mut self.silent);
            let was_stalled = std::mem::take(&mut self.is_stalled);
            let previous = self.last.replace((new, generation));
            if std::mem::take(&mut self.halted).is_zero()
                && previous.is_some_and(|(_, of)| of == generation)
            {
                let limit = if was_stalled { self.timeouts.step * BUSY_TIMEOUTS } else { pause };
                self.longest = self.longest.max(pause.min(limit));
            }
            return (std::mem::take(&mut self.has_reported) || was_stalled && vitals.speaks())
                .then(|| Change::Resumed(format!("training has resumed after {}", clock(pause))));
        }
        if matches!(vitals.leader, Leader::Missing { .. }) || !vitals.has_mesh {
            self.halted += elapsed;
        }
        let is_overdue = self.is_overdue(vitals);
        self.is_stalled |= is_overdue;
        let is_news = is_overdue && vitals.speaks() && self.report();
        is_news.then(|| Change::Stalled(self.describe(vitals)))
    }

    /// What the job is doing, unless it is taking steps at its own pace.
    pub(super) fn line(&self, vitals: &Vitals) -> Option<String> {
        let phase = vitals.activity.as_ref().map(|activity| activity.phase);
        let is_ordinary = self.last.is_some()
            && self.halted.is_zero()
            && !self.has_reported
            && vitals.waiting.is_none()
            && (matches!(phase, Some(Phase::Computing | Phase::Voting | Phase::Applying))
                || !has_rank(vitals) && self.silent < self.longest * 2);
        (self.silent >= self.patience() && !is_ordinary).then(|| self.describe(vitals))
    }

    fn is_overdue(&self, vitals: &Vitals) -> bool {
        let long = self.timeouts.long_phase();
        // At the start, nodes arrive one by one and build their models.
        let halt =
            if self.last.is_some() { self.patience().max(self.timeouts.reform) } else { long };
        self.halted > halt
            || matches!(vitals.leader, Leader::Here { idle } if idle.min(self.silent) > long)
            || self.silent > (self.timeouts.step * BUSY_TIMEOUTS).max(self.longest * 3)
    }

    fn describe(&self, vitals: &Vitals) -> String {
        let quorum = matches!(vitals.leader, Leader::Missing { .. })
            .then(|| "this node reaches no quorum".to_owned());
        let activity = vitals.activity.iter().filter(|activity| activity.phase != Phase::Idle);
        let storage = vitals.storage_error.iter().map(|error| error.why.clone());
        let reasons = quorum
            .or_else(|| vitals.waiting.clone())
            .into_iter()
            .chain(activity.map(ToString::to_string))
            .chain(storage);
        let head = match self.last {
            Some((last, _)) => format!("{} since step {}", clock(self.silent), last.step),
            None => format!("no step in the first {}", clock(self.silent)),
        };
        reasons.fold(head, |line, reason| format!("{line}; {reason}"))
    }
}

fn has_rank(vitals: &Vitals) -> bool {
    vitals.activity.as_ref().is_some_and(|activity| activity.place.is_some())
}

#[cfg(test)]
mod tests {
    use job::{Step, plan::Timestamp, state::JobState};

    use super::*;

    #[derive(Clone, Copy, PartialEq)]
    enum Doing {
        Step,
        Work,
        Idle,
        NoMesh,
        NoQuorum,
        CutOff,
    }

    /// The minutes in which the alerts come, at the default timeouts. `life` is in minutes too.
    #[track_caller]
    fn check(life: &[(Doing, u64)], expected: &[(&str, u64)]) {
        let second = Duration::from_secs(1);
        let mut detector = Detector::new(Timeouts::derive(second, second * 60).unwrap());
        let state = JobState::found(crate::command::run::tests::spec(), Era(0), Timestamp(0));
        let mut vitals = Vitals {
            state: state.into(),
            has_mesh: true,
            leader: Leader::Elsewhere,
            last_step: None,
            waiting: None,
            activity: None,
            storage_error: None,
        };
        let seconds =
            life.iter().flat_map(|&(doing, minutes)| (0..minutes * 60).map(move |at| (doing, at)));
        let alerts = seconds.zip(0..).filter_map(|((doing, since), now)| {
            if doing == Doing::Step {
                vitals.last_step = Some(LastStep::new(Timestamp(now), Step(now), None));
            }
            vitals.has_mesh = doing != Doing::NoMesh;
            vitals.leader = match doing {
                Doing::Step | Doing::Work => Leader::Here { idle: second },
                Doing::Idle | Doing::NoMesh => Leader::Here { idle: Duration::from_secs(since) },
                Doing::NoQuorum => Leader::Missing { is_first: true },
                Doing::CutOff => Leader::Elsewhere,
            };
            Some(match detector.tick(&vitals, second)? {
                Change::Stalled(_) => ("stalled", now / 60),
                Change::Resumed(_) => ("resumed", now / 60),
            })
        });
        assert_eq!(Vec::from_iter(alerts), expected);
    }

    #[test]
    fn a_slow_job_is_no_stall_and_each_stall_is_reported_once() {
        use Doing::{CutOff, Idle, NoMesh, NoQuorum, Work};
        let step = (Doing::Step, 1);
        check(&[(NoMesh, 9), (Idle, 9), (Work, 40), step, (Work, 2), step, (Work, 50), step], &[]);
        // This node takes over from the one that has reported the stall.
        check(&[step, (CutOff, 600), step], &[("resumed", 601)]);
        let bounded = [("stalled", 61), ("resumed", 481), ("stalled", 662)];
        check(&[step, (Work, 480), step, (Work, 200)], &bounded);
        check(&[(NoMesh, 600)], &[("stalled", 10)]);
        check(&[step, (Idle, 600)], &[("stalled", 11)]);
        for halt in [NoMesh, NoQuorum] {
            let expected = [("stalled", 1), ("resumed", 100), ("stalled", 161)];
            check(&[step, (halt, 99), step, (Work, 61)], &expected);
        }
        // The second evaluation of this length is expected.
        check(&[step, (Work, 99), step, (Work, 120), step], &[("stalled", 61), ("resumed", 100)]);
    }
}
