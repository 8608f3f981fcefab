//! Reads a job's record from its checkpoint folder, for commands that reach no node (OBS-2).

use std::path::Path;

use actors::agent::folder::record::JobRecord;
use common::error::describe;
use job::vocabulary::Event;

use super::{no_job, records};
use crate::command::{
    hold::Hold,
    overview,
    remote::{self, Absence, RemoteArgs},
};

/// Why no node has answered.
pub(in crate::command) struct Unanswered {
    /// The error of this machine's nodes, if one exists and fails to answer.
    pub(super) local: Option<String>,
    pub(super) remote: Absence,
}

pub(in crate::command) struct Recorded {
    /// The message that says why no node answers.
    pub(in crate::command) why: String,
    pub(in crate::command) record: Option<JobRecord>,
    /// Whether `elastic stop --hold` keeps the job's nodes from starting.
    pub(in crate::command) is_held: bool,
}

impl Recorded {
    fn new(why: String, record: Option<JobRecord>) -> Self {
        Self { why, record, is_held: false }
    }
}

impl Unanswered {
    /// Reads the job's record, and marks it silent if the job has neither ended nor a heartbeat.
    /// Without a record, the `dump` folder is used instead, unless `flags` say where the job is.
    pub(in crate::command) fn look_up(self, dump: &Path, flags: &RemoteArgs) -> Recorded {
        let without_record = |why| Recorded::new(why, None);
        match self.remote {
            Absence::Error(error) => return without_record(describe(error)),
            Absence::NoAnswer(error) if !flags.names_folder() => {
                return without_record(describe(error));
            }
            _ => {}
        }
        let folder = match flags.folder(dump) {
            Ok(folder) => folder,
            Err(error) => return without_record(describe(error)),
        };
        let mut record = match JobRecord::read(&folder) {
            Ok(Some(record)) => record,
            Ok(None) if flags.names_job() => {
                return without_record(format!("no job in {}", folder.root().display()));
            }
            Err(why) if flags.names_job() => return without_record(why),
            Ok(None) | Err(_) => return self.look_locally(dump),
        };
        let unreachable = match self.remote {
            Absence::Unreachable(error) => Some(describe(error)),
            Absence::NoAnswer(error) if remote::is_running(&folder) => Some(describe(error)),
            // From another network, the addresses of a running job may refuse connections too.
            Absence::PortsClosed
                if (flags.names_job() || !remote::is_local(&folder))
                    && !record.overview.condition.has_ended()
                    && remote::is_running(&folder) =>
            {
                Some("its nodes refuse connections from this machine".into())
            }
            _ => None,
        };
        let hold = Hold::new(folder.root());
        let is_held = if unreachable.is_some() {
            // A held job that still runs needs its nodes until it has saved.
            hold.is_set()
        } else {
            record.overview.mark_silent();
            hold.apply_to(&mut record.overview)
        };
        let is_held = match is_held {
            Ok(is_held) => is_held,
            Err(error) => {
                return without_record(format!("cannot read the job's status file: {error}"));
            }
        };
        if let Some(why) = unreachable {
            let why = format!("the job is running, but {why}");
            return Recorded { why, record: Some(record), is_held };
        }
        let why = match self.local {
            Some(why) => why,
            None if is_held => format!("the job is on hold until `{}`", hold.resume_command()),
            None => overview::outcome(&record.overview),
        };
        Recorded { why, record: Some(record), is_held }
    }

    /// Falls back on the dump folder. The job may since have continued on other machines.
    fn look_locally(self, dump: &Path) -> Recorded {
        if let Some(why) = self.local {
            return Recorded::new(why, None);
        }
        if report::node_folders(dump).is_empty() {
            return Recorded::new(no_job(dump), None);
        }
        let record = report::latest_history(dump).and_then(JobRecord::of_ended);
        let last = match &record {
            Some(record) => Some(overview::outcome(&record.overview)),
            None => logged_end(dump),
        };
        let last = last.map(|last| format!(" As its nodes here last saw it, {last}."));
        let why = format!(
            "no node of {} runs on this machine now.{} Pass --checkpoint-folder to look for the \
             job on other machines",
            dump.display(),
            last.unwrap_or_default()
        );
        Recorded::new(why, record)
    }
}

/// How the job ended according to its event log. Older releases wrote no record.
fn logged_end(dump: &Path) -> Option<String> {
    let records = records(dump);
    let events = records.iter().rev().filter_map(|line| serde_json::from_str(line).ok());
    for event in events {
        match event {
            Event::JobFinished { report, .. } => {
                return Some(format!("the job finished at step {}", report.step));
            }
            Event::JobFailed { why, .. } => return Some(format!("the job failed: {why}")),
            Event::JobStopped { .. } => return Some("the job was stopped".into()),
            Event::Planned { .. } | Event::JobStarted { .. } => return None,
            _ => {}
        }
    }
    Some("the job never trained".into())
}
