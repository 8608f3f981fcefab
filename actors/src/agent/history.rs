//! Keeps the job's history in files, so that it outlasts all nodes (OBS-1).
//!
//! The leader writes it beside the ledger, where a restart finds it. Each node also keeps a copy
//! in its own folder, for `elastic events` and the page. Nothing depends on these writes: without
//! the files, a restarted job's history begins anew.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use dcp::Folder;
use job::{
    Era, Generation, JobId,
    incident::{History, LastStep},
    plan::Timestamp,
    state::JobState,
};
use tokio::task::JoinHandle;

use super::{core::Agent, pulse, sidecar};
use crate::{clock, observer};

/// The cause of the incident with which a job restarts after a crash.
pub(super) const LOST_ALL_NODES: &str = "lost all nodes";

const HISTORY: &str = ".history";
/// A file of its own, because it changes with each step and the history has up to megabytes.
const LAST_STEP: &str = ".last-step";
const LAST_STEP_INTERVAL: Duration = Duration::from_secs(10);
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// An unchanged file is written again, so that a purge of old files spares it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// How long an exit waits for the last writes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// What the last leader has written beside the ledger.
#[derive(Default)]
pub(super) struct Shared {
    history: Option<History>,
    last_step: Option<(JobId, LastStep)>,
}

impl Shared {
    /// Blocking.
    pub(super) fn read(folder: &Folder) -> Self {
        let history = sidecar::dir(folder).read(HISTORY, observer::MAX_HISTORY_BYTES).ok();
        let last_step = sidecar::read(folder, LAST_STEP);
        Self {
            history: history.and_then(|bytes| serde_json::from_slice(&bytes).ok()),
            last_step: last_step.and_then(|bytes| serde_json::from_slice(&bytes).ok()),
        }
    }
}

/// Makes the first state of an era continue the newest history that can be found. `known` is the
/// job as this node last saw it. Blocking.
pub(super) fn inherit(
    state: &mut JobState,
    known: Option<&JobState>,
    (shared, node_folder): (Shared, &Path),
    cause: &str,
    at: Timestamp,
) {
    let job = state.spec.job;
    let copies = [shared.history, known.map(JobState::history)].into_iter().flatten();
    let Some(mut past) = copies.filter(|past| past.job == job).max_by_key(History::version) else {
        return;
    };
    let shared = shared.last_step.and_then(|(owner, last)| (owner == job).then_some(last));
    let own =
        known.and_then(|known| known.incidents.last_step().max(observer::last_step(node_folder)));
    past.incidents.observe(shared.max(own));
    state.continue_history(past, cause, at);
}

/// Writes the files in the background, for one era.
pub(super) struct HistoryWriter {
    folder: Arc<Folder>,
    node_folder: PathBuf,
    shared: File<Version>,
    local: File<Version>,
    last_step: File<LastStep>,
}

type Version = (Era, Generation, Timestamp);

impl HistoryWriter {
    pub(super) fn new(folder: Arc<Folder>, node_folder: PathBuf) -> Self {
        Self {
            folder,
            node_folder,
            shared: File::new(),
            local: File::new(),
            last_step: File::new(),
        }
    }

    /// Starts the writes that are due. Never blocks.
    pub(super) fn poll(&mut self, agent: &Agent) {
        // A node that has just started may still be replaying its log.
        if agent.member().is_none() {
            return;
        }
        let (job, leads) = (agent.job(), agent.leads() && agent.has_quorum());
        let version = (job.era, job.generation(), job.incidents.until());
        if self.local.is_due(version, if leads { Duration::ZERO } else { FOLLOWER_INTERVAL }) {
            self.local.start(version, self.write_local(agent));
        }
        if leads && self.shared.is_due(version, pulse::paced(&self.folder, Duration::ZERO)) {
            self.shared.start(version, self.write_shared(agent));
        }
        if let Some(last) = agent.last_step()
            && leads
            && self.last_step.is_due(last, LAST_STEP_INTERVAL)
        {
            let (folder, content) = (Arc::clone(&self.folder), (job.spec.job, last));
            let write = move || sidecar::write(&folder, LAST_STEP, &serde_json::to_vec(&content)?);
            self.last_step.start(last, write);
        }
    }

    /// Writes the final history when the agent exits. `speaks` is that of its `Ended`.
    pub(super) async fn close(mut self, agent: &Agent, speaks: bool) {
        if !self.local.has_begun() {
            return;
        }
        let shares =
            if agent.job().is_going() { agent.leads() && agent.has_quorum() } else { speaks };
        let (local, shared) = (self.write_local(agent), shares.then(|| self.write_shared(agent)));
        let both =
            async { tokio::join!(self.local.finish(Some(local)), self.shared.finish(shared)) };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, both).await;
    }

    fn write_local(&self, agent: &Agent) -> impl FnOnce() -> io::Result<()> + use<> {
        let (folder, history) = (self.node_folder.clone(), agent.history());
        move || observer::write_history(&folder, &history)
    }

    fn write_shared(&self, agent: &Agent) -> impl FnOnce() -> io::Result<()> + use<> {
        let (folder, history) = (Arc::clone(&self.folder), agent.history());
        move || sidecar::write(&folder, HISTORY, &serde_json::to_vec(&history)?)
    }
}

/// A file that is overwritten, by one write at a time.
struct File<V> {
    /// The version and the start of the latest write.
    latest: Option<(V, Duration)>,
    task: Option<JoinHandle<()>>,
    failed: Arc<AtomicBool>,
}

impl<V: Copy + PartialEq> File<V> {
    fn new() -> Self {
        Self { latest: None, task: None, failed: Arc::default() }
    }

    fn has_begun(&self) -> bool {
        self.latest.is_some()
    }

    fn is_due(&self, version: V, interval: Duration) -> bool {
        let Some((written, at)) = self.latest else { return true };
        let wait = match self.failed.load(Relaxed) {
            true => RETRY_INTERVAL,
            false if written == version => REFRESH_INTERVAL,
            false => interval,
        };
        self.task.as_ref().is_none_or(JoinHandle::is_finished) && clock::now() >= at + wait
    }

    fn start(&mut self, version: V, write: impl FnOnce() -> io::Result<()> + Send + 'static) {
        self.latest = Some((version, clock::now()));
        self.task = Some(self.spawn(write));
    }

    /// Waits for the write in progress, which must not overwrite the last one.
    async fn finish(&mut self, last: Option<impl FnOnce() -> io::Result<()> + Send + 'static>) {
        let Some(last) = last else { return };
        if let Some(task) = self.task.take() {
            let _ = task.await;
        }
        let _ = self.spawn(last).await;
    }

    fn spawn(&self, write: impl FnOnce() -> io::Result<()> + Send + 'static) -> JoinHandle<()> {
        let failed = Arc::clone(&self.failed);
        tokio::task::spawn_blocking(move || {
            let result = write();
            if let (false, Err(error)) = (failed.swap(result.is_err(), Relaxed), result) {
                tracing::warn!(%error, "cannot write the job's history; retrying");
            }
        })
    }
}
