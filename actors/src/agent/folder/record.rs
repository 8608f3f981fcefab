//! Reads a job's record from its checkpoint folder, on any machine (OBS-2). Blocking.
//!
//! The record's files are overwritten unconditionally, so a former leader's write may arrive late.
//! The reader therefore ranks its sources. The ledger decides the job, the era, the checkpoint and
//! whether the job has finished. Next comes the [`End`] file, unless a later heartbeat shows that
//! the job runs again. Otherwise the newest [`Overview`] (a summary of the status) counts.

use dcp::Folder;
use job::{
    curve::Curve,
    incident::History,
    overview::{Condition, Overview},
};
use job_types::{JobId, Step};

use super::{
    history::{Latest, Shared},
    ledger, pulse,
    restart::{self, End},
};
use crate::clock;

/// What is known of a job without asking a node.
#[derive(Clone, Debug)]
pub struct JobRecord {
    /// The job.
    pub job: JobId,
    /// The last recorded status. [`restart::is_running`] tells whether the job is still alive.
    pub overview: Overview,
    /// Its incidents and wall time.
    pub history: Option<History>,
    /// Its losses.
    pub curve: Curve,
    /// Its latest configuration, or null.
    pub config: serde_json::Value,
}

impl JobRecord {
    /// Returns `None` if the folder has no job. Fails if the ledger or the record is unreadable.
    pub fn read(folder: &Folder) -> Result<Option<Self>, String> {
        let Some(in_ledger) = restart::find(folder, None)? else { return Ok(None) };
        let Some(job) = ledger::owner(folder)? else { return Ok(None) };
        let config = serde_json::from_str(&in_ledger.job.config).unwrap_or_default();
        // A file that cannot be read may be the one that says that the job runs, or has ended.
        let unreadable = |error: std::io::Error| {
            format!("cannot read the job's status file in {}: {error}", folder.root().display())
        };
        let mut end = End::try_read(folder, in_ledger.era).map_err(unreadable)?;
        if end.is_some()
            && let Some(heartbeat) = pulse::try_read(folder).map_err(unreadable)?
        {
            end.take_if(|end| end.is_undone_by(heartbeat));
        }
        // After `--fresh`, a bucket still has the files of the previous job.
        let shared = Shared::try_read(folder).map_err(unreadable)?;
        let mut history = shared.history.filter(|history| history.job == job);
        let latest = shared.latest.filter(|(owner, _)| *owner == job);
        let latest = latest.map(|(_, latest)| latest).unwrap_or_default();

        let written = history.as_ref().and_then(|it| it.overview.as_deref()).into_iter();
        let newest = written.chain(&latest.overview).max_by_key(|overview| overview.version());
        let mut overview = match newest {
            Some(newest) => newest.clone(),
            None => infer_overview(&config, history.as_ref(), &latest),
        };
        // A generation after the recorded end means that the job was restarted.
        let plan = (overview.era, overview.generation);
        end.take_if(|end| {
            end.overview.as_ref().is_some_and(|last| (last.era, last.generation) < plan)
        });
        match end {
            Some(End { overview: Some(last), .. }) => overview = last,
            Some(End { failure, .. }) => {
                let condition =
                    if failure.is_some() { Condition::Failed } else { Condition::Stopped };
                overview.set_condition(condition, failure);
                overview.since = history.as_ref().map(|history| history.incidents.until());
            }
            // A node has begun the next era, and has not led it yet.
            None if overview.era < in_ledger.era => {
                overview.mark_restarted();
                let steps = config["training"]["steps"].as_u64();
                overview.total_steps = steps.map_or(overview.total_steps, Step);
            }
            None => {}
        }
        // A job that was to be restarted has failed if the restart is overdue.
        overview.expire_restart(clock::timestamp());
        overview.era = in_ledger.era;
        // A new leader may write the other files before it has read the earlier node time.
        let recorded = latest.overview.as_ref().and_then(|latest| latest.node_micros);
        overview.node_micros = overview.node_micros.max(recorded);
        overview.validations.merge(latest.validations());
        if overview.checkpoint != in_ledger.job.checkpoint {
            overview.checkpoint = in_ledger.job.checkpoint;
            overview.saved_at = None;
        }
        if overview.condition != Condition::Failed {
            overview.step = overview.step.max(in_ledger.job.checkpoint.unwrap_or_default());
        }
        if let Some(step) = in_ledger.job.finished {
            if overview.condition != Condition::Finished {
                overview.since = None;
            }
            overview.set_condition(Condition::Finished, None);
            overview.step = step;
        }
        overview.add_losses(&latest.curve);
        if let Some(history) = &mut history {
            // The history is written only when something happens, so it lacks a wait in progress.
            history.incidents.observe(latest.last_step);
            let at_last_write = history.overview.as_deref();
            if at_last_write.is_some_and(|then| then.condition != Condition::Training) {
                let has_quorum = true;
                history.incidents.pass_time(overview.at, has_quorum);
            }
        }
        Ok(Some(Self { job, overview, history, curve: latest.curve, config }))
    }

    /// Builds the record from a node's own copy of the history, if that copy shows the job's end.
    #[must_use]
    pub fn of_ended(history: History) -> Option<Self> {
        let mut overview =
            history.overview.as_deref().filter(|last| last.condition.has_ended())?.clone();
        overview.expire_restart(clock::timestamp());
        Some(Self {
            job: history.job,
            overview,
            history: Some(history),
            curve: Curve::default(),
            config: serde_json::Value::Null,
        })
    }
}

/// For a job that has recorded no overview: its release is older, or it has had no leader yet.
fn infer_overview(
    config: &serde_json::Value,
    history: Option<&History>,
    latest: &Latest,
) -> Overview {
    let last = history.and_then(|history| history.incidents.last_step()).max(latest.last_step);
    let min_nodes = config["elastic"]["min_nodes"].as_u64();
    let mut overview = Overview::default();
    overview.total_steps = Step(config["training"]["steps"].as_u64().unwrap_or(0));
    overview.capacity.needed = min_nodes.and_then(|nodes| nodes.try_into().ok()).unwrap_or(1);
    overview.capacity.wanted = overview.capacity.needed;
    if let Some(history) = history {
        (overview.era, overview.generation, overview.at) = history.version();
    }
    if let Some(last) = last {
        overview.condition = Condition::Training;
        overview.step = last.step;
        overview.at = overview.at.max(last.at);
    }
    overview
}
