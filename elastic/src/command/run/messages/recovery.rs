//! One plain line for each failure and membership change: what happened, how long training paused,
//! and what was lost. The console prints it, and the alerts quote it (OBS-2). The phases and the
//! reasons for a layout stay in `elastic events`. An incident is one interruption of training. It
//! may take several plans, each with its own cause, and is open until a step follows.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use actors::observer::stacks::printable;
use job::{
    incident::{Incident, Pause},
    plan::Purpose,
    state::{JobState, StopCause},
    stored::without_layout,
    vocabulary::Event,
};

use crate::command::{counted, overview, timeline};

/// A recovery that takes longer is reported twice: first its cause, and later its outcome.
const OUTCOME_WAIT: Duration = Duration::from_secs(3);

const MAX_LISTED_FAILURES: usize = 20;

#[derive(Default)]
pub(crate) struct Recoveries {
    /// While training is about to resume: the cause to print with the outcome, and its deadline.
    held: Option<(Cause, Instant)>,
    reported: Reported,
}

/// Why a generation was planned.
struct Cause {
    failure: bool,
    /// The plan's reason, as it is printed.
    reason: String,
}

impl Cause {
    fn new(failure: bool, reason: &str) -> Self {
        Self { failure, reason: without_layout(&printable(reason)) }
    }

    fn headline(&self) -> String {
        format!("{} {}", if self.failure { '!' } else { '-' }, self.reason)
    }

    /// The headline and a `suffix`, with an alert if it is a failure.
    fn line(&self, suffix: &str) -> Line {
        Line::new(self.headline() + suffix, self.failure.then_some("failure"))
    }
}

/// What has been said of the current incident.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Reported {
    #[default]
    Nothing,
    /// A cause without an alert, such as the first plan after a lost quorum.
    Line,
    /// A cause, with a `failure` alert.
    Alert,
}

impl Reported {
    fn add(&mut self, line: &Line) {
        *self = (*self).max(if line.alerts.is_empty() { Self::Line } else { Self::Alert });
    }
}

/// A line for the console.
pub(crate) struct Line {
    pub(crate) text: String,
    /// The `event` and the `message` of each alert that goes with it.
    pub(crate) alerts: Vec<(&'static str, String)>,
}

impl Line {
    fn new(text: String, event: Option<&'static str>) -> Self {
        let alerts = Vec::from_iter(event.map(|event| (event, unmarked(&text).to_owned())));
        Self { text, alerts }
    }
}

impl Recoveries {
    /// The lines for an event. Only the node that `leads` reports it.
    pub(crate) fn on_event(&mut self, event: &Event, state: &JobState, leads: bool) -> Vec<Line> {
        match event {
            Event::Planned { generation, mesh, reason, failure, .. } => {
                let plan = state.plan.as_ref().filter(|plan| plan.generation == *generation);
                let open = state.incidents().last().filter(|it| it.resumed.is_none());
                let open = open.filter(|it| it.to == *generation);
                let mut lines = Vec::from_iter(self.release());
                let cause = Cause::new(*failure, reason);
                let is_restart = open.is_some_and(|open| was_requested(open, state.stop_cause()));
                let trains = plan.is_some_and(|plan| plan.purpose == Purpose::Train);
                if leads && open.is_some() && trains && !mesh.is_empty() && !is_restart {
                    self.held = Some((cause, Instant::now() + OUTCOME_WAIT));
                } else if leads {
                    let is_paused = mesh.is_empty() && !is_restart;
                    let line = cause.line(if is_paused { ". Training is paused." } else { "" });
                    self.reported.add(&line);
                    lines.push(line);
                }
                lines
            }
            Event::Sealed { restore, .. } if leads && state.stop_cause().is_some() => {
                let is_restart = state.phase == job::state::Phase::Running && restore.0 > 0;
                let line =
                    is_restart.then(|| Line::new(format!("- Resumed from step {restore}."), None));
                Vec::from_iter(line)
            }
            Event::Resumed { incident, pause, .. } => {
                let held = self.held.take().map(|(cause, _)| cause);
                let reported = std::mem::take(&mut self.reported);
                match incident {
                    Some(incident) if leads => {
                        let pause = pause.unwrap_or_else(|| Pause::estimate(incident));
                        Vec::from_iter(last_line(incident, pause, held, reported))
                    }
                    _ => Vec::from_iter(held.map(|cause| cause.line(""))),
                }
            }
            Event::JobFailed { .. } | Event::JobStopping { .. } | Event::JobFinished { .. } => {
                Vec::from_iter(self.release())
            }
            _ => Vec::new(),
        }
    }

    /// The cause of a recovery that is taking long.
    pub(crate) fn overdue(&mut self, now: Instant) -> Option<Line> {
        self.held.as_ref().is_some_and(|(_, due)| *due <= now).then(|| self.release())?
    }

    /// Takes the line of the cause that is held back.
    pub(crate) fn release(&mut self) -> Option<Line> {
        let (cause, _) = self.held.take()?;
        let line = cause.line("");
        self.reported.add(&line);
        Some(line)
    }
}

/// The job's failures, for the end of a run.
pub(crate) fn list(state: &JobState) -> String {
    let (count, _planned_changes) = state.incidents.counts();
    if count == 0 {
        return "no failures\n".into();
    }
    let failures = state.incidents.with_pauses().filter(|(incident, _)| incident.failure);
    let failures = Vec::from_iter(failures);
    let newest = &failures[failures.len().saturating_sub(MAX_LISTED_FAILURES)..];
    let part = match newest.len() as u64 == count {
        true => "",
        false => ", of which these are the latest (elastic events shows all)",
    };
    let rows = newest.iter().map(|(incident, pause)| {
        let outcome = match incident.resumed {
            Some(_) => {
                format!("Paused for {}. {}", timeline::duration(*pause), lost(incident, *pause))
            }
            None => "No further step followed.".into(),
        };
        format!(
            "  {}, step {}: {}. {outcome}\n",
            overview::time(incident.noticed),
            incident.committed.max(incident.restore.unwrap_or_default()),
            without_layout(&printable(&incident.cause))
        )
    });
    format!("{}{part}:\n{}", counted(count as usize, "failure"), String::from_iter(rows))
}

/// The console's line for a whole incident, for `elastic events`.
pub(crate) fn sentence(incident: &Incident, pause: Pause) -> String {
    let cause = Cause::new(incident.failure, &incident.cause).headline();
    match incident.resumed {
        Some(_) => format!("{cause}. {}", outcome(incident, pause)),
        None => format!("{cause}. No step has followed."),
    }
}

/// Whether the incident is only a requested stop, whose duration need not be reported.
fn was_requested(incident: &Incident, stop: Option<StopCause>) -> bool {
    !incident.failure && matches!(stop, Some(StopCause::Request | StopCause::Departure))
}

/// The line with an incident's outcome. `held` is the cause of its last plan.
fn last_line(
    incident: &Incident,
    pause: Pause,
    held: Option<Cause>,
    reported: Reported,
) -> Option<Line> {
    if was_requested(incident, pause.stop) && incident.steps_redone == 0 {
        return held.map(|cause| cause.line(""));
    }
    let holds_failure = held.as_ref().is_some_and(|held| held.failure);
    let cause = unprinted_cause(incident, held, reported != Reported::Nothing);
    let text = format!("{cause} {}", outcome(incident, pause));
    let redone = incident.steps_redone;
    let event = match reported {
        _ if holds_failure => Some("failure"),
        // A planned change needs no alert, and a rollback gets its own below.
        _ if !incident.failure || redone > 0 => None,
        Reported::Alert => Some("recovered"),
        // Without a quorum, there was no leader to report it.
        Reported::Nothing | Reported::Line => Some("failure"),
    };
    let mut line = Line::new(text, event);
    if let Some(step) = incident.restore
        && redone > 0
    {
        let steps = counted(redone as usize, "step");
        let message = format!("rolled back {steps}, to step {step}: {}", unmarked(&line.text));
        line.alerts.push(("rollback", message));
    }
    Some(line)
}

fn outcome(incident: &Incident, pause: Pause) -> String {
    let nodes = counted(BTreeSet::from_iter(&incident.mesh_after).len(), "node");
    let step = incident.restore.unwrap_or_default();
    let start = match incident.tier.as_str() {
        "initial" => "from the beginning".into(),
        "checkpoint" => format!("from the checkpoint of step {step}"),
        _ => format!("after step {step}"),
    };
    let length = timeline::duration(pause);
    let text = format!("Training paused for {length}, and continues on {nodes} {start}.");
    match incident.failure || incident.steps_redone > 0 {
        true => format!("{text} {}", lost(incident, pause)),
        false => text,
    }
}

pub(crate) fn unmarked(line: &str) -> &str {
    line.trim_start_matches(['!', '-', ' '])
}

/// The start of an incident's last line. `held` is the cause of its last plan.
fn unprinted_cause(incident: &Incident, held: Option<Cause>, has_printed: bool) -> String {
    let first = Cause::new(incident.failure, &incident.cause).headline();
    let cause = match held {
        None if has_printed => return "-".into(),
        Some(last) if has_printed || !incident.failure => last.headline(),
        // Another leader has planned for the first failure, and may not have reported it.
        Some(last) if last.failure && !first.contains(&last.reason) => {
            format!("{first}, then {}", last.reason)
        }
        _ => first,
    };
    cause + "."
}

/// Says how many steps an incident has cost (OBS-3).
fn lost(incident: &Incident, pause: Pause) -> String {
    let at_least = if pause.steps_redone_is_lower_bound { "At least " } else { "" };
    match incident.steps_redone {
        0 if pause.steps_redone_is_lower_bound => {
            format!("Steps after {}, if any, are redone.", incident.restore.unwrap_or_default())
        }
        0 => "No step was lost.".into(),
        1 => format!("{at_least}1 step is redone."),
        steps => format!("{at_least}{steps} steps are redone."),
    }
}

#[cfg(test)]
mod tests {
    use job::{plan::Timestamp, report::ResumeTiming};
    use job_types::{Generation, NodeId, Step};

    use super::*;

    fn at(millis: u64) -> Timestamp {
        Timestamp(millis * 1000)
    }

    fn rollback() -> Incident {
        Incident {
            cause: "lost node x".into(),
            failure: true,
            from: Generation(1),
            to: Generation(2),
            mesh_before: Vec::new(),
            mesh_after: vec![NodeId::new("a").unwrap(); 8],
            committed: Step(22),
            restore: Some(Step(20)),
            tier: "checkpoint".into(),
            steps_redone: 2,
            noticed: at(40_000),
            planned: at(40_000),
            sealed: Some(at(40_100)),
            resumed: Some(at(43_200)),
            timing: ResumeTiming { step_micros: 3_000_000, ..Default::default() },
        }
    }

    #[test]
    fn every_cause_is_printed_once() {
        for (failure, held, has_printed, expected) in [
            (true, Some((true, "lost node x")), false, "! lost node x."),
            (true, Some((true, "lost node a")), false, "! lost node x, then lost node a."),
            (true, Some((false, "started with 2 ranks")), false, "! lost node x."),
            (true, Some((false, "2 ranks are ready")), true, "- 2 ranks are ready."),
            (true, None, true, "-"),
            (false, Some((false, "restarted after a stop")), false, "- restarted after a stop."),
        ] {
            let incident = Incident { failure, ..rollback() };
            let held = held.map(|(failure, reason)| Cause::new(failure, reason));
            assert_eq!(unprinted_cause(&incident, held, has_printed), expected);
        }
    }

    #[test]
    fn a_later_cause_that_the_incident_has_is_not_repeated() {
        let cause = "b joins; pp 1 × dp_shard 2, then lost node x".into();
        let incident = Incident { cause, ..rollback() };
        let held = Some(Cause::new(true, "lost node x; pp 1 × dp_shard 1"));
        assert_eq!(unprinted_cause(&incident, held, false), "! b joins, then lost node x.");
    }

    #[test]
    fn the_pause_of_a_hang_includes_the_time_to_notice_it() {
        let mut pause = Pause::estimate(&rollback());
        pause.phases.detect = 30_000_000;
        assert_eq!(
            outcome(&rollback(), pause),
            "Training paused for 30.2 s, and continues on 1 node from the checkpoint of step 20. \
             At least 2 steps are redone."
        );
    }

    #[test]
    fn obs_3_no_step_is_said_to_be_lost_only_if_the_job_knows_it() {
        for (steps_redone, is_lower_bound, expected) in [
            (0, false, "No step was lost."),
            (0, true, "Steps after 20, if any, are redone."),
            (1, true, "At least 1 step is redone."),
            (2, false, "2 steps are redone."),
        ] {
            let incident = Incident { steps_redone, ..rollback() };
            let mut pause = Pause::estimate(&incident);
            pause.steps_redone_is_lower_bound = is_lower_bound;
            let line = last_line(&incident, pause, None, Reported::Alert).unwrap();
            assert!(line.text.ends_with(&format!("step 20. {expected}")), "{}", line.text);
            assert!(line.alerts[0].1.ends_with(expected));
        }
    }

    #[test]
    fn a_failure_has_one_alert_for_its_cause_and_its_outcome_reaches_the_webhook() {
        for (steps_redone, is_held, reported, expected) in [
            (0, true, Reported::Nothing, &["failure"][..]),
            (0, false, Reported::Nothing, &["failure"]),
            (0, false, Reported::Line, &["failure"]),
            (0, false, Reported::Alert, &["recovered"]),
            (2, true, Reported::Nothing, &["failure", "rollback"]),
            (2, false, Reported::Alert, &["rollback"]),
        ] {
            let incident = Incident { steps_redone, ..rollback() };
            let held = is_held.then(|| Cause::new(true, "lost node x"));
            let line = last_line(&incident, Pause::estimate(&incident), held, reported).unwrap();
            assert_eq!(Vec::from_iter(line.alerts.iter().map(|(event, _)| *event)), expected);
            assert!(line.alerts.iter().all(|(_, message)| message.ends_with(unmarked(&line.text))));
        }
    }
}
