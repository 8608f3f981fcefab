//! The phases of incidents: a sentence for the log, and a table for `elastic events --verbose`.

use std::{cmp::Reverse, fmt::Write as _, sync::Arc, time::Duration};

use actors::{agent::core::duration::format_duration, observer::stacks::printable};
use job::incident::{Accounting, Incident, Pause};

use super::overview;

/// A pause as the console and the alerts give it.
pub(super) fn duration(pause: Pause) -> String {
    let time = Duration::from_micros(pause.micros());
    match time.as_secs_f64() {
        seconds @ ..1.0 => format!("{seconds:.2} s"),
        seconds @ ..60.0 => format!("{seconds:.1} s"),
        _ => format_duration(time),
    }
}

const PHASES: [&str; 7] = ["detect", "wait", "restart", "agree", "abort", "rebuild", "restore"];

/// The milliseconds of each of [`PHASES`].
fn phases(pause: Pause) -> [f64; 7] {
    let time = pause.phases;
    let restart = time.stopped.saturating_add(time.startup);
    [time.detect, time.wait_for_nodes, restart, time.agree, time.abort, time.rebuild, time.restore]
        .map(millis)
}

fn millis(micros: u64) -> f64 {
    micros as f64 / 1e3
}

/// How training went on after an incident, for the log.
pub(super) fn sentence(incident: &Incident, pause: Pause) -> String {
    let at_least = if pause.steps_redone_is_lower_bound { "at least " } else { "" };
    let redone = match incident.steps_redone {
        0 => String::new(),
        1 => format!(", {at_least}1 step is redone"),
        steps => format!(", {at_least}{steps} steps are redone"),
    };
    let parts = PHASES.iter().zip(phases(pause)).filter(|(_, time)| *time > 0.0);
    let parts = Vec::from_iter(parts.map(|(name, time)| format!("{name} {time:.0}")));
    format!(
        "resumed after {:.0} ms and a step of {:.0} ms, from step {} of {} state{redone} ({})",
        millis(pause.micros()),
        millis(incident.timing.step_micros),
        incident.restore.map_or(0, |step| step.0),
        incident.tier,
        parts.join(", ")
    )
}

/// A line for each incident, with its phases in milliseconds.
pub(super) fn table(incidents: &[(Arc<Incident>, Pause)]) -> String {
    let mut text = format!(
        "{:<20} {:>9} {:>7} {:<10} {:>6} {:>7}",
        "noticed", "ranks", "step", "state", "redone", "pause"
    );
    text.extend(PHASES.map(|name| format!(" {name:>7}")));
    text += "  a step  why\n";
    for (incident, pause) in incidents {
        let _ = write!(
            text,
            "{:<20} {:>9} {:>7} {:<10} {:>6} {:>7.0}",
            overview::time(incident.noticed),
            format!("{} > {}", incident.mesh_before.len(), incident.mesh_after.len()),
            incident.restore.unwrap_or(incident.committed).0,
            if incident.tier.is_empty() { "-" } else { &incident.tier },
            incident.steps_redone,
            millis(pause.micros()),
        );
        text.extend(phases(*pause).map(|time| format!(" {time:>7.0}")));
        let _ = writeln!(
            text,
            " {:>7.0}  {} {}",
            millis(incident.timing.step_micros),
            if incident.failure { '!' } else { '-' },
            printable(&incident.cause),
        );
    }
    text + "Times are in ms. The pause is the sum of the seven phases after it: `wait` is for \
            nodes, and `restart` follows a stop. `redone` counts the steps that the job knows of.\n"
}

/// Where the time went (OBS-1), the largest part first. `validation` is a part of the productive.
pub(super) fn wall_time(accounting: &Accounting, validation: u64) -> String {
    let total = accounting.total().max(1) as f64;
    let (phases, mut kinds): (Vec<_>, Vec<_>) =
        accounting.kinds().into_iter().partition(|(kind, _)| PHASES.contains(kind));
    kinds.push(("recovery", phases.iter().map(|(_, micros)| micros).sum()));
    kinds.sort_by_key(|(_, micros)| Reverse(*micros));
    let shares: Vec<String> = kinds
        .iter()
        .filter(|(_, micros)| *micros >= LEAST)
        .map(|(kind, micros)| {
            let (seconds, share) = (*micros as f64 / 1e6, *micros as f64 / total * 100.0);
            format!("{} {seconds:.1} s ({share:.0}%)", kind.replace('_', " "))
        })
        .collect();
    let validation = Some(validation.min(accounting.productive)).filter(|it| *it >= LEAST);
    let validation = validation.map(|micros| {
        let (seconds, share) = (micros as f64 / 1e6, micros as f64 / total * 100.0);
        format!("\n  of the productive time, validation took {seconds:.1} s ({share:.0}% of all)")
    });
    format!("wall time: {}{}", shares.join(", "), validation.unwrap_or_default())
}

/// Microseconds that show.
const LEAST: u64 = 50_000;

#[cfg(test)]
mod tests {
    use job::{plan::Timestamp, report::ResumeTiming};
    use job_types::{Generation, Step};

    use super::*;

    #[test]
    fn the_wall_time_sums_the_phases_of_recoveries() {
        let accounting = Accounting {
            productive: 9_000_000,
            detect: 600_000,
            agree: 10_000,
            restore: 390_000,
            ..Default::default()
        };
        let expected = "wall time: productive 9.0 s (90%), recovery 1.0 s (10%)";
        assert_eq!(wall_time(&accounting, 0), expected);
        let part = "\n  of the productive time, validation took 3.0 s (30% of all)";
        assert_eq!(wall_time(&accounting, 3_000_000), format!("{expected}{part}"));
    }

    #[test]
    fn an_incident_is_told_by_phase() {
        let nodes = |names: &[&str]| {
            names.iter().map(|name| job_types::NodeId::new(*name).expect("a good name")).collect()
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
            sentence(&incident, Pause::estimate(&incident)),
            "resumed after 49 ms and a step of 612 ms, from step 21 of live state, 1 step is \
             redone (agree 1, abort 20, rebuild 12, restore 16)"
        );
        let table = table(&[(incident.clone().into(), Pause::estimate(&incident))]);
        let row: Vec<&str> = table.lines().nth(1).expect("a row").split_whitespace().collect();
        let expected = "2026-12-17T06:15:30Z 2 > 1 21 live 1 49 0 0 0 1 20 12 16 612 ! lost worker \
                        7 of node n2 (SIGKILL)";
        assert_eq!(row.join(" "), expected);

        let (sealed, resumed) = (Some(at(30_001)), Some(at(30_641)));
        let join =
            Incident { failure: false, restore: Some(Step(23)), sealed, resumed, ..incident };
        assert_eq!(Pause::estimate(&join).micros(), 29_000);
    }
}
