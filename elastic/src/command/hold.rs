//! The hold of `elastic stop --hold`: a file in the checkpoint folder. A node that sees it does not
//! start, or stops its job. `elastic resume` removes it. A job "wants nodes" if its status tells an
//! autoscaler to start some.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use actors::agent::Wish;
use common::{exit::Exit, print::quoted};
use dcp::Dir;
use job::{
    overview::{Condition, Overview},
    plan::Timestamp,
};
use tokio::sync::mpsc;

use super::fail;

const NAME: &str = ".hold";
const TEXT: &str = "Nodes of this job exit until `elastic resume` removes this file.\n";
/// Written when an ended job wants nodes again. Line 1: the era and generation that ended.
/// Line 2: the time in microseconds.
const RESUMED: &str = ".resumed";
const MAX_BYTES: u64 = 1 << 16;

/// A node that starts or exits waits no longer than this for the folder.
const TIMEOUT: Duration = Duration::from_secs(5);
const MIN_POLL: Duration = Duration::from_secs(2);
const MAX_POLL: Duration = Duration::from_secs(60);

/// The hold of the job in one checkpoint folder.
#[derive(Clone)]
pub(super) struct Hold {
    folder: PathBuf,
    /// Set once this node has seen the hold.
    seen: Arc<OnceLock<()>>,
}

impl Hold {
    pub(super) fn new(folder: &Path) -> Self {
        Self { folder: folder.into(), seen: Arc::default() }
    }

    pub(super) fn set(&self) -> Result<(), dcp::Error> {
        self.dir()?.replace(NAME, TEXT.as_bytes())
    }

    /// Removes the hold, and makes an ended `job` want nodes. Returns whether there was a hold.
    pub(super) fn lift(&self, job: Option<&Overview>) -> Result<bool, dcp::Error> {
        let dir = self.dir()?;
        if let Some(job) = job
            && (job.condition.has_ended() || job.condition == Condition::Stopping)
        {
            self.ask_for_nodes(job)?;
        }
        let exists = dir.exists(NAME)?;
        if exists {
            dir.remove_file(NAME)?;
        }
        Ok(exists)
    }

    /// Writes [`RESUMED`], so that the ended `job` wants nodes, unless it is on hold.
    fn ask_for_nodes(&self, job: &Overview) -> Result<(), dcp::Error> {
        let text = format!("{}{}\n", end_of(job), actors::clock::timestamp().0);
        self.dir()?.replace(RESUMED, text.as_bytes())
    }

    /// [`Self::ask_for_nodes`] with a timeout, for an exiting node whose storage may be broken.
    pub(super) fn ask_for_nodes_promptly(&self, job: Overview) {
        self.with_timeout(move |hold| hold.ask_for_nodes(&job));
    }

    pub(super) fn is_set(&self) -> Result<bool, dcp::Error> {
        let is_set = self.read(NAME)?.is_some();
        if is_set {
            self.seen.get_or_init(|| ());
        }
        Ok(is_set)
    }

    /// Updates how many nodes a `job` that is not running wants. Returns whether it is on hold.
    pub(super) fn apply_to(&self, job: &mut Overview) -> Result<bool, dcp::Error> {
        if self.is_set()? {
            job.capacity.wanted = 0;
            return Ok(true);
        }
        if matches!(job.condition, Condition::Stopped | Condition::Failed | Condition::Silent)
            && let Some(bytes) = self.read(RESUMED)?
            && let Some(time) = String::from_utf8_lossy(&bytes).strip_prefix(&end_of(job))
        {
            job.want_nodes();
            job.since = job.since.max(time.trim().parse().ok().map(Timestamp));
        }
        Ok(false)
    }

    pub(super) fn was_seen(&self) -> bool {
        self.seen.get().is_some()
    }

    pub(super) fn resume_command(&self) -> String {
        let folder = self.folder.to_string_lossy();
        let folder = appender::hide_passwords(&folder);
        format!("elastic resume --checkpoint-folder {}", quoted(&folder))
    }

    /// Prints that the job is on hold, and returns the node's exit code.
    pub(super) fn refuse(&self) -> Exit {
        let why = format!("the job is on hold: run `{}` first", self.resume_command());
        fail(Exit::Interrupted, &why)
    }

    /// False if the folder is slow or cannot be read. For a node that starts, [`Self::watch`] then
    /// finds the hold.
    pub(super) fn is_set_promptly(&self) -> bool {
        self.with_timeout(Self::is_set) == Some(true)
    }

    /// Stops the job if a hold appears. `elastic stop` may not have reached this node, because it
    /// was still starting, or had no quorum.
    pub(super) async fn watch(self, stop_requests: mpsc::Sender<Wish>) {
        for attempt in 0.. {
            let hold = self.clone();
            if let Ok(Ok(true)) = tokio::task::spawn_blocking(move || hold.is_set()).await {
                break;
            }
            tokio::time::sleep(job_types::backoff(MIN_POLL, MAX_POLL, attempt)).await;
        }
        let _ = stop_requests.send(Wish::StopJob).await;
    }

    /// `None` if `request` fails, or takes longer than [`TIMEOUT`].
    fn with_timeout<T: Send + 'static>(
        &self,
        request: impl FnOnce(&Self) -> Result<T, dcp::Error> + Send + 'static,
    ) -> Option<T> {
        let (sender, answer) = std::sync::mpsc::channel();
        let hold = self.clone();
        let _ = thread::Builder::new().spawn(move || sender.send(request(&hold).ok()).is_ok());
        answer.recv_timeout(TIMEOUT).ok()?
    }

    /// `None` if the file is missing.
    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, dcp::Error> {
        match self.dir()?.read(name, MAX_BYTES) {
            Err(dcp::Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    fn dir(&self) -> Result<Dir, dcp::Error> {
        Ok(Dir::at(&self.folder)?.join("ledger"))
    }
}

fn end_of(job: &Overview) -> String {
    format!("era {} generation {}\n", job.era.0, job.generation.0)
}
