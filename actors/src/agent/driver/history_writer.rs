//! Writes the job's record while the agent runs (OBS-1, OBS-2): the incident history, to both the
//! checkpoint folder and the node's folder, and the latest status, to the checkpoint folder.
//!
//! Every write runs on a thread of its own, and nothing but the exit waits for one: without the
//! files, a restarted job's history begins anew.

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use dcp::Folder;
use job::{
    incident::LastStep,
    overview::{Capacity, Condition},
    plan::Timestamp,
};
use job_types::{Era, Generation, Step};
use tokio::task::JoinHandle;

use crate::{
    agent::{
        core::AgentCore,
        folder::{
            history::{HISTORY, LAST_STEP, Latest, stored_latest},
            pulse, sidecar,
        },
    },
    clock, observer,
};

const LAST_STEP_INTERVAL: Duration = Duration::from_secs(10);
const CONDITION_INTERVAL: Duration = Duration::from_millis(200);
/// The status is rewritten even without new steps, so that readers can tell when the job died.
const ALIVE_INTERVAL: Duration = Duration::from_secs(60);
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// An unchanged file is written again, so that a purge of old files spares it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct HistoryWriter {
    folder: Arc<Folder>,
    node_folder: PathBuf,
    shared: File<Version>,
    local: File<Version>,
    latest: File<(Headline, Option<LastStep>)>,
    /// Set while this node writes the status: as the leader, or as one survivor of a lost quorum.
    term: Option<WriterTerm>,
    next_check: Duration,
}

/// The version of a history. The timestamp is the end of the time that the history accounts for.
type Version = (Era, Generation, Timestamp);

/// The part of an overview that readers should see without delay. The step is the checkpoint's.
type Headline = (Condition, Capacity, Option<Step>);

/// One node's term as the status writer. Its first write reads what earlier writers have `stored`.
#[derive(Default)]
struct WriterTerm {
    stored: Arc<OnceLock<Latest>>,
    is_merged: bool,
}

impl HistoryWriter {
    pub(super) fn new(folder: Arc<Folder>, node_folder: PathBuf) -> Self {
        Self {
            folder,
            node_folder,
            shared: File::new(REFRESH_INTERVAL),
            local: File::new(REFRESH_INTERVAL),
            latest: File::new(ALIVE_INTERVAL),
            term: None,
            next_check: Duration::ZERO,
        }
    }

    /// Starts the writes that are due. Never blocks.
    pub(super) fn poll(&mut self, agent: &mut AgentCore) {
        // A node that has just started may still be replaying its log.
        if agent.member().is_none() {
            return;
        }
        let job = agent.job();
        let leads = agent.leads() && agent.has_quorum();
        if agent.is_exiting() {
            // The leader of an ended job loses its quorum as the others exit, and stays the writer.
            if leads {
                self.term.get_or_insert_default();
            }
            return;
        }
        let version = (job.era, job.generation(), job.incidents.until());
        if self.local.is_due(version, if leads { Duration::ZERO } else { FOLLOWER_INTERVAL }) {
            self.local.start(version, self.write_local(agent));
        }
        let min_write_interval = pulse::paced(&self.folder, Duration::ZERO);
        if leads && self.shared.is_due(version, min_write_interval) {
            self.shared.start(version, self.write_shared(agent));
        }
        if agent.keeps_record() {
            self.poll_latest(agent);
        } else {
            self.term = None;
        }
    }

    fn poll_latest(&mut self, agent: &mut AgentCore) {
        let term = self.term.get_or_insert_default();
        if !term.is_merged
            && let Some(stored) = term.stored.get()
        {
            agent.recall_record(&stored.curve, stored.node_micros(), stored.validations());
            term.is_merged = true;
        }
        if clock::now() < self.next_check {
            return;
        }
        self.next_check = clock::now() + CONDITION_INTERVAL;
        let overview = agent.overview();
        let headline = (overview.condition, overview.capacity, overview.checkpoint);
        let interval = match self.latest.written {
            Some(((written, _step), _time)) if written == headline => LAST_STEP_INTERVAL,
            _ => pulse::paced(&self.folder, Duration::ZERO),
        };
        let version = (headline, agent.last_step());
        if self.latest.is_due(version, interval)
            && let Some(write) = self.write_latest(agent)
        {
            self.latest.start(version, write);
        }
    }

    /// Writes the final record at the exit. `speaks` is set if this node prints the job's summary.
    pub(super) async fn close(mut self, agent: &AgentCore, speaks: bool) {
        if self.local.written.is_none() {
            return;
        }
        let has_ended = !agent.job().is_going();
        let leads = agent.leads() && agent.has_quorum();
        // The leader may have died as the job ended, so the node that `speaks` writes too. A live
        // leader writes again, so that its earlier write is not the last to arrive.
        let writes_shared = if has_ended { speaks || self.term.is_some() } else { leads };
        let local = self.write_local(agent);
        let shared = writes_shared.then(|| self.write_shared(agent));
        let latest = if has_ended || leads { self.write_latest(agent) } else { None };
        let all = async {
            tokio::join!(
                self.local.finish(Some(local)),
                self.shared.finish(shared),
                self.latest.finish(latest)
            )
        };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, all).await;
    }

    /// `None` unless this node keeps the record.
    fn write_latest(&self, agent: &AgentCore) -> Option<impl FnOnce() -> io::Result<()> + use<>> {
        let term = self.term.as_ref()?;
        let stored = Arc::clone(&term.stored);
        let is_merged = term.is_merged;
        let folder = Arc::clone(&self.folder);
        let job = agent.job().spec.job;
        let last_step = agent.last_step();
        let mut overview = agent.overview();
        let mut node_time = agent.node_time();
        let mut curve = agent.curve().clone();
        Some(move || {
            let stored = match stored.get() {
                Some(stored) => stored,
                None => {
                    let read = stored_latest(&folder, job)?;
                    stored.get_or_init(|| read)
                }
            };
            // Merge only until the agent has the stored losses: it drops some in a rollback.
            if !is_merged {
                curve.merge(&stored.curve);
                node_time.recall(stored.node_micros());
                overview.node_micros = node_time.total();
                overview.validations.merge(stored.validations());
            }
            let content = (job, Latest { last_step, overview: Some(overview), curve });
            sidecar::write(&folder, LAST_STEP, &serde_json::to_vec(&content)?)
        })
    }

    fn write_local(&self, agent: &AgentCore) -> impl FnOnce() -> io::Result<()> + use<> {
        let (folder, history) = (self.node_folder.clone(), agent.history());
        move || observer::write_history(&folder, &history)
    }

    fn write_shared(&self, agent: &AgentCore) -> impl FnOnce() -> io::Result<()> + use<> {
        let (folder, history) = (Arc::clone(&self.folder), agent.history());
        move || sidecar::write(&folder, HISTORY, &serde_json::to_vec(&history)?)
    }
}

/// A file that is overwritten, by one write at a time.
struct File<V> {
    /// The version and the start time of the latest write.
    written: Option<(V, Duration)>,
    /// After this time, an unchanged version is written again.
    refresh: Duration,
    task: Option<JoinHandle<()>>,
    failed: Arc<AtomicBool>,
}

impl<V: Copy + PartialEq> File<V> {
    fn new(refresh: Duration) -> Self {
        Self { written: None, refresh, task: None, failed: Arc::default() }
    }

    fn is_due(&self, version: V, interval: Duration) -> bool {
        let Some((written, at)) = self.written else { return true };
        let wait = match self.failed.load(Relaxed) {
            true => RETRY_INTERVAL,
            false if written == version => self.refresh,
            false => interval,
        };
        self.task.as_ref().is_none_or(JoinHandle::is_finished) && clock::now() >= at + wait
    }

    fn start(&mut self, version: V, write: impl FnOnce() -> io::Result<()> + Send + 'static) {
        self.written = Some((version, clock::now()));
        self.task = Some(self.spawn(write));
    }

    /// Runs `last` after the write in progress, which could otherwise overwrite it.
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
            let had_failed = failed.swap(result.is_err(), Relaxed);
            if !had_failed && let Err(error) = result {
                tracing::warn!(%error, "cannot write the job's history; retrying");
            }
        })
    }
}
