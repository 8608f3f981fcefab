//! Tells a job that stands still from one that is slow, and decides who alerts (ALERT-1).
//!
//! The leader alerts, or without a quorum the node whose name sorts first. That node may be dead,
//! or too new to know that the job has trained, so the other nodes follow in turn until they hear
//! of an alert. Nothing here acts on the job.

use std::time::Duration;

use job::{
    activity::Phase, deadlines::Deadline, incident::LastStep, plan::Timestamp,
    vocabulary::AgentMessage,
};
use job_types::{Era, Generation, Step};
use settings::timeouts::Timeouts;

use super::{
    AgentCore, Context, duration::format_duration, io::Effect, notice::Notice, status::Leader,
};

/// A longer time between two ticks means that this process was not running.
pub const MAX_TICK: Duration = Duration::from_secs(5);

/// An alert for the webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alert {
    pub change: Change,
    /// The latest step since this process started.
    pub step: Option<Step>,
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Stalled,
    Resumed,
}

/// Detects stalls. Every node keeps its detector across eras, because any node may have to alert.
#[derive(Default)]
pub(super) struct Detector {
    ticked_at: Option<Duration>,
    pub(super) last_step: Option<LastStep>,
    /// The job's generation when this node learned of `last_step`.
    last_generation: Option<(Era, Generation)>,
    /// When the latest seal went back behind `last_step`. A newer plan may soon replace that seal.
    rolled_back_at: Option<Timestamp>,
    since_step: Duration,
    /// The part of `since_step` in which the job has had no mesh or no quorum.
    halted: Duration,
    was_halted: bool,
    /// The longest time between two steps of one generation.
    longest_gap: Duration,
    /// Consecutive ticks in which this node has waited for another node to alert.
    deferred: u32,
    report: Option<Report>,
}

/// The alert about the current stall.
#[derive(Clone, Copy)]
struct Report {
    at: Duration,
    is_own: bool,
}

/// What a node sees at one tick.
struct Sample {
    now: Duration,
    /// The latest step since this process started, and its age.
    step: Option<(LastStep, Duration)>,
    generation: (Era, Generation),
    /// The step that this generation has started from, and when.
    seal: Option<(Step, Timestamp)>,
    has_mesh: bool,
    leader: Leader,
    /// After how many ticks this node alerts in another node's place, if it may.
    turn: Option<u32>,
}

impl Detector {
    fn tick(&mut self, timeouts: &Timeouts, sample: &Sample) -> Option<Change> {
        let previous_tick = self.ticked_at.replace(sample.now).unwrap_or(sample.now);
        let longest = MAX_TICK.max(Deadline::SampleGap { beats: 1 }.of(timeouts));
        let elapsed = sample.now.saturating_sub(previous_tick).min(longest);
        self.since_step += elapsed;
        let is_halted = matches!(sample.leader, Leader::Missing { .. }) || !sample.has_mesh;
        let was_halted = std::mem::replace(&mut self.was_halted, is_halted);
        if let Some((from, at)) = sample.seal
            && self.last_step.is_some_and(|last| from < last.step)
        {
            self.rolled_back_at = Some(at);
        }
        // A step that is redone after a rollback is progress. Each node stamps a step with its own
        // time, so only a seal between the two reports shows that the step was redone.
        let is_redone = |old: LastStep, new: LastStep| {
            self.rolled_back_at.is_some_and(|at| (old.at..new.at).contains(&at))
        };
        if let Some((step, age)) = sample.step
            && self.last_step.is_none_or(|old| step.step != old.step || is_redone(old, step))
        {
            self.last_step = Some(step);
            let previous = self.last_generation.replace(sample.generation);
            // A node that was cut off hears late of the last steps before the stall.
            let stepped_at = sample.now.saturating_sub(age);
            if self.report.is_none_or(|report| report.at < stepped_at) {
                let is_comparable = previous == Some(sample.generation);
                return self.on_progress(timeouts, sample, is_comparable);
            }
        }
        // The halt may have begun just before the first tick that sees it.
        if is_halted && was_halted {
            self.halted += elapsed;
        }
        if self.report.is_some() || !self.is_overdue(timeouts, sample.leader) {
            return None;
        }
        let ticks_to_wait = if is_halted { sample.turn } else { None };
        self.deferred = if ticks_to_wait.is_some() { self.deferred + 1 } else { 0 };
        let is_my_turn = ticks_to_wait.is_some_and(|ticks| self.deferred > ticks);
        (sample.leader.is_reporter() || is_my_turn).then(|| {
            self.report = Some(Report { at: sample.now, is_own: true });
            Change::Stalled
        })
    }

    /// Handles a new step. `is_comparable` says that the previous step was of the same generation.
    fn on_progress(
        &mut self,
        timeouts: &Timeouts,
        sample: &Sample,
        is_comparable: bool,
    ) -> Option<Change> {
        if is_comparable && self.halted.is_zero() {
            // A gap that was a stall is capped, so that it does not hide all later stalls.
            let was_stalled = self.report.is_some() || self.is_overdue(timeouts, sample.leader);
            let limit =
                if was_stalled { Deadline::BusyStall.of(timeouts) } else { self.since_step };
            self.longest_gap = self.longest_gap.max(self.since_step.min(limit));
        }
        self.since_step = Duration::ZERO;
        self.halted = Duration::ZERO;
        self.deferred = 0;
        // The node that has alerted may be dead.
        (self.report.take()?.is_own || sample.leader.is_reporter()).then_some(Change::Resumed)
    }

    fn is_overdue(&self, timeouts: &Timeouts, leader: Leader) -> bool {
        let long = timeouts.long_phase();
        let short = Deadline::Stall.of(timeouts).max(timeouts.reform);
        // At the start, nodes arrive one by one and build their models.
        let halt_limit = if self.last_step.is_some() { short } else { long };
        // Ranks at work, as in a load, get the most time. `idle` is the time since any rank worked.
        let busy_limit = Deadline::BusyStall.of(timeouts).max(self.longest_gap * 3);
        let is_idle = matches!(leader, Leader::Here { idle } if idle.min(self.since_step) > long);
        self.halted > halt_limit || is_idle || self.since_step > busy_limit
    }
}

impl AgentCore {
    pub(super) fn check_stall(&mut self) {
        let cx = &self.cx;
        let leader = self.leader();
        let pause = self.stall.since_step;
        let sample = Sample {
            now: cx.now(),
            step: latest_step(cx),
            generation: (cx.job.era, cx.job.generation()),
            seal: cx.job.seal.as_ref().map(|seal| (seal.restore.step(), seal.at)),
            has_mesh: has_mesh(cx) && !self.quorum.is_overtaken(), // A newer era ends the mesh.
            leader,
            turn: self.turn_to_alert(leader),
        };
        if let Some(change) = self.stall.tick(&cx.timeouts, &sample) {
            let message = match change {
                Change::Stalled => self.describe_stall(),
                Change::Resumed => format!("training has resumed after {}", format_duration(pause)),
            };
            let step = self.stall.last_step.map(|last| last.step);
            self.cx.emit(Effect::Notice(Notice::Stall(Alert { change, step, message })));
        }
        // The leader relays alerts, because nodes without a vote have no links to each other.
        if let Some(report) = self.stall.report.filter(|report| report.is_own || self.leads()) {
            self.cx.broadcast(AgentMessage::Alerted(self.cx.since(report.at)));
        }
    }

    /// Notes that another node alerted `age` ago, unless the job has trained since.
    pub(super) fn on_alerted(&mut self, age: Duration) {
        // A stall's last step precedes its alert by a whole deadline. Half allows for late news.
        let min_step_age = age + Deadline::Stall.of(&self.cx.timeouts) / 2;
        if latest_step(&self.cx).is_none_or(|(_, step_age)| step_age > min_step_age) {
            let at = self.cx.now().saturating_sub(age);
            self.stall.report.get_or_insert(Report { at, is_own: false });
        }
    }

    /// A console line on why no step has ended lately. `None` while the job keeps its usual pace.
    pub(super) fn stall_line(&self) -> Option<String> {
        let stall = &self.stall;
        let activity = self.workers.activity();
        let phase = activity.map(|activity| activity.phase);
        let has_rank = activity.is_some_and(|activity| activity.place.is_some());
        let is_in_step = matches!(phase, Some(Phase::Computing | Phase::Voting | Phase::Applying));
        // A node without a rank sees no step in progress, and can judge only by earlier gaps.
        let keeps_pace = is_in_step || (!has_rank && stall.since_step < stall.longest_gap * 2);
        let is_training =
            stall.last_step.is_some() && stall.halted.is_zero() && stall.report.is_none();
        let is_ordinary = is_training && keeps_pace && self.waiting().is_none();
        let is_long = stall.since_step >= Deadline::Stall.of(&self.cx.timeouts);
        (is_long && !is_ordinary).then(|| self.describe_stall())
    }

    fn turn_to_alert(&self, leader: Leader) -> Option<u32> {
        let cx = &self.cx;
        let me = &cx.me.node;
        let ahead = match leader {
            Leader::Missing { .. } => cx.links.values().filter(|peer| *peer < me).count(),
            // Without a lease this node may be cut off from a job that has a mesh again.
            _ if has_mesh(cx) || cx.now() >= self.lease_until() => return None,
            _ => cx.job.live_nodes().take_while(|(name, _)| *name < me).count(),
        };
        // The node that should alert gets one failure budget, and each node ahead a third of one.
        let budget_ticks = cx.timeouts.budget.div_duration_f32(cx.timeouts.beat) as u32;
        Some(budget_ticks + budget_ticks * ahead as u32 / 3)
    }

    fn describe_stall(&self) -> String {
        let job = &self.cx.job;
        let cause = match self.leader() {
            Leader::Missing { .. } => Some("this node reaches no quorum".to_owned()),
            _ => self.waiting(),
        };
        let mut reasons = Vec::from_iter(cause);
        if reasons.is_empty() && !job.is_sealed() {
            let live = job.live_nodes().count();
            let min = job.spec.min_nodes;
            reasons.push(format!("waiting for a mesh: {live} of at least {min} nodes are members"));
        }
        let activity = self.workers.activity().filter(|activity| activity.phase != Phase::Idle);
        reasons.extend(activity.map(ToString::to_string));
        reasons.extend(self.storage_error().map(|error| error.why.clone()));
        if reasons.is_empty() {
            reasons.push(format!("waiting for the ranks of generation {}", job.generation()));
        }
        let time = format_duration(self.stall.since_step);
        let reasons = reasons.join("; ");
        match self.stall.last_step {
            Some(last) => format!("{time} since step {}; {reasons}", last.step),
            None => format!("no step in the first {time}; {reasons}"),
        }
    }
}

/// A mesh does not count while it waits for silent ranks, or only saves while nodes are missing.
fn has_mesh(cx: &Context) -> bool {
    let Some(plan) = &cx.job.plan else { return false };
    let mut nodes = plan.members.iter().filter_map(|member| cx.job.nodes.get(&member.worker.node));
    let is_graceful = cx.job.phase == job::state::Phase::Stopping
        || !cx.job.leavers().is_empty()
        || nodes.any(|node| node.standing == job::state::Standing::Leaving);
    let trains = plan.purpose == job::plan::Purpose::Train;
    !cx.job.has_silent_ranks() && !plan.members.is_empty() && (trains || is_graceful)
}

fn latest_step(cx: &Context) -> Option<(LastStep, Duration)> {
    let clock = &cx.time.clock;
    let last = clock.last_step().filter(|last| !clock.is_before_start(last.at))?;
    Some((last, Duration::from_micros(cx.at.clock.0.saturating_sub(last.at.0))))
}

#[cfg(test)]
mod tests {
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
        let timeouts = Timeouts::derive(second, second * 60).unwrap();
        let mut detector = Detector::default();
        let mut step = None;
        let seconds =
            life.iter().flat_map(|&(doing, minutes)| (0..minutes * 60).map(move |at| (doing, at)));
        let alerts = seconds.zip(0..).filter_map(|((doing, since), now)| {
            if doing == Doing::Step {
                step = Some((LastStep::new(Timestamp(now), Step(now), None), Duration::ZERO));
            }

            let leader = match doing {
                Doing::Step | Doing::Work => Leader::Here { idle: second },
                Doing::Idle | Doing::NoMesh => Leader::Here { idle: Duration::from_secs(since) },
                Doing::NoQuorum => Leader::Missing { is_first: true },
                Doing::CutOff => Leader::Elsewhere,
            };
            let sample = Sample {
                now: Duration::from_secs(now),
                step,
                generation: (Era(0), Generation(1)),
                seal: None,
                has_mesh: doing != Doing::NoMesh,
                leader,
                turn: None,
            };
            Some(match detector.tick(&timeouts, &sample)? {
                Change::Stalled => ("stalled", now / 60),
                Change::Resumed => ("resumed", now / 60),
            })
        });
        assert_eq!(Vec::from_iter(alerts), expected);
    }

    #[test]
    fn a_slow_job_is_no_stall_and_each_stall_is_reported_once() {
        use Doing::{CutOff, Idle, NoMesh, NoQuorum, Work};
        let step = (Doing::Step, 1);
        check(&[(NoMesh, 9), (Idle, 9), (Work, 40), step, (Work, 2), step, (Work, 50), step], &[]);
        // The job may have trained without this node.
        check(&[step, (CutOff, 600), step], &[]);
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
