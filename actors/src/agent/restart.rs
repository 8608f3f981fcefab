//! Restarts a job that is not running from its checkpoint folder (RES-1, RES-2).
//!
//! Nodes that return with their stores and the same settings simply form their Raft group again.
//! Every other restart (new hosts, changed settings, a failed job) begins a new era. The ledger
//! picks one winner among the nodes that try (LG-3), and the era's record carries the settings.

use std::fs;

use dcp::{
    Folder,
    folder::{Commit, Genesis, Record, live},
};
use job::{
    Era, Step,
    divergence::Divergence,
    failure::{FailureKind, legacy},
    reforming::Pulse,
    state::{JobState, Phase, hex},
    timeouts::Timeouts,
    unstable::record::Overview,
};
use serde::{Deserialize, Serialize};

use super::{
    Proposal,
    founder_lock::FounderLock,
    ledger::{self, Marks},
    pulse,
    storage::SharedFolder,
    survivors,
};

/// Decides what a node's settings mean for an existing job.
pub trait Policy: Send + Sync {
    /// The digest of this node's dataset, as its workers will report it for `config`.
    fn dataset(&self, config: &str) -> Option<String>;

    /// Whether this node asks for other settings than the job has.
    fn differs(&self, job: &Previous) -> bool;

    /// The settings with which the job continues.
    ///
    /// # Errors
    /// Names the settings that cannot change.
    fn revise(&self, job: &Previous) -> Result<Revision, String>;

    /// Whether a job that has just ended like this restarts without a new command.
    fn retries(&self, job: &JobState) -> bool;

    /// Whether a job that finished before its configured last step was ended there by its trainer.
    fn stopped_early(&self, _job: &Previous) -> bool {
        false
    }

    /// The error of a node whose configuration has this `difference` from the job's.
    #[doc(hidden)]
    fn mismatch(&self, difference: String) -> String {
        format!(
            "the job of this folder or address has another configuration: {difference}; use the \
             same one, another job.dump_folder, or --fresh"
        )
    }

    /// False for a member that a launcher has restarted: it must not undo `elastic stop`.
    #[doc(hidden)]
    fn may_resume(&self) -> bool {
        true
    }

    /// Refuses a node whose settings are outdated by the time that it enters the job.
    #[doc(hidden)]
    fn check_entry(&self) -> Result<(), String> {
        Ok(())
    }

    /// Names the settings of this node that a finished job has not followed.
    fn ignored(&self, _job: &Previous) -> Option<String> {
        None
    }
}

/// What is known about the job that a node finds in its folders.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Previous {
    /// Its configuration as JSON.
    pub config: String,
    /// The digest of that configuration, in hex.
    pub config_digest: String,
    /// The digest of its dataset, in hex.
    pub dataset: Option<String>,
    /// The checkpoint that a restart resumes from.
    pub checkpoint: Option<Step>,
    /// The step at which it finished.
    pub finished: Option<Step>,
    /// Set if it ended by diverging.
    pub divergence: Option<Divergence>,
    /// Whether this node has been one of its members.
    pub is_member: bool,
}

/// The settings of a restarted job.
#[derive(Clone, Debug)]
pub struct Revision {
    /// The job from now on.
    pub proposal: Proposal,
    /// One line for each change, for the user and the ledger.
    pub changes: Vec<String>,
}

/// The policy of [`run`](super::run): it compares digests only.
pub(crate) struct SameDigest(pub(crate) super::Options);

impl Policy for SameDigest {
    fn dataset(&self, _: &str) -> Option<String> {
        None
    }

    fn differs(&self, _: &Previous) -> bool {
        false
    }

    fn revise(&self, job: &Previous) -> Result<Revision, String> {
        let proposal = self.0.proposal.clone();
        if job.config_digest != hex(&proposal.config_digest) {
            return Err((self.0.difference)(&proposal.config, &job.config));
        }
        if !job.is_member && !self.0.reforms {
            return Err("this node is not a member, and `Options::reforms` is not set".into());
        }
        Ok(Revision { proposal, changes: Vec::new() })
    }

    fn retries(&self, _: &JobState) -> bool {
        false
    }
}

/// The note on the ledger record that creates or restarts a job.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Settings {
    /// They apply to the steps after this one.
    pub(super) step: u64,
    pub(super) changes: Vec<String>,
    pub(super) config: serde_json::Value,
    pub(super) config_digest: String,
    pub(super) dataset: Option<String>,
    /// The [`fresh_note`] of a job that `--fresh` created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fresh: Option<serde_json::Value>,
}

impl Settings {
    pub(super) fn new(revision: &Revision, step: Step, policy: &dyn Policy) -> Self {
        let Revision { proposal, changes } = revision;
        Self {
            step: step.0,
            changes: changes.clone(),
            config: serde_json::from_str(&proposal.config).unwrap_or_default(),
            config_digest: hex(&proposal.config_digest),
            dataset: policy.dataset(&proposal.config),
            fresh: None,
        }
    }

    /// Those with which a job runs.
    pub(super) fn of(job: &JobState) -> Self {
        Self {
            config: serde_json::from_str(&job.spec.config).unwrap_or_default(),
            config_digest: hex(&job.spec.config_digest),
            dataset: job.digests.map(|digests| hex(&digests.dataset)),
            ..Self::default()
        }
    }

    fn latest(
        folder: &Folder,
        records: &[(u64, Record)],
        genesis: &Genesis,
    ) -> Result<Self, String> {
        for (seq, record) in records.iter().rev() {
            let has_settings = match record {
                // One without founders was inferred from a commit, and shares its number and note.
                Record::Reform { founders, .. } => !founders.is_empty(),
                record => matches!(record, Record::Genesis(_)),
            };
            if has_settings
                && let Some(settings) = folder.note(*seq).map_err(|error| error.to_string())?
            {
                return Ok(settings);
            }
        }
        let Genesis { config, config_digest, .. } = genesis.clone();
        Ok(Self { config, config_digest, ..Self::default() })
    }
}

/// The latest configuration of the job in a checkpoint folder, if it can be read.
#[must_use]
pub fn recorded_config(folder: &Folder) -> Option<serde_json::Value> {
    serde_json::from_str(&previous(folder)?.config).ok()
}

pub(crate) fn previous(folder: &Folder) -> Option<Previous> {
    Some(find(folder, None).ok()??.job)
}

/// Whether a job has been created in a checkpoint folder.
#[must_use]
pub fn has_job(folder: &Folder) -> bool {
    match folder.history() {
        Ok(records) => ledger::genesis(&records).is_some(),
        Err(error) => matches!(error, dcp::folder::Error::Record { .. }),
    }
}

/// On a file system, `--fresh` leaves its note under this name in the new checkpoint folder.
pub const FRESH_MARKER: &str = "ledger/.fresh";

/// What `--fresh` noted for the folder's job, or for the one that is about to be created.
#[must_use]
pub fn fresh_note(folder: &Folder) -> Option<serde_json::Value> {
    match ledger::beginning(&folder.history().ok()?) {
        Some((seq, Record::Genesis(_))) => folder.note::<Settings>(*seq).ok()??.fresh,
        Some((seq, _)) => folder.note(*seq).ok()?,
        None => serde_json::from_slice(&folder.dir().read(FRESH_MARKER, 64 << 20).ok()?).ok(),
    }
}

/// The job in a checkpoint folder.
pub(super) struct Found {
    pub(super) era: Era,
    pub(super) job: Previous,
    /// Whether that era has recorded its end.
    pub(super) has_ended: bool,
    /// The checkpoint at which the settings last changed.
    changed_at: Option<u64>,
    /// The staging names of a diverged job's recovery checkpoints. Their steps depend on timing,
    /// so it never returns to one.
    recovery: Vec<String>,
}

impl Found {
    /// Whether a restart may resume from a checkpoint. The one that the job started from
    /// (generation 0) is not blamed for a divergence, nor the one at which its settings changed.
    pub(super) fn is_usable(&self, commit: &Commit) -> bool {
        let Some(divergence) = self.job.divergence else { return true };
        divergence.is_healthy(Step(commit.step)) && !self.recovery.contains(&commit.stage)
            || commit.generation == 0
            || self.changed_at == Some(commit.step) && commit.step < divergence.first.0
    }
}

/// Reads the ledger. `stored` is the job in this node's store, which knows more if it belongs to
/// the latest era. Returns `None` if the folder has no job, or another one than the store.
pub(super) fn find(folder: &Folder, stored: Option<&JobState>) -> Result<Option<Found>, String> {
    let records = folder.history().map_err(|error| error.to_string())?;
    let Some(genesis) = ledger::genesis(&records) else { return Ok(None) };
    if stored.is_some_and(|stored| stored.spec.job.to_string() != genesis.job) {
        return Ok(None);
    }
    let era = ledger::begun(&records).map_or(Era(0), |begun| begun.era);
    let settings = Settings::latest(folder, &records, genesis)?;
    let end = End::read(folder, era);
    let has_ended = end.is_some();
    let mut job = Previous {
        config: settings.config.to_string(),
        config_digest: settings.config_digest,
        dataset: settings.dataset,
        checkpoint: None,
        finished: ledger::finished(&records),
        divergence: end.and_then(|end| end.kind()?.divergence()),
        is_member: stored.is_some(),
    };
    let current = stored.filter(|stored| stored.era == era);
    if let Some(state) = current {
        job.config.clone_from(&state.spec.config);
        job.dataset = job.dataset.or(state.digests.map(|digests| hex(&digests.dataset)));
        job.divergence = job.divergence.or(state.failure().and_then(FailureKind::divergence));
        if let Phase::Finished(report) = &state.phase {
            job.finished = Some(report.step);
        }
    }
    let changed_at = (!settings.changes.is_empty()).then_some(settings.step);
    let marks = match job.divergence {
        Some(_) => Marks::read(folder, &records)?.or_else(|| stored.map(Marks::of)),
        None => None,
    };
    let recovery = marks.map(|marks| marks.recovery).unwrap_or_default();
    let mut found = Found { era, job, has_ended, changed_at, recovery };
    let usable = live(&records).into_values().rfind(|commit| found.is_usable(commit));
    found.job.checkpoint = usable.map(|commit| Step(commit.step));
    Ok(Some(found))
}

/// Refuses to go on with a job whose checkpoints were all deleted: it would start from new weights.
pub(super) fn check_not_purged(folder: &Folder) -> Result<(), String> {
    let records = folder.history().map_err(|error| error.to_string())?;
    let Some(step) = live(&records).into_keys().next_back() else { return Ok(()) };
    let names = folder.dir().list().map_err(|error| error.to_string())?;
    let kinds = ["step-", ".stage-", "quarantine-"];
    if names.iter().any(|name| kinds.iter().any(|kind| name.starts_with(kind))) {
        return Ok(());
    }
    Err(format!(
        "the job in {} was saved at step {step}, but all of its checkpoints are gone: restore one, \
         or add --fresh to start over",
        folder.root().display()
    ))
}

/// Left next to the ledger when a job ends, so that a restart need not wait for a timeout.
#[derive(Serialize, Deserialize)]
pub(super) struct End {
    pub(super) era: Era,
    /// The agents at that time. A heartbeat of any other one means that the job runs again.
    pub(super) boots: Vec<u64>,
    pub(super) failure: Option<String>,
    /// Of the failure. Older releases wrote none.
    kind: Option<FailureKind>,
    /// Its last generation, if `elastic stop` ended it.
    pub(super) stopped_in: Option<job::Generation>,
    /// No former leader's late write can replace this copy. Older releases wrote none.
    pub(super) overview: Option<Overview>,
}

impl End {
    const NAME: &str = ".ended";

    pub(super) fn read(shared: &impl SharedFolder, era: Era) -> Option<Self> {
        Self::parse(&shared.read_sidecar(Self::NAME)?, era)
    }

    /// Tells a note that cannot be read from one that is missing or damaged.
    pub(super) fn try_read(folder: &Folder, era: Era) -> std::io::Result<Option<Self>> {
        let bytes = super::sidecar::read_if_present(folder, Self::NAME)?;
        Ok(bytes.and_then(|bytes| Self::parse(&bytes, era)))
    }

    fn parse(bytes: &[u8], era: Era) -> Option<Self> {
        let end: Self = serde_json::from_slice(bytes).ok()?;
        (end.era == era).then_some(end)
    }

    /// Whether a leader has written this heartbeat since, so that the job runs again. One that
    /// wakes up in an older era may write one more.
    pub(super) fn is_undone_by(&self, pulse: Pulse) -> bool {
        pulse.era >= self.era && !self.boots.contains(&pulse.boot)
    }

    fn kind(&self) -> Option<FailureKind> {
        self.kind.or_else(|| self.failure.as_deref().map(legacy::fatal_error))
    }
}

/// Records that a job has stopped, finished or failed. `boot` is this agent's.
pub(crate) fn record_end(shared: &impl SharedFolder, job: &JobState, boot: u64) {
    let failure = match &job.phase {
        Phase::Running | Phase::Stopping => return,
        Phase::Failed { why, .. } => Some(why.clone()),
        Phase::Stopped | Phase::Finished(_) => None,
    };
    let boots = job.nodes.values().map(|node| node.boot).chain([boot]).collect();
    let requested = job.phase == Phase::Stopped && !job.stopped_by_departures();
    let stopped_in = requested.then(|| job.generation());
    let overview = Some(Overview::of(job));
    let end = End { stopped_in, era: job.era, boots, failure, kind: job.failure(), overview };
    let end = serde_json::json!(end);
    if let Err(error) = shared.write_sidecar(End::NAME, end.to_string().as_bytes()) {
        tracing::warn!(%error, "cannot record the end of the job");
    }
}

/// Whether the job of a checkpoint folder has a leader, or survivors that hold its state. Unless the
/// job recorded its end, the answer `false` takes [`Timeouts::reform`], and a few seconds more in a
/// bucket.
pub async fn is_running(folder: &Folder, timeouts: &Timeouts) -> bool {
    let era = || Some(ledger::begun(&folder.history().ok()?)?.era);
    let signs = || (era(), pulse::read(folder), survivors::read(folder));
    let first = signs();
    let is_alive = || {
        let end = End::read(folder, first.0.unwrap_or(Era(0)));
        if end.is_some_and(|end| first.1.is_none_or(|pulse| end.boots.contains(&pulse.boot))) {
            return Some(false);
        }
        (signs() != first).then_some(true)
    };
    pulse::watch(folder, timeouts, is_alive).await
}

/// Runs `work` on the folder of a job that has ended, while no other node does.
///
/// # Errors
/// When the folder cannot be read or written.
pub async fn exclusively<T>(
    folder: &Folder,
    timeouts: &Timeouts,
    work: impl FnOnce() -> T,
) -> Result<T, String> {
    let next = Era(find(folder, None)?.map_or(0, |found| found.era.0 + 1));
    let lock = FounderLock::acquire(folder, next, timeouts, || ()).await;
    lock.map(|_lock| work()).map_err(|error| error.to_string())
}

/// What became of the job of a checkpoint folder, given that it is not running.
///
/// # Errors
/// When the ledger cannot be read, or names no job.
pub fn outcome(folder: &Folder) -> Result<String, String> {
    let no_job = || format!("no job in {}", folder.root().display());
    let found = find(folder, None)?.ok_or_else(no_job)?;
    Ok(match (found.job.finished, End::read(folder, found.era).map(|end| end.failure)) {
        (Some(step), _) => format!("the job finished at step {step}"),
        (None, Some(Some(why))) => format!("the job failed: {why}"),
        (None, Some(None)) => "the job was stopped; the same command resumes it".into(),
        (None, None) => "the job has no leader: its nodes have exited or lost their quorum".into(),
    })
}

/// Whether a running agent holds the store in this node folder.
#[must_use]
pub fn is_in_use(node_folder: &std::path::Path) -> bool {
    let lock = fs::File::open(super::home::current(node_folder).join("raft.lock"));
    lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(fs::TryLockError::WouldBlock)))
}

/// Whether a node folder holds the store of another job than the checkpoint folder's.
#[must_use]
pub fn is_of_another_job(node_folder: &std::path::Path, folder: &Folder) -> bool {
    let path = super::home::current(node_folder).join(super::home::IDENTITY);
    transport::control::Identity::load(&path)
        .is_ok_and(|identity| ledger::owner(folder) != Ok(Some(identity.job())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn div_1_a_restart_goes_by_the_recorded_kind_and_else_by_the_text() {
        const TEXT: &str = "training diverged: the loss or gradient was not finite from step 12 to step 31. Advice";
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open(dir.path()).unwrap();
        let (job, config_digest, ca_pin) = Default::default();
        let genesis =
            Genesis { job, config_digest, seed: 1, ca_pin, config: serde_json::Value::Null };
        folder.append(0, &Record::Genesis(genesis)).unwrap();
        let found = |fields: &str| {
            let end = format!(r#"{{"era":0,"boots":[1],{fields}}}"#);
            folder.write_sidecar(End::NAME, end.as_bytes()).unwrap();
            let found = find(&folder, None).unwrap().unwrap();
            assert!(found.has_ended, "{end}");
            found.job.divergence
        };
        let diverged = Some(Divergence { first: Step(12), last: Step(31) });
        assert_eq!(found(&format!(r#""failure":"{TEXT}""#)), diverged, "an older release's");
        assert_eq!(found(&format!(r#""failure":"{TEXT}","kind":"script""#)), None);
        assert_eq!(found(r#""failure":"a","kind":{"diverged":{"first":12,"last":31}}"#), diverged);
    }
}
