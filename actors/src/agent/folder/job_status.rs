//! Reads the job's status from the checkpoint folder, for a member without a leader (RES-3).

use dcp::{Folder, folder::Record};
use job::{
    quorum::heartbeat::StorageHeartbeat,
    state::{JobState, hex},
};
use job_types::{Era, Step};

use super::{ledger, restart::End, settings::Settings, storage::SharedFolder};

pub(crate) const STOPPED_MEANWHILE: &str =
    "the job was stopped while this node restarted; the same command resumes it";

/// What the checkpoint folder says about a member's job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The job may be running, or the folder cannot be read.
    Unknown,
    /// The job has ended, and nobody has started it since.
    Ended,
    /// Like `Ended`, by `elastic stop` since this agent joined. If a newer era was stopped, the
    /// value is that era's last step.
    Stopped(Option<Step>),
    /// Like `Ended`, by `elastic stop` while this agent was not a member.
    StoppedEarlier,
    /// The job goes on in a form that this member can never join, for this reason.
    Replaced(String),
}

/// Reads the job's status, and blocks. `boot` is the boot ID of the member's agent.
pub fn look_up(shared: &impl SharedFolder, job: &JobState, boot: u64) -> Fate {
    let folder = shared.folder();
    let Ok(records) = folder.history() else { return Fate::Unknown };
    if let Some(why) = why_replaced(folder, &records, job) {
        return Fate::Replaced(why);
    }
    let newest_era = ledger::begun(&records).map_or(Era(0), |begun| begun.era);
    let Some(end) = End::read(shared, newest_era) else { return Fate::Unknown };
    let Some(heartbeat) = shared.read_pulse() else { return Fate::Unknown };
    if end.is_undone_by(heartbeat) {
        return Fate::Unknown;
    }
    // `last` is the generation in which `elastic stop` ended the job. A later one undoes the stop.
    let is_last_seal = |last| StorageHeartbeat::from(heartbeat).seal <= (end.era, last);
    let was_member = job.era < end.era || end.boots.contains(&boot);
    // A job that is resumed in the same era may not have written a heartbeat yet.
    let is_restarted = job.stop_cause().is_some() && job.stop_in_force().is_none();
    let has_gone_on = |last| {
        job.era == end.era && (job.generation() > last || job.generation() == last && is_restarted)
    };
    let is_stopped = end.stopped_in.is_some_and(|last| is_last_seal(last) && !has_gone_on(last));
    match (is_stopped, was_member) {
        (true, true) if job.era < end.era => Fate::Stopped(end.overview.map(|status| status.step)),
        (true, true) => Fate::Stopped(None),
        (true, false) => Fate::StoppedEarlier,
        (false, _) => Fate::Ended,
    }
}

/// Why a member of `job` can never enter the newer era in `records`, if that is so.
pub(crate) fn why_replaced(
    folder: &Folder,
    records: &[(u64, Record)],
    job: &JobState,
) -> Option<String> {
    let is_newer =
        |record: &Record| matches!(record, Record::Reform { era, .. } if *era > job.era.0);
    let mut newer = records.iter().rev().filter(|(_, record)| is_newer(record)).peekable();
    newer.peek()?;
    let root = folder.root().display();
    let owner = ledger::genesis(records).map(|genesis| &genesis.job);
    if ledger::started_over(records)
        || owner.is_some_and(|owner| *owner != job.spec.job.to_string())
    {
        return Some(format!(
            "{root} now belongs to another job, as after --fresh: start this node with that job's \
             command"
        ));
    }
    let digest = newer.find_map(|(seq, _)| {
        let settings: Settings = folder.note(*seq).ok()??;
        Some(settings.config_digest).filter(|digest| !digest.is_empty())
    })?;
    (digest != hex(&job.spec.config_digest)).then(|| {
        format!(
            "the job in {root} was restarted with another configuration while this node was \
             unreachable: start this node with the new one"
        )
    })
}
