//! Incidents for people: a sentence while they happen, a table afterwards.

use std::{cmp::Reverse, fmt::Write as _, time::Duration};

use job::incident::{Accounting, Incident};

/// Milliseconds of an incident by phase. They add up to the time from the loss
/// being noticed to the first step after it, less what nobody measured.
pub(super) struct Phases {
    /// Agreeing on a plan.
    pub(super) agree: f64,
    /// Stopping the old generation, and agreeing on where to go on from.
    pub(super) stop: f64,
    /// Connecting the new mesh, as the slowest rank saw it.
    pub(super) rebuild: f64,
    /// Restoring state, as the slowest rank saw it.
    pub(super) restore: f64,
    /// The first step, which would have taken time anyway.
    pub(super) first_step: f64,
    /// All of it.
    pub(super) total: f64,
}

impl Phases {
    pub(super) fn of(incident: &Incident) -> Self {
        let between = |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e3;
        // An incident that is still open may have been planned again since its last seal.
        let sealed = incident.sealed.map_or(0, |at| at.0).max(incident.planned.0);
        let resumed = incident.resumed.map_or(sealed, |at| at.0);
        let timing = &incident.timing;
        Self {
            agree: between(incident.noticed.0, incident.planned.0),
            stop: between(incident.planned.0, sealed),
            rebuild: timing.rebuild_micros as f64 / 1e3,
            restore: timing.restore_micros as f64 / 1e3,
            first_step: timing.step_micros as f64 / 1e3,
            total: between(incident.noticed.0, resumed),
        }
    }

    /// Leaves out the step that a join or a leave waited for, which was useful work.
    fn of_pause(incident: &Incident) -> Self {
        let phases = Self::of(incident);
        match !incident.failure && incident.restore > Some(incident.committed) {
            true => Self { stop: 0.0, total: phases.total - phases.stop, ..phases },
            false => phases,
        }
    }

    fn pause(&self) -> f64 {
        (self.total - self.first_step).max(0.0)
    }
}

/// From when an incident was noticed to the start of the next step.
pub(super) fn pause(incident: &Incident) -> Duration {
    Duration::from_secs_f64(Phases::of_pause(incident).pause() / 1e3)
}

/// How training went on after an incident.
pub(super) fn sentence(incident: &Incident) -> String {
    let phases = Phases::of_pause(incident);
    let redone = match incident.steps_redone {
        0 => String::new(),
        1 => ", 1 step is redone".into(),
        steps => format!(", {steps} steps are redone"),
    };
    format!(
        "resumed after {:.0} ms and a step of {:.0} ms, from step {} of {} state{redone} (agree \
         {:.0}, stop {:.0}, rebuild {:.0}, restore {:.0})",
        phases.pause(),
        phases.first_step,
        incident.restore.map_or(0, |step| step.0),
        incident.tier,
        phases.agree,
        phases.stop,
        phases.rebuild,
        phases.restore,
    )
}

/// What the numbers of [`table`] mean.
pub(super) const LEGEND: &str =
    "Times are in ms from when the cause was noticed. The four phases are the pause's main parts.";

/// A line for each incident, with its phases in milliseconds.
pub(super) fn table<'a>(incidents: impl Iterator<Item = &'a Incident>) -> String {
    let mut text = format!(
        "{:<20} {:>9} {:>7} {:<10} {:>6} {:>7} {:>7} {:>6} {:>8} {:>8} {:>7}  why\n",
        "noticed",
        "ranks",
        "step",
        "state",
        "redone",
        "pause",
        "agree",
        "stop",
        "rebuild",
        "restore",
        "a step"
    );
    for incident in incidents {
        let phases = Phases::of_pause(incident);
        let noticed = std::time::UNIX_EPOCH + Duration::from_micros(incident.noticed.0);
        let _ = writeln!(
            text,
            "{:<20} {:>9} {:>7} {:<10} {:>6} {:>7.0} {:>7.0} {:>6.0} {:>8.0} {:>8.0} {:>7.0}  {} {}",
            humantime::format_rfc3339_seconds(noticed).to_string(),
            format!("{} > {}", incident.mesh_before.len(), incident.mesh_after.len()),
            incident.restore.map_or(0, |step| step.0),
            incident.tier,
            incident.steps_redone,
            phases.pause(),
            phases.agree,
            phases.stop,
            phases.rebuild,
            phases.restore,
            phases.first_step,
            if incident.failure { '!' } else { '-' },
            actors::observer::stacks::printable(&incident.cause),
        );
    }
    text
}

/// Where the time went (OBS-1), the largest part first.
pub(super) fn wall_time(accounting: &Accounting) -> String {
    let total = accounting.total().max(1) as f64;
    let mut kinds = accounting.kinds();
    kinds.sort_by_key(|(_, micros)| Reverse(*micros));
    let shares: Vec<String> = kinds
        .iter()
        .filter(|(_, micros)| *micros >= LEAST)
        .map(|(kind, micros)| {
            let (seconds, share) = (*micros as f64 / 1e6, *micros as f64 / total * 100.0);
            format!("{} {seconds:.1} s ({share:.0}%)", kind.replace('_', " "))
        })
        .collect();
    format!("wall time: {}", shares.join(", "))
}

/// Microseconds that show.
const LEAST: u64 = 50_000;

#[cfg(test)]
mod tests {
    use job::{Generation, Step, plan::Timestamp, report::ResumeTiming};

    use super::*;

    #[test]
    fn an_incident_is_told_by_phase() {
        let nodes = |names: &[&str]| {
            names.iter().map(|name| job::NodeId::new(*name).expect("a good name")).collect()
        };
        let at = |millis: u64| Timestamp(1_797_488_130_000_000 + millis * 1000);
        let timing = ResumeTiming {
            rebuild_micros: 12_000,
            restore_micros: 16_000,
            step_micros: 612_000,
            ..Default::default()
        };
        let incident = Incident {
            cause: "lost worker 7 of node n2 (SIGKILL)".into(),
            failure: true,
            from: Generation(1),
            to: Generation(2),
            mesh_before: nodes(&["n1", "n2"]),
            mesh_after: nodes(&["n1"]),
            committed: Step(22),
            restore: Some(Step(21)),
            tier: "live".into(),
            steps_redone: 1,
            noticed: at(0),
            planned: at(1),
            sealed: Some(at(21)),
            resumed: Some(at(661)),
            timing,
        };
        assert_eq!(
            sentence(&incident),
            "resumed after 49 ms and a step of 612 ms, from step 21 of live state, 1 step is \
             redone (agree 1, stop 20, rebuild 12, restore 16)"
        );
        let table = table(std::iter::once(&incident));
        let row: Vec<&str> = table.lines().nth(1).expect("a row").split_whitespace().collect();
        let expected = "2026-12-17T06:15:30Z 2 > 1 21 live 1 49 1 20 12 16 612 ! lost worker 7 of \
                        node n2 (SIGKILL)";
        assert_eq!(row.join(" "), expected);

        let (sealed, resumed) = (Some(at(30_001)), Some(at(30_641)));
        let join =
            Incident { failure: false, restore: Some(Step(23)), sealed, resumed, ..incident };
        assert!(sentence(&join).starts_with("resumed after 29 ms"), "{}", sentence(&join));
    }
}
