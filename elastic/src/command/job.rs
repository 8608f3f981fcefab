//! `elastic status`, `events`, `drain` and `stop`: ask an agent of the job, on
//! this machine if there is one.

mod stacks;

use std::{collections::BTreeMap, fs, io::ErrorKind, path::Path, sync::Arc, time::Duration};

use actors::{
    agent::{AdminError, Response, Status},
    observer::{self, COLLECTIVE_BROKE, LogReader},
    unstable::admin::Request,
};
use common::process::send as ask;
use job::{incident::Incident, message::Broken, plan::Member, state::Phase, unstable::Event};
use report::node_folders;

use super::{
    fail, print, print_line,
    remote::{Remote, RemoteArgs},
    status_json::{StatusJson, job_state, node_state},
    status_storage::StorageSummary,
    timeline,
};
use crate::{
    cli::{DrainArgs, EventsArgs, StatusArgs, StopArgs},
    exit::Exit,
};

const WATCH: Duration = Duration::from_millis(500);

/// Asks any agent of the job in a dump folder.
pub(super) fn ask_any(dump: &Path, what: &Request) -> Result<Response, String> {
    let nodes = node_folders(dump);
    if nodes.is_empty() {
        return Err(no_job(dump));
    }
    let mut last = None;
    for folder in nodes {
        match ask(&folder, what) {
            Ok(response) => return Ok(response),
            Err(AdminError::Unreachable { error, .. })
                if matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound) => {}
            Err(error) => last = Some(error.to_string()),
        }
    }
    Err(last.unwrap_or_else(|| {
        format!("no node of {} runs on this machine now: {}", dump.display(), outcome(dump))
    }))
}

/// The way to a job's agents.
struct Agents<'a> {
    dump: &'a Path,
    flags: &'a RemoteArgs,
    /// Set if the last answer came from another machine.
    remote: Option<Remote>,
}

impl<'a> Agents<'a> {
    fn new(dump: &'a Path, flags: &'a RemoteArgs) -> Self {
        Self { dump, flags, remote: None }
    }

    fn ask(&mut self, what: &Request) -> Result<Response, String> {
        if let Some(Ok(response)) = self.remote.as_ref().map(|remote| remote.ask(what)) {
            return Ok(response);
        }
        self.remote = None;
        let local = match self.flags.names_job() {
            true => Err(no_job(self.dump)),
            false => ask_any(self.dump, what),
        };
        local
            .or_else(|why| self.remote.insert(self.flags.connect(self.dump)?.ok_or(why)?).ask(what))
    }

    /// The status of further agents: all of this machine, or a few of other machines.
    fn statuses(&self, first: &Status) -> Vec<Status> {
        let mut all = match &self.remote {
            Some(remote) => remote.others(first),
            None => local_others(self.dump, first),
        };
        all.push(first.clone());
        for status in &mut all {
            status.job.chain.clear();
        }
        all.sort_by(|a, b| a.node.cmp(&b.node));
        all
    }

    fn records(&self) -> Result<Vec<String>, String> {
        match &self.remote {
            _ if !self.flags.names_job() => Ok(records(self.dump)),
            Some(remote) => Ok(merge([remote.events()?])),
            None => Ok(Vec::new()),
        }
    }
}

/// Names the jobs one folder further down, where examples have theirs.
pub(super) fn no_job(dump: &Path) -> String {
    let below = fs::read_dir(dump).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut jobs: Vec<String> = below
        .filter(|folder| !node_folders(folder).is_empty())
        .map(|folder| format!("--dump-folder {}", folder.display()))
        .collect();
    jobs.sort();
    match jobs.is_empty() {
        true => {
            format!("no job in {}: pass its job.dump_folder with --dump-folder", dump.display())
        }
        false => format!("no job in {}; try {}", dump.display(), jobs.join(" or ")),
    }
}

/// What became of a job that does not answer, as its nodes recorded it.
fn outcome(dump: &Path) -> String {
    let told = |line: &String| match serde_json::from_str(line).ok()? {
        Event::JobFinished { report, .. } => {
            Some(format!("the job finished at step {}", report.step))
        }
        Event::JobFailed { why, .. } => Some(format!("the job failed: {why}")),
        Event::JobStopped { .. } => Some("the job was stopped; the same command resumes it".into()),
        Event::Planned { .. } | Event::JobStarted { .. } if !dump.join("checkpoint").exists() => {
            Some("pass --checkpoint-folder to look for it on other machines".into())
        }
        Event::Planned { .. } | Event::JobStarted { .. } => {
            Some("the nodes exited before the job finished; the same command resumes it".into())
        }
        _ => None,
    };
    records(dump).iter().rev().find_map(told).unwrap_or_else(|| "it never trained".into())
}

pub(super) fn status(args: &StatusArgs, remote: &RemoteArgs) -> Exit {
    let mut job = Agents::new(&args.target.dump_folder, remote);
    loop {
        match job.ask(&Request::Status) {
            Ok(Response::Status(first)) => {
                let agents = job.statuses(&first);
                let status = newest(&agents).unwrap_or(&*first);
                let text = if args.json {
                    serde_json::to_string(&StatusJson::new(status, &agents)).unwrap_or_default()
                } else {
                    table(status, &agents, job.dump)
                };
                if args.watch && !args.json {
                    print("\x1b[2J\x1b[H");
                }
                print_line(&text);
            }
            Ok(_) => return fail(Exit::Failed, &"the agent sent an unexpected response"),
            Err(why) => return fail(Exit::NoJob, &why),
        }
        if !args.watch {
            return Exit::Finished;
        }
        std::thread::sleep(WATCH);
    }
}

/// Returns a function that asks the job in `dump` whether its writes fail. That gives `None` if
/// no node answers.
pub(super) fn storage_warning<'a>(
    dump: &'a Path,
    flags: &'a RemoteArgs,
) -> impl FnMut() -> Option<Option<String>> + 'a {
    let mut job = Agents::new(dump, flags);
    move || match job.ask(&Request::Status) {
        Ok(Response::Status(status)) => {
            Some(StorageSummary::new(&status, std::slice::from_ref(&status)).warning())
        }
        _ => None,
    }
}

/// Who knows most: a node that was just started may know only what its disk does.
fn newest(agents: &[Status]) -> Option<&Status> {
    agents.iter().max_by_key(|status| {
        let job = &status.job;
        (job.era, job.generation(), job.is_sealed(), status.lease_micros)
    })
}

/// The other agents of this machine.
fn local_others(dump: &Path, first: &Status) -> Vec<Status> {
    let mut all = Vec::new();
    for folder in node_folders(dump) {
        if folder.file_name().is_some_and(|name| name == first.node.as_str()) {
            continue;
        }
        if let Ok(Response::Status(status)) = ask(&folder, &Request::Status) {
            all.push(*status);
        }
    }
    all
}

fn table(status: &Status, agents: &[Status], dump: &Path) -> String {
    let job = &status.job;
    let phase = match &job.phase {
        Phase::Failed { why, .. } => format!("failed: {why}"),
        phase => job_state(phase).to_owned(),
    };
    let workers = agents.iter().flat_map(|agent| &agent.workers);
    let first = workers.filter(|worker| worker.step.is_some()).max_by_key(|worker| worker.step);
    let pace = first.and_then(|worker| Some((worker.loss?, worker.tokens_per_s?)));
    let pace =
        pace.map_or_else(String::new, |(loss, rate)| format!("  loss {loss:.5}  {rate:.0} tok/s"));
    let list = |names: Vec<String>| match names.is_empty() {
        true => "none yet".to_owned(),
        false => names.join(" "),
    };
    let members = job.plan.iter().flat_map(|plan| &plan.members);
    let mesh: Vec<String> = members.map(|member| member.worker.node.to_string()).collect();
    let mut text = format!(
        "job {}  {phase}  step {}/{}{pace}  generation {}.{}  leader {}\nmesh {}: {}\ncheckpoints: {}\n",
        job.spec.job,
        first.and_then(|worker| worker.step).unwrap_or(job.committed.0),
        job.spec.total_steps,
        job.era,
        job.generation(),
        status.leader.as_ref().map_or("none", |leader| leader.as_str()),
        job.mesh().brief(),
        list(mesh),
        list(job.checkpoints.keys().map(ToString::to_string).collect()),
    );
    let standbys = super::status_health::standbys(status, agents);
    let usage = super::usage::Usage::new(job).filter(|_| job.is_going());
    text.extend(usage.iter().flat_map(|usage| usage.lines(dump, standbys)).map(|line| line + "\n"));
    if status.leader.is_none() && job.is_going() {
        text += "no leader: training stands still until a quorum elects one, and this is the last \
                 known state\n";
    } else if status.leader.is_none() {
        text += "no leader: the nodes and processes below are those of the job's last run\n";
    }
    text += &StorageSummary::new(status, agents).warning().unwrap_or_default();
    text.extend(job.loss_explosion().map(|rise| format!("{rise}\n")));
    text += &super::status_health::HealthSummary::new(status, agents).lines();
    let automatic = if job.reforming.automatic { "on" } else { "off" };
    text += &format!("automatic recovery from quorum loss is {automatic}: {}\n", job.reforming.why);
    let accounting = job.incidents.accounting();
    text += &format!("{}\n", timeline::wall_time(&accounting));
    let leader = agents.iter().filter(|agent| status.leader.as_ref() == Some(&agent.node));
    if let Some(waiting) = leader.chain([status]).chain(agents).find_map(|of| of.waiting.as_ref()) {
        text += &format!("{waiting}\n");
    }
    text += &format!(
        "{:<12} {:>11} {:<10} {:<22} {:>8}  workers (pid: rank, step)\n",
        "node", "incarnation", "state", "address", "agent"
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
        // What another machine's agent would say of its own, the group knows as well.
        let workers = agent.map_or_else(ranks, |agent| {
            let worker = |w: &actors::agent::WorkerStatus| {
                let rank = w.rank.map_or("-".to_owned(), with_stage);
                let step = w.step.map_or("-".to_owned(), |step| step.to_string());
                format!("{}: rank {rank}, step {step}", w.pid)
            };
            agent.workers.iter().map(worker).collect::<Vec<_>>().join("; ")
        });
        text += &format!(
            "{:<12} {:>11} {:<10} {:<22} {:>8}  {workers}\n",
            name.as_str(),
            node.incarnation.0,
            node_state(node),
            node.address.to_string(),
            if node.is_live() { node.pid.to_string() } else { "-".to_owned() },
        );
    }
    text.trim_end().to_owned()
}

pub(super) fn events(args: &EventsArgs, remote: &RemoteArgs) -> Exit {
    let mut job = Agents::new(&args.target.dump_folder, remote);
    if args.json && !remote.names_job() {
        return raw_events(&records(job.dump), &no_job(job.dump));
    }
    let answer = job.ask(&Request::Status);
    let records = match job.records() {
        Ok(records) => records,
        Err(why) => return fail(Exit::NoJob, &why),
    };
    let incidents = match answer {
        Ok(_) if args.json => return raw_events(&records, "the node has recorded no event yet"),
        Ok(Response::Status(status)) => status.job.incidents().to_vec(),
        Ok(_) => return fail(Exit::Failed, &"the agent sent an unexpected response"),
        Err(why) => {
            if records.is_empty() {
                return fail(Exit::NoJob, &why);
            }
            eprintln!("elastic: {why}");
            let history = report::latest_history(job.dump).filter(|_| !remote.names_job());
            history.map(|history| history.incidents.list().to_vec()).unwrap_or_default()
        }
    };
    // The state has only the latest incidents, and a log only those since its node joined.
    let all = records.iter().filter_map(|line| recorded_incident(line)).chain(incidents);
    let all: BTreeMap<_, _> = all.map(|found| ((found.noticed, found.from), found)).collect();
    let incidents: Vec<_> = all.into_values().collect();
    if records.iter().any(|line| line.starts_with(&format!("{{\"kind\":\"{}\"", appender::GAP))) {
        eprintln!(
            "elastic: an event log lost lines to a failing disk: old incidents may be missing"
        );
    }
    if incidents.is_empty() {
        print_line("no incidents");
    } else {
        print(&timeline::table(incidents.iter().map(|incident| &**incident)));
        print_line(timeline::LEGEND);
        for Broken { rank, generation, reason, operations } in of_kind(&records, COLLECTIVE_BROKE) {
            print_line(&format!("generation {generation}, rank {rank} saw: {reason}"));
            operations.iter().for_each(|line| print_line(&format!("    {line}")));
        }
    }
    let stacks = of_kind(&records, observer::stacks::KIND);
    stacks::lines(&stacks, &incidents).iter().for_each(|line| print_line(line));
    Exit::Finished
}

fn recorded_incident(line: &str) -> Option<Arc<Incident>> {
    match serde_json::from_str(line).ok()? {
        Event::Resumed { incident, .. } => incident,
        _ => None,
    }
}

/// The committed events of the job: any node's record has them all from its
/// start on; together they are complete.
pub(super) fn records(dump: &Path) -> Vec<String> {
    merge(node_folders(dump).iter().map(|folder| {
        let mut text = String::new();
        // The other nodes have the same events.
        let _ = LogReader::new(folder.join("events.jsonl")).read(|line| text.extend([line, "\n"]));
        text
    }))
}

fn merge(logs: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut lines: BTreeMap<(u64, u64, u64), String> = BTreeMap::new();
    let mut explosions = BTreeMap::new();
    for text in logs {
        let mut within = (0, 0, 0);
        for line in text.lines() {
            let Ok(value) = serde_json::from_str::<serde_json::Value>(line) else { continue };
            let number = |field: &str| value.get(field).and_then(serde_json::Value::as_u64);
            // Older releases recorded these on every node, without an index.
            if let Some(kind @ ("loss_exploded" | "loss_recovered")) = value["kind"].as_str() {
                let key = (kind.to_owned(), number("first"), number("exploded"));
                if number("index").is_none() {
                    explosions.entry(key).or_insert(Some((number("seen"), line.to_owned())));
                    continue;
                }
                explosions.insert(key, None);
            }
            // What only this node saw has no place in the log.
            let Some(index) = number("index") else {
                // Nodes may record in the same microsecond.
                let key = (u64::MAX, number("seen").unwrap_or_default(), 1 + lines.len() as u64);
                lines.insert(key, line.to_owned());
                continue;
            };
            // An index counts within the log of its era.
            let log = value.get("log").and_then(serde_json::Value::as_u64).unwrap_or(0);
            let again = (within.0, within.1) == (log, index);
            within = (log, index, if again { within.2 + 1 } else { 0 });
            // A node that catches up late may record an event without its `failure_kind`.
            if !lines.contains_key(&within) || value.get("failure_kind").is_some() {
                lines.insert(within, line.to_owned());
            }
        }
    }
    let unindexed = explosions.into_values().flatten();
    lines.extend(unindexed.map(|(seen, line)| ((u64::MAX, seen.unwrap_or_default(), 0), line)));
    lines.into_values().collect()
}

fn of_kind<T: serde::de::DeserializeOwned>(records: &[String], kind: &str) -> Vec<T> {
    let ours = |value: &serde_json::Value| value["kind"] == kind;
    let values = records.iter().filter_map(|line| serde_json::from_str(line).ok()).filter(ours);
    values.filter_map(|value| serde_json::from_value(value).ok()).collect()
}

fn raw_events(lines: &[String], if_empty: &str) -> Exit {
    if lines.is_empty() {
        return fail(Exit::NoJob, &if_empty);
    }
    lines.iter().for_each(|line| print_line(line));
    Exit::Finished
}

pub(super) fn drain(args: &DrainArgs, remote: &RemoteArgs) -> Exit {
    tell(Agents::new(&args.target.dump_folder, remote), &Request::Drain { node: args.node.clone() })
}

pub(super) fn readmit(node: job::NodeId, dump: &Path, remote: &RemoteArgs) -> Exit {
    tell(Agents::new(dump, remote), &Request::Readmit { node })
}

pub(super) fn evict(nodes: Vec<job::NodeId>, dump: &Path, remote: &RemoteArgs) -> Exit {
    tell(Agents::new(dump, remote), &Request::Evict { nodes })
}

pub(super) fn stop(args: &StopArgs, remote: &RemoteArgs) -> Exit {
    tell(Agents::new(&args.target.dump_folder, remote), &Request::Stop)
}

fn tell(mut job: Agents<'_>, what: &Request) -> Exit {
    match job.ask(what) {
        Ok(Response::Accepted(text)) => {
            print_line(&text);
            Exit::Finished
        }
        Ok(Response::Refused(why)) => fail(Exit::Failed, &why),
        Ok(_) => fail(Exit::Failed, &"the agent sent an unexpected response"),
        Err(why) => fail(Exit::NoJob, &why),
    }
}
