//! `elastic events`: lists a job's incidents, the failures and mesh changes that paused training.

use std::{collections::BTreeMap, sync::Arc};

use actors::observer::COLLECTIVE_BROKE;
use clap::Args;
use common::exit::Exit;
use job::{
    incident::{Incident, Pause, Timeline},
    vocabulary::{Broken, Event},
};

use super::{Agents, no_job, other_target, records as read_log_lines, stacks};
use crate::{
    cli::EventsArgs,
    command::{
        ExitError, overview, print, print_line, remote::RemoteArgs, run::messages::recovery,
        timeline,
    },
};

#[derive(Default, Args)]
pub(in crate::command) struct DetailArgs {
    /// Print a table with the phases of each pause and the reasons for each layout, and each rank's
    /// last operations before a failed collective.
    #[arg(long, short)]
    verbose: bool,
}

/// [`run`] without a dump folder. If the default one has no job, it shows the only one nearby.
pub(in crate::command) fn run_nearby(
    args: &EventsArgs,
    remote: &RemoteArgs,
    details: &DetailArgs,
) -> Result<Exit, ExitError> {
    let Some(target) = other_target(&args.target, remote, args.json) else {
        return run(args, remote, details);
    };
    run(&EventsArgs { target, ..args.clone() }, remote, details)?;
    Ok(Exit::NoJob)
}

pub(in crate::command) fn run(
    args: &EventsArgs,
    remote: &RemoteArgs,
    details: &DetailArgs,
) -> Result<Exit, ExitError> {
    let mut agents = Agents::new(&args.target.dump_folder, remote);
    if args.json && !remote.names_job() {
        return raw_events(&read_log_lines(agents.dump), &no_job(agents.dump));
    }
    let answer = agents.status();
    let log_lines = agents.records().map_err(ExitError::no_job)?;
    let latest = match answer {
        Ok(_) if args.json => return raw_events(&log_lines, "the node has recorded no event yet"),
        Ok(status) => Some(status.job.incidents),
        Err(unanswered) => {
            let found = agents.look_up(unanswered);
            if log_lines.is_empty() && found.record.is_none() {
                return Err(ExitError::msg(Exit::NoJob, found.why));
            }
            eprintln!("elastic: {}", found.why);
            let shared = found.record.and_then(|record| record.history);
            let local = if remote.names_job() { None } else { report::latest_history(agents.dump) };
            let newest =
                local.into_iter().chain(shared).max_by_key(job::incident::History::version);
            newest.map(|history| history.incidents.clone())
        }
    };
    let incidents = merge_incidents(&log_lines, latest.as_ref());
    if args.json {
        // The flags name a job whose nodes do not answer. Its checkpoint folder has no event log.
        for (incident, pause) in &incidents {
            let line =
                serde_json::json!({"kind": "incident", "incident": incident, "pause": pause});
            print_line(&line.to_string());
        }
        // As with `status`, the exit code says that no node has answered.
        return Ok(Exit::NoJob);
    }
    if log_lines.iter().any(|line| line.starts_with(&format!("{{\"kind\":\"{}\"", appender::GAP))) {
        eprintln!(
            "elastic: an event log lost lines to a failing disk: old incidents may be missing"
        );
    }
    if incidents.is_empty() {
        print_line("no incidents");
    } else if details.verbose {
        print(&timeline::table(&incidents));
    } else {
        for (incident, pause) in &incidents {
            let sentence = recovery::sentence(incident, *pause);
            print_line(&format!("{}  {sentence}", overview::time(incident.noticed)));
        }
    }
    for (at, text) in latest.iter().flat_map(Timeline::revisions) {
        print_line(&format!(
            "{}  {}",
            overview::time(*at),
            actors::observer::stacks::printable(text)
        ));
    }
    if details.verbose {
        for Broken { rank, generation, reason, operations, .. } in
            of_kind(&log_lines, COLLECTIVE_BROKE)
        {
            print_line(&format!("generation {generation}, rank {rank} saw: {reason}"));
            operations.iter().for_each(|line| print_line(&format!("    {line}")));
        }
    }
    let stacks = of_kind(&log_lines, actors::observer::stacks::KIND);
    let incidents = Vec::from_iter(incidents.into_iter().map(|(incident, _)| incident));
    stacks::lines(&stacks, &incidents).iter().for_each(|line| print_line(line));
    Ok(Exit::Finished)
}

/// The job's state has only the latest incidents, and a log only those since its node joined.
fn merge_incidents(log_lines: &[String], latest: Option<&Timeline>) -> Vec<(Arc<Incident>, Pause)> {
    let latest = latest.into_iter().flat_map(Timeline::with_pauses);
    let latest = latest.map(|(incident, pause)| (Arc::clone(incident), pause));
    // Logged incidents win: they have ended, while an old history may still show them as open.
    let all = latest.chain(log_lines.iter().filter_map(|line| logged_incident(line)));
    let keyed = all.map(|(incident, pause)| ((incident.noticed, incident.from), (incident, pause)));
    BTreeMap::from_iter(keyed).into_values().collect()
}

fn logged_incident(line: &str) -> Option<(Arc<Incident>, Pause)> {
    match serde_json::from_str(line).ok()? {
        Event::Resumed { incident: Some(incident), pause, .. } => {
            let pause = pause.unwrap_or_else(|| Pause::estimate(&incident));
            Some((incident, pause))
        }
        _ => None,
    }
}

fn of_kind<T: serde::de::DeserializeOwned>(log_lines: &[String], kind: &str) -> Vec<T> {
    let ours = |value: &serde_json::Value| value["kind"] == kind;
    let values = log_lines.iter().filter_map(|line| serde_json::from_str(line).ok()).filter(ours);
    values.filter_map(|value| serde_json::from_value(value).ok()).collect()
}

fn raw_events(lines: &[String], if_empty: &str) -> Result<Exit, ExitError> {
    if lines.is_empty() {
        return Err(ExitError::msg(Exit::NoJob, if_empty));
    }
    lines.iter().for_each(|line| print_line(line));
    Ok(Exit::Finished)
}
