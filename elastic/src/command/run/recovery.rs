//! One plain line for each failure and membership change: what happened, how long training paused,
//! and what was lost. The phases and the reasons for a layout stay in `elastic events`.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant, UNIX_EPOCH},
};

use actors::{observer::stacks::printable, unstable::format_duration};
use job::{
    incident::Incident,
    plan::{Purpose, Timestamp},
    state::JobState,
    unstable::Event,
};

use crate::command::{counted, timeline};

/// A recovery that takes longer is reported twice: first its cause, and later its outcome.
const PATIENCE: Duration = Duration::from_secs(3);

/// Failures that are listed at the end of a run.
const LISTED: usize = 20;

#[derive(Default)]
pub(super) struct Recoveries {
    /// A cause that waits for its outcome, and when to print it without.
    held: Option<(String, Instant)>,
    /// Whether a cause of the current incident has been printed.
    has_printed: bool,
    /// When each recent failure was noticed, and when the last step before it had ended.
    last_steps: VecDeque<(Timestamp, Timestamp)>,
}

impl Recoveries {
    /// The lines to print for an event. Only the node that `leads` reports it.
    pub(super) fn on_event(&mut self, event: &Event, state: &JobState, leads: bool) -> Vec<String> {
        match event {
            Event::Planned { generation, mesh, reason, failure, .. } => {
                let plan = state.plan.as_ref().filter(|plan| plan.generation == *generation);
                let open = state.incidents().last().filter(|it| it.resumed.is_none());
                let open = open.filter(|it| it.to == *generation);
                if let Some((plan, incident)) = plan.zip(open).filter(|_| *failure) {
                    self.remember(incident.noticed, plan.last_step);
                }
                let mut lines = Vec::from_iter(self.release());
                let line = headline(*failure, reason);
                let trains = plan.is_some_and(|plan| plan.purpose == Purpose::Train);
                if leads && open.is_some() && trains && !mesh.is_empty() {
                    self.held = Some((line, Instant::now() + PATIENCE));
                } else if leads {
                    self.has_printed = true;
                    lines.push(if mesh.is_empty() { line + ". Training is paused." } else { line });
                }
                lines
            }
            Event::Resumed { incident, .. } => {
                let (held, has_printed) = (self.held.take(), std::mem::take(&mut self.has_printed));
                let Some(incident) = incident.as_ref().filter(|_| leads) else {
                    return Vec::from_iter(held.map(|(line, _)| line));
                };
                let cause = unprinted_cause(incident, held.map(|(line, _)| line), has_printed);
                vec![format!("{cause} {}", self.outcome(incident))]
            }
            Event::JobFailed { .. } | Event::JobStopping { .. } | Event::JobFinished { .. } => {
                Vec::from_iter(self.release())
            }
            _ => Vec::new(),
        }
    }

    /// The cause of a recovery that is taking long.
    pub(super) fn overdue(&mut self, now: Instant) -> Option<String> {
        self.held.as_ref().is_some_and(|(_, due)| *due <= now).then(|| self.release())?
    }

    /// The cause that has not been printed yet.
    pub(super) fn release(&mut self) -> Option<String> {
        let (line, _) = self.held.take()?;
        self.has_printed = true;
        Some(line)
    }

    fn remember(&mut self, noticed: Timestamp, last_step: Timestamp) {
        if self.last_steps.iter().all(|(known, _)| *known != noticed) {
            self.last_steps.push_front((noticed, last_step));
            self.last_steps.truncate(LISTED);
        }
    }

    /// Like the dashboard, this counts a failure's pause from the last step before it.
    fn pause(&self, incident: &Incident) -> String {
        let known = self.last_steps.iter().find(|(noticed, _)| *noticed == incident.noticed);
        let unnoticed = known.map_or(0, |(noticed, step)| noticed.0.saturating_sub(step.0));
        let pause = timeline::pause(incident) + Duration::from_micros(unnoticed);
        let time = match pause.as_secs_f64() {
            seconds @ ..1.0 => format!("{seconds:.2} s"),
            seconds @ ..60.0 => format!("{seconds:.1} s"),
            _ => format_duration(pause),
        };
        if incident.failure && known.is_none() { format!("at least {time}") } else { time }
    }

    fn outcome(&self, incident: &Incident) -> String {
        let nodes = counted(BTreeSet::from_iter(&incident.mesh_after).len(), "node");
        let (pause, step) = (self.pause(incident), incident.restore.unwrap_or_default());
        let from = match incident.tier.as_str() {
            "initial" => "the beginning".into(),
            "checkpoint" => format!("the checkpoint of step {step}"),
            _ => format!("step {step}"),
        };
        let text = format!("Training paused for {pause}, and continues on {nodes} from {from}.");
        match incident.failure || incident.steps_redone > 0 {
            true => format!("{text} {}", lost(incident)),
            false => text,
        }
    }

    /// The job's failures, for the end of a run.
    pub(super) fn list(&self, state: &JobState) -> String {
        let (count, _) = state.incidents.counts();
        if count == 0 {
            return "no failures\n".into();
        }
        let failures = Vec::from_iter(state.incidents().iter().filter(|it| it.failure));
        let newest = &failures[failures.len().saturating_sub(LISTED)..];
        let part = match newest.len() as u64 == count {
            true => "",
            false => ", of which these are the latest (elastic events shows all)",
        };
        let rows = newest.iter().map(|incident| {
            let at = UNIX_EPOCH + Duration::from_micros(incident.noticed.0);
            let outcome = match incident.resumed {
                Some(_) => format!("Paused for {}. {}", self.pause(incident), lost(incident)),
                None => "No further step followed.".into(),
            };
            format!(
                "  {}, step {}: {}. {outcome}\n",
                humantime::format_rfc3339_seconds(at),
                incident.committed.max(incident.restore.unwrap_or_default()),
                without_layout(&incident.cause)
            )
        });
        format!("{}{part}:\n{}", counted(count as usize, "failure"), String::from_iter(rows))
    }
}

/// The start of an incident's last line. `held` is the cause of its last plan.
fn unprinted_cause(incident: &Incident, held: Option<String>, has_printed: bool) -> String {
    let first = headline(incident.failure, &incident.cause);
    let cause = match held {
        None if has_printed => return "-".into(),
        Some(last) if has_printed || !incident.failure => last,
        // Another leader has planned for the first failure, and may not have reported it.
        Some(last) => match last.strip_prefix("! ").filter(|last| !first.contains(last)) {
            Some(last) => format!("{first}, then {last}"),
            None => first,
        },
        None => first,
    };
    cause + "."
}

fn headline(failure: bool, reason: &str) -> String {
    format!("{} {}", if failure { '!' } else { '-' }, without_layout(reason))
}

fn lost(incident: &Incident) -> String {
    match incident.steps_redone {
        0 => "No step was lost.".into(),
        1 => "1 step is redone.".into(),
        steps => format!("{steps} steps are redone."),
    }
}

/// Removes the planner's `; pp 1 × …` and ` (auto: …)` from the reasons of plans.
fn without_layout(reasons: &str) -> String {
    let mut text = printable(reasons);
    while let Some(start) = text.find(" (auto: ") {
        let end = text[start..].find(')').map_or(text.len(), |length| start + length + 1);
        text.replace_range(start..end, "");
    }
    while let Some(start) = text.find("; pp ") {
        let end =
            text[start + 1..].find([';', ',']).map_or(text.len(), |length| start + 1 + length);
        text.replace_range(start..end, "");
    }
    text
}

#[cfg(test)]
mod tests {
    use job::{Generation, NodeId, Step, report::ResumeTiming};

    use super::*;

    #[test]
    fn reasons_lose_their_layout() {
        let layout = "; pp 1 × dp_replicate 1 × dp_shard 2 (auto: in a step, a node sends an \
                      estimated 0.0 MB; each shard is on only 1 node)";
        let reasons =
            format!("b joins{layout}, then lost node a (x){layout}; 1 rank stands by (c)");
        assert_eq!(without_layout(&reasons), "b joins, then lost node a (x); 1 rank stands by (c)");
    }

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
            (true, Some("! lost node x"), false, "! lost node x."),
            (true, Some("! lost node a"), false, "! lost node x, then lost node a."),
            (true, Some("- started with 2 ranks"), false, "! lost node x."),
            (true, Some("- 2 ranks are ready"), true, "- 2 ranks are ready."),
            (true, None, true, "-"),
            (false, Some("- restarted after a stop"), false, "- restarted after a stop."),
        ] {
            let incident = Incident { failure, ..rollback() };
            assert_eq!(unprinted_cause(&incident, held.map(Into::into), has_printed), expected);
        }
    }

    #[test]
    fn the_pause_of_a_hang_includes_the_time_to_notice_it() {
        let incident = rollback();
        let mut recoveries = Recoveries::default();
        assert_eq!(recoveries.pause(&incident), "at least 0.20 s");
        recoveries.remember(at(40_000), at(10_000));
        assert_eq!(
            recoveries.outcome(&incident),
            "Training paused for 30.2 s, and continues on 1 node from the checkpoint of step 20. \
             2 steps are redone."
        );
    }
}
