//! Tells a restart which job a folder has, how it ended, and whether it runs (RES-1). Blocking.

use dcp::{
    Folder,
    folder::{Commit, Record, live},
};
use job::{
    failure::FailureKind,
    overview::Overview,
    reforming::Pulse,
    state::{JobState, Phase, hex},
};
use job_types::{Era, Step, divergence::Divergence};
use serde::{Deserialize, Serialize};
use settings::timeouts::Timeouts;

use super::{
    ledger::{self, Marks},
    pulse,
    settings::Settings,
    storage::SharedFolder,
    survivors,
};

/// What is known about the job that a node finds in its folders.
#[derive(Clone, Debug, Default)]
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

/// The latest configuration of the job in a checkpoint folder, if it can be read.
#[must_use]
pub fn recorded_config(folder: &Folder) -> Option<serde_json::Value> {
    serde_json::from_str(&previous(folder)?.config).ok()
}

#[must_use]
pub fn previous(folder: &Folder) -> Option<Previous> {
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
        Some((seq, _start_over)) => folder.note(*seq).ok()?,
        None => serde_json::from_slice(&folder.dir().read(FRESH_MARKER, 64 << 20).ok()?).ok(),
    }
}

/// The job in a checkpoint folder.
pub(crate) struct Found {
    pub(crate) era: Era,
    pub(crate) job: Previous,
    /// Whether an [`End`] is recorded for `era`, which is the job's latest era.
    pub(crate) has_ended: bool,
    /// The checkpoint at which the settings last changed.
    changed_at: Option<u64>,
    /// The staging names of a diverged job's recovery checkpoints. Their steps depend on timing, so
    /// the job never rolls back to one.
    recovery: Vec<String>,
}

impl Found {
    /// Whether a restart may resume from a checkpoint. After a divergence, only healthy regular
    /// ones qualify, the initial one (generation 0), and an earlier one at which settings changed.
    pub(crate) fn is_usable(&self, commit: &Commit) -> bool {
        let Some(divergence) = self.job.divergence else { return true };
        (divergence.is_healthy(Step(commit.step)) && !self.recovery.contains(&commit.stage))
            || commit.generation == 0
            || (self.changed_at == Some(commit.step) && commit.step < divergence.first.0)
    }
}

/// Reads the ledger. `stored`, the job in this node's Raft store, adds to it if both are in the
/// same era. Returns `None` if the folder has no job, or a job other than `stored`.
pub(crate) fn find(folder: &Folder, stored: Option<&JobState>) -> Result<Option<Found>, String> {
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
pub(crate) fn check_not_purged(folder: &Folder) -> Result<(), String> {
    let records = folder.history().map_err(|error| error.to_string())?;
    let Some(step) = live(&records).into_keys().next_back() else { return Ok(()) };
    let names = folder.dir().list().map_err(|error| error.to_string())?;
    let prefixes = ["step-", ".stage-", "quarantine-"];
    if names.iter().any(|name| prefixes.iter().any(|prefix| name.starts_with(prefix))) {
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
    pub(crate) era: Era,
    /// The agents' boot IDs at the end. A heartbeat with another ID means that the job runs again.
    pub(super) boots: Vec<u64>,
    pub(super) failure: Option<String>,
    /// The kind of `failure`. Older releases wrote none.
    kind: Option<FailureKind>,
    /// The job's last generation, if `elastic stop` ended the job.
    pub(super) stopped_in: Option<job_types::Generation>,
    /// The final status, safe here from a former leader's late write. Older releases wrote none.
    pub(super) overview: Option<Overview>,
}

impl End {
    const NAME: &str = ".ended";

    pub(crate) fn read(shared: &impl SharedFolder, era: Era) -> Option<Self> {
        Self::parse(&shared.read_sidecar(Self::NAME)?, era)
    }

    /// Fails on an unreadable file. A missing or damaged file yields `None`.
    pub(super) fn try_read(folder: &Folder, era: Era) -> std::io::Result<Option<Self>> {
        let bytes = super::sidecar::read_if_present(folder, Self::NAME)?;
        Ok(bytes.and_then(|bytes| Self::parse(&bytes, era)))
    }

    fn parse(bytes: &[u8], era: Era) -> Option<Self> {
        let end: Self = serde_json::from_slice(bytes).ok()?;
        (end.era == era).then_some(end)
    }

    /// Whether this storage heartbeat shows that the job runs again. A heartbeat of an older era
    /// does not: a suspended leader may wake up and write one more.
    pub(super) fn is_undone_by(&self, pulse: Pulse) -> bool {
        pulse.era >= self.era && !self.boots.contains(&pulse.boot)
    }

    fn kind(&self) -> Option<FailureKind> {
        self.kind.or_else(|| self.failure.as_deref().map(job::stored::failure_kind))
    }
}

/// Records that a job has stopped, finished or failed. `boot` is this agent's boot ID.
pub fn record_end(shared: &impl SharedFolder, job: &JobState, boot: u64) {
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

/// Whether the folder's job has a leader, or survivors that hold its state. Unless the job recorded
/// its end, the answer `false` takes [`Timeouts::reform`], and a few seconds more in a bucket.
pub async fn is_running(folder: &Folder, timeouts: &Timeouts) -> bool {
    let era = || Some(ledger::begun(&folder.history().ok()?)?.era);
    let signs_of_life = || (era(), pulse::read(folder), survivors::read(folder));
    let first = signs_of_life();
    let (first_era, heartbeat, _) = first;
    let is_alive = || {
        let end = End::read(folder, first_era.unwrap_or(Era(0)));
        if end.is_some_and(|end| heartbeat.is_none_or(|pulse| end.boots.contains(&pulse.boot))) {
            return Some(false);
        }
        (signs_of_life() != first).then_some(true)
    };
    pulse::watch(folder, timeouts, is_alive).await
}

/// What became of the job of a checkpoint folder, given that it is not running. Fails if the ledger
/// cannot be read, or names no job.
pub fn outcome(folder: &Folder) -> Result<String, String> {
    let no_job = || format!("no job in {}", folder.root().display());
    let found = find(folder, None)?.ok_or_else(no_job)?;
    Ok(match (found.job.finished, End::read(folder, found.era)) {
        (Some(step), _) => format!("the job finished at step {step}"),
        (None, Some(End { failure: Some(why), .. })) => format!("the job failed: {why}"),
        (None, Some(_)) => "the job was stopped; the same command resumes it".into(),
        (None, None) => "the job has no leader: its nodes have exited or lost their quorum".into(),
    })
}

#[cfg(test)]
mod tests {
    use dcp::folder::Genesis;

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
