//! `elastic status`: from the job's nodes, or else from its record (OBS-2).

use std::{path::Path, time::Duration};

use actors::{
    agent::{Status, folder::record::JobRecord},
    observer::stacks::printable,
};
use common::exit::Exit;
use job::{
    overview::{Condition, Overview},
    plan::Member,
    validations::Score,
};

use super::{
    counted, fail,
    job::{Agents, Recorded, other_target},
    overview, print, print_line,
    remote::RemoteArgs,
    status_json::{StatusJson, node_state},
    status_storage::StorageSummary,
    timeline,
};
use crate::cli::StatusArgs;

const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// [`run`] without a dump folder. If the default one has no job, it shows the only one nearby.
pub(super) fn run_nearby(args: &StatusArgs, remote: &RemoteArgs) -> Exit {
    let Some(target) = other_target(&args.target, remote, args.json) else {
        return run(args, remote);
    };
    let _ = run(&StatusArgs { target, ..args.clone() }, remote);
    Exit::NoJob
}

pub(super) fn run(args: &StatusArgs, remote: &RemoteArgs) -> Exit {
    let dump = &args.target.dump_folder;
    let mut client = Agents::new(dump, remote);
    loop {
        let first = match client.status() {
            Ok(first) => first,
            Err(unanswered) => return print_recorded(&client.look_up(unanswered), args.json),
        };
        let agents = client.statuses(&first);
        let status = newest(&agents).unwrap_or(&*first);
        let overview = overview_of(status, &agents);
        let text = if args.json {
            serde_json::to_string(&StatusJson::live(&overview, status, &agents)).unwrap_or_default()
        } else {
            table(&overview, status, &agents, dump)
        };
        if args.watch && !args.json {
            print("\x1b[2J\x1b[H");
        }
        print_line(&text);
        if !args.watch {
            return Exit::Finished;
        }
        std::thread::sleep(WATCH_INTERVAL);
    }
}

/// Prints the job's stored record. The exit code says that no node has answered.
fn print_recorded(recorded: &Recorded, as_json: bool) -> Exit {
    match &recorded.record {
        Some(record) if as_json => {
            let json = StatusJson::recorded(record, recorded.is_held);
            print_line(&serde_json::to_string(&json).unwrap_or_default());
        }
        Some(record) => print_line(&recorded_lines(record).join("\n")),
        None => {}
    }
    fail(Exit::NoJob, &recorded.why)
}

fn recorded_lines(record: &JobRecord) -> Vec<String> {
    let job = &record.overview;
    let eta = overview::eta(job).unwrap_or_default();
    let mut lines = vec![format!("job {}  {}{eta}", record.job, overview::headline(job))];
    lines.extend(condition_lines(job));
    lines.push(match job.checkpoint {
        Some(step) => format!("latest checkpoint: step {step}"),
        None => "latest checkpoint: none".into(),
    });
    if let Some(history) = &record.history {
        let (failures, changes) = history.incidents.counts();
        let failures = counted(failures as usize, "failure");
        let changes = counted(changes as usize, "planned change");
        lines.push(format!("{failures}, {changes} (joins, departures and stops)"));
        lines.push(timeline::wall_time(&history.incidents.accounting(), job.validations.micros()));
    }
    lines
}

/// Why the job does not train and since when, its nodes, and its result.
fn condition_lines(job: &Overview) -> Vec<String> {
    let mut lines = Vec::new();
    let since = job.since.map(|since| format!("since {}", overview::time(since)));
    let reason = job.reason.as_deref().map(|reason| match job.condition {
        Condition::Failed => reason.to_owned(),
        _ => printable(reason),
    });
    let why = Vec::from_iter(since.into_iter().chain(reason));
    if !why.is_empty() {
        lines.push(why.join(": "));
    }
    let nodes = job.capacity;
    if nodes.wanted > 0 {
        lines.push(format!(
            "nodes: {} present, {} needed, up to {} wanted",
            nodes.present, nodes.needed, nodes.wanted
        ));
    }
    let refusal = job.refusal.as_deref().filter(|_| nodes.wanted > 0);
    lines.extend(refusal.map(|why| format!("nodes are being refused: {}", printable(why))));
    lines.extend(
        job.unused_gpus.as_deref().map(|why| format!("the GPUs are unused: {}", printable(why))),
    );
    lines.extend(job.validations.best().map(|Score { step, loss }| {
        format!("best step: {step}, with the validation loss {loss:.5}")
    }));
    lines.extend(job.node_hours().map(|hours| format!("node hours: {hours:.2}")));
    lines.extend(overview::digest_lines(job));
    lines
}

/// The leader's overview, since it hears from all nodes, with the latest step that workers report.
fn overview_of(status: &Status, agents: &[Status]) -> Overview {
    let leader = agents.iter().find(|agent| status.leader.as_ref() == Some(&agent.node));
    let mut overview = Overview::of(&leader.unwrap_or(status).job);
    // A worker that stands by keeps its last step.
    let workers =
        agents.iter().flat_map(|agent| &agent.workers).filter(|worker| worker.rank.is_some());
    // After a rollback, a worker reports its old step until it has taken a new one.
    if overview.condition == Condition::Training
        && let Some(worker) = workers.max_by_key(|worker| worker.step)
        && let Some(step) = worker.step
    {
        overview.step = job_types::Step(step);
        overview.loss = worker.loss.filter(|loss| loss.is_finite());
    }
    overview
}

/// The most recent status. A node that has just started may know only the state on its disk.
fn newest(agents: &[Status]) -> Option<&Status> {
    agents.iter().max_by_key(|status| {
        let job = &status.job;
        (job.era, job.generation(), job.is_sealed(), status.lease_micros)
    })
}

fn table(overview: &Overview, status: &Status, agents: &[Status], dump: &Path) -> String {
    let job = &status.job;
    let usage = super::usage::Usage::new(job).filter(|_| job.is_going());
    let mut pace = String::new();
    if overview.condition == Condition::Training && overview.counts_steps() {
        let workers = agents.iter().flat_map(|agent| &agent.workers);
        let rate = workers.max_by_key(|worker| worker.step).and_then(|worker| worker.tokens_per_s);
        let unit = usage.as_ref().map_or("tok/s", super::usage::Usage::rate_unit);
        pace.extend(rate.map(|rate| format!("  {rate:.0} {unit}")));
        pace.extend(overview::eta(overview));
    }
    let members = job.plan.iter().flat_map(|plan| &plan.members);
    let rank_nodes: Vec<String> = members.map(|member| member.worker.node.to_string()).collect();
    let mut text = format!(
        "job {}  {}{pace}  generation {}  leader {}\n",
        job.spec.job,
        overview::headline(overview),
        job.generation(),
        status.leader.as_ref().map_or("none", |leader| leader.as_str()),
    );
    text.extend(condition_lines(overview).into_iter().map(|line| line + "\n"));
    if !rank_nodes.is_empty() {
        text += &format!("mesh {}: {}\n", job.mesh().brief(), rank_nodes.join(" "));
    }
    let checkpoints = Vec::from_iter(job.checkpoints.keys().map(ToString::to_string));
    text += &match checkpoints.len() {
        0 => "checkpoints: none yet\n".to_owned(),
        1 => format!("checkpoints: step {}\n", checkpoints[0]),
        _ => format!("checkpoints: steps {}\n", checkpoints.join(", ")),
    };
    text.extend(overview.upload.map(|(step, percent)| match percent {
        0 => format!("saving step {step}: the last requests are in flight\n"),
        _ => format!("saving step {step}: {percent}% left to write\n"),
    }));
    let standbys = super::status_health::standbys(status, agents);
    let lines = usage.iter().flat_map(|usage| usage.lines(overview.condition, dump, standbys));
    text.extend(lines.map(|line| line + "\n"));
    if status.leader.is_none() && job.is_going() {
        text += "no leader: training stands still until a quorum elects one, and this is the last \
                 known state\n";
    } else if status.leader.is_none() {
        text += "no leader: the nodes and processes below are those of the job's last run\n";
    }
    text += &StorageSummary::new(status, agents).warning().unwrap_or_default();
    text.extend(job.loss_explosion().map(|rise| format!("{rise}\n")));
    text += &super::status_health::HealthSummary::new(status, agents).lines();
    if !job.reforming.automatic {
        text += &format!("automatic recovery from quorum loss is off: {}\n", job.reforming.why);
    }
    let accounting = job.incidents.accounting();
    text += &format!("{}\n", timeline::wall_time(&accounting, overview.validations.micros()));
    let leader = agents.iter().filter(|agent| status.leader.as_ref() == Some(&agent.node));
    let mut leader_first = leader.chain([status]).chain(agents);
    if let Some(waiting) = leader_first.find_map(|agent| agent.waiting.as_ref())
        && overview.reason.as_ref() != Some(waiting)
    {
        text += &format!("{waiting}\n");
    }
    text += &format!(
        "{:<12} {:<12} {:<10} {:<22} {:>8}  workers (pid: rank, step)\n",
        "node", "zone", "state", "address", "agent"
    );
    let mesh = job.mesh();
    let with_stage = |rank: u32| match mesh.stages {
        1 => rank.to_string(),
        _ => format!("{rank} (stage {})", mesh.place(rank).stage),
    };
    for (name, node) in &job.nodes {
        let agent = agents.iter().find(|agent| agent.node == *name);
        let ranks = || {
            let members = job.plan.iter().flat_map(|plan| plan.members.iter().enumerate());
            let here = members.filter(|(_, member)| member.worker.node == *name);
            let rank = |(rank, member): (usize, &Member)| {
                format!("{}: rank {}", member.pid, with_stage(rank as u32))
            };
            here.map(rank).collect::<Vec<_>>().join("; ")
        };
        // Only some agents are asked for their status. The other nodes' ranks come from the plan.
        let workers = agent.map_or_else(ranks, |agent| {
            let worker = |w: &actors::agent::WorkerStatus| {
                let rank = w.rank.map_or("-".to_owned(), with_stage);
                let step = w.step.map_or("-".to_owned(), |step| step.to_string());
                format!("{}: rank {rank}, step {step}", w.pid)
            };
            agent.workers.iter().map(worker).collect::<Vec<_>>().join("; ")
        });
        text += &format!(
            "{:<12} {:<12} {:<10} {:<22} {:>8}  {workers}\n",
            name.as_str(),
            overview.domains.get(name).map_or("-".into(), |zone| printable(zone)),
            node_state(node),
            node.address.to_string(),
            if node.is_live() { node.pid.to_string() } else { "-".to_owned() },
        );
    }
    text.trim_end().to_owned()
}
