//! Keeps a node that `--restart` or `--standalone` starts again from undoing `elastic stop` (RES-1).
//!
//! A command resumes the stop that it finds at its first start, and no later one. That start notes
//! the stop in the node's folder, because it may crash before it has resumed the job.

use std::{fs, path::Path};

use actors::{
    agent::Options,
    unstable::{JobRecord, has_leader},
};
use job::{
    Era, Generation,
    unstable::record::{Condition, Overview},
};
use serde::{Deserialize, Serialize};

use crate::launch::LAUNCH_ID;

const FILE: &str = "launch.json";

/// What a start of a node may do to its job.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Entry {
    MayResume,
    /// If the job is stopping, the node helps to complete that.
    MayNotResume,
    /// The job has stopped since the command was given.
    StaysOut,
}

/// What the first start of a command found.
#[derive(Serialize, Deserialize)]
struct Launch {
    id: String,
    stop: Option<(Era, Generation)>,
}

impl Launch {
    fn entry(&self, job: Option<&Overview>) -> Entry {
        match requested_stop(job) {
            None => Entry::MayNotResume,
            stop if stop == self.stop => Entry::MayResume,
            _ if is_saving(job) => Entry::MayNotResume,
            _ => Entry::StaysOut,
        }
    }
}

pub(super) async fn check(node_folder: &Path, options: &Options) -> Entry {
    let Ok(id) = std::env::var(LAUNCH_ID) else { return Entry::MayResume };
    let Ok(folder) = dcp::Dir::at(&options.checkpoint_folder).map(dcp::Folder::look) else {
        return Entry::MayResume;
    };
    let path = node_folder.join(FILE);
    let noted = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    // The agent reports a folder that cannot be read.
    let read = || JobRecord::read(&folder).map(|record| record.map(|record| record.overview));
    let Some(launch) = noted.filter(|launch: &Launch| launch.id == id) else {
        if let Ok(job) = read() {
            let launch = Launch { id, stop: requested_stop(job.as_ref()) };
            if let Err(error) = fs::write(&path, serde_json::json!(launch).to_string()) {
                tracing::warn!(%error, "cannot write {FILE}");
            }
        }
        return Entry::MayResume;
    };
    // A node that entered at the end of the save would start the job again. So it enters only if
    // the others have no leader, as when they need it for their quorum.
    let mut is_led = true;
    loop {
        let job = read().ok().flatten();
        let entry = launch.entry(job.as_ref());
        if entry != Entry::MayNotResume || !is_saving(job.as_ref()) || !is_led {
            return entry;
        }
        is_led = has_leader(&folder, &options.timeouts).await;
    }
}

fn requested_stop(job: Option<&Overview>) -> Option<(Era, Generation)> {
    job.filter(|job| job.is_stop_requested()).map(|job| (job.era, job.generation))
}

fn is_saving(job: Option<&Overview>) -> bool {
    job.is_some_and(|job| job.is_stop_requested() && job.condition == Condition::Stopping)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn res_1_a_command_resumes_only_the_stop_that_it_found() {
        let job = |condition: &str, generation: u64| -> Overview {
            let fields = serde_json::json!({
                "condition": condition,
                "generation": generation,
                "is_stop_requested": condition.starts_with("stop"),
            });
            serde_json::from_value(fields).unwrap()
        };
        let launch = Launch { id: String::new(), stop: requested_stop(Some(&job("stopped", 3))) };
        for (condition, generation, expected) in [
            ("stopped", 3, Entry::MayResume),
            ("training", 4, Entry::MayNotResume),
            ("stopping", 5, Entry::MayNotResume),
            ("stopped", 5, Entry::StaysOut),
        ] {
            assert_eq!(launch.entry(Some(&job(condition, generation))), expected, "{condition}");
        }
    }
}
