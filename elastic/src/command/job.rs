//! Asks an agent of the job, on this machine if there is one: for `elastic status`, `events`,
//! `drain`, `evict`, `readmit` and `stop`.

pub(super) mod events;
mod recorded;
mod stacks;

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use actors::{
    agent::{AdminError, Request, Response, Status, request_blocking},
    observer::LogReader,
};
use anyhow::{Result, anyhow};
use common::print::quoted;
use hub::saved::jobs_below;
use report::node_folders;

pub(super) use self::recorded::{Recorded, Unanswered};
use common::exit::Exit;

use super::{
    fail, print_line,
    remote::{Absence, Remote, RemoteArgs},
};
use crate::cli::{DrainArgs, Target};

/// Asks any agent of the job in a dump folder.
pub(super) fn ask_any(dump: &Path, what: &Request) -> Result<Response, String> {
    ask_here(dump, what).map_err(|local| {
        local.unwrap_or_else(|| match node_folders(dump).is_empty() {
            true => no_job(dump),
            false => format!("no node of {} runs on this machine now", dump.display()),
        })
    })
}

/// The error is `None` if no agent runs here.
fn ask_here(dump: &Path, what: &Request) -> Result<Response, Option<String>> {
    let mut last = None;
    for folder in node_folders(dump) {
        match request_blocking(&folder, what) {
            Ok(response) => return Ok(response),
            Err(AdminError::Unreachable { error, .. })
                if matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound) => {}
            Err(error) => last = Some(error.to_string()),
        }
    }
    Err(last)
}

/// The way to a job's agents.
pub(super) struct Agents<'a> {
    dump: &'a Path,
    flags: &'a RemoteArgs,
    /// Set if the last answer came from another machine.
    remote: Option<Remote>,
}

impl<'a> Agents<'a> {
    pub(super) fn new(dump: &'a Path, flags: &'a RemoteArgs) -> Self {
        Self { dump, flags, remote: None }
    }

    pub(super) fn try_ask(&mut self, what: &Request) -> Result<Response, Unanswered> {
        if let Some(Ok(response)) = self.remote.as_ref().map(|remote| remote.ask(what)) {
            return Ok(response);
        }
        self.remote = None;
        let local = match self.flags.names_job() {
            true => None,
            false => match ask_here(self.dump, what) {
                Ok(response) => return Ok(response),
                Err(local) => local,
            },
        };
        let response = self
            .flags
            .connect(self.dump)
            .and_then(|remote| self.remote.insert(remote).ask(what).map_err(Absence::NoAnswer));
        response.map_err(|remote| Unanswered { local, remote })
    }

    /// The status of the first agent that answers.
    pub(super) fn status(&mut self) -> Result<Box<Status>, Unanswered> {
        match self.try_ask(&Request::Status)? {
            Response::Status(status) => Ok(status),
            _ => {
                let remote = Absence::Error(anyhow!("the agent sent an unexpected response"));
                Err(Unanswered { local: None, remote })
            }
        }
    }

    pub(super) fn look_up(&self, unanswered: Unanswered) -> Recorded {
        unanswered.look_up(self.dump, self.flags)
    }

    /// The status of further agents: all of this machine, or a few of other machines.
    pub(super) fn statuses(&self, first: &Status) -> Vec<Status> {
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

    fn records(&self) -> Result<Vec<String>> {
        match &self.remote {
            _ if !self.flags.names_job() => Ok(records(self.dump)),
            Some(remote) => Ok(merge([remote.events()?])),
            None => Ok(Vec::new()),
        }
    }
}

/// The default of `--dump-folder`.
const OUTPUTS: &str = "./outputs";

/// The jobs below `dump`. `elastic finetune` and `elastic pretrain` have theirs below `out`.
fn jobs_near(dump: &Path) -> Vec<PathBuf> {
    let parents = [dump].into_iter().chain((dump == Path::new(OUTPUTS)).then_some("out".as_ref()));
    parents.flat_map(|parent| jobs_below(parent, |job| !node_folders(job).is_empty())).collect()
}

/// Announces the job that the user probably means, if the default `target` has none. A script must
/// not take that job for its own, so JSON ignores it, and the caller exits with [`Exit::NoJob`].
pub(super) fn other_target(target: &Target, remote: &RemoteArgs, is_json: bool) -> Option<Target> {
    let dump = &target.dump_folder;
    let has_job = || !node_folders(dump).is_empty() || dump.join("checkpoint").exists();
    if is_json || remote.names_job() || has_job() {
        return None;
    }
    let [dump_folder] = jobs_near(dump).try_into().ok()?;
    eprintln!("elastic: {}\nelastic: showing the job in {}", no_job(dump), dump_folder.display());
    Some(Target { dump_folder })
}

/// Names the jobs that the user may have meant.
pub(super) fn no_job(dump: &Path) -> String {
    let flag = |job: &PathBuf| format!("--dump-folder {}", quoted(&job.to_string_lossy()));
    let jobs = Vec::from_iter(jobs_near(dump).iter().map(flag));
    match jobs.is_empty() {
        true => {
            format!("no job in {}: pass its job.dump_folder with --dump-folder", dump.display())
        }
        false => format!("no job in {}; try {}", dump.display(), jobs.join(" or ")),
    }
}

/// The other agents of this machine.
fn local_others(dump: &Path, first: &Status) -> Vec<Status> {
    let mut all = Vec::new();
    for folder in node_folders(dump) {
        if folder.file_name().is_some_and(|name| name == first.node.as_str()) {
            continue;
        }
        if let Ok(Response::Status(status)) = request_blocking(&folder, &Request::Status) {
            all.push(*status);
        }
    }
    all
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
            let log = number("log").unwrap_or(0);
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

pub(super) fn drain(args: &DrainArgs, remote: &RemoteArgs) -> Exit {
    tell(&args.target, remote, &Request::Drain { node: args.node.clone() })
}

pub(super) fn tell(target: &Target, remote: &RemoteArgs, what: &Request) -> Exit {
    let mut job = Agents::new(&target.dump_folder, remote);
    // The error says what has become of the job.
    print_answer(job.try_ask(what).map_err(|unanswered| job.look_up(unanswered).why))
}

/// Prints whether an agent has accepted a request, or why none has answered.
pub(super) fn print_answer(answer: Result<Response, String>) -> Exit {
    match answer {
        Ok(Response::Accepted(text)) => {
            print_line(&text);
            Exit::Finished
        }
        Ok(Response::Refused(why)) => fail(Exit::Failed, &why),
        Ok(_) => fail(Exit::Failed, &"the agent sent an unexpected response"),
        Err(why) => fail(Exit::NoJob, &why),
    }
}
