//! A heartbeat file in the checkpoint folder, written by a node that downloads or prepares data
//! before its agent starts. Joining nodes keep waiting for as long as the file changes.

use std::{
    path::PathBuf,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use dcp::Folder;

use super::sidecar;

const NAME: &str = ".preparing";
/// Shorter work writes nothing, so a command that is refused leaves no folder behind.
const DELAY: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_secs(2);

/// Runs `work`, and meanwhile writes the heartbeat to the checkpoint `folder`. `doing` describes
/// the work to the users of the waiting nodes.
pub fn announced<T>(
    doing: &str,
    folder: impl FnOnce() -> Option<PathBuf> + Send,
    work: impl FnOnce() -> T,
) -> T {
    let (done, ended) = mpsc::channel::<()>();
    let announce = move || {
        let still_works_after = |time| ended.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        let path = if still_works_after(DELAY) { folder()? } else { return None };
        let folder = Folder::open(&path).ok()?;
        loop {
            let line = format!("{} {doing}", uuid::Uuid::new_v4());
            let _ = sidecar::write(&folder, NAME, line.as_bytes());
            if !still_works_after(INTERVAL) {
                return sidecar::dir(&folder).remove(NAME).ok();
            }
        }
    };
    thread::scope(|scope| {
        // If the thread cannot start, the other nodes merely give up sooner.
        let _ = thread::Builder::new().name("preparing".into()).spawn_scoped(scope, announce);
        let _stops_thread_on_drop = done;
        work()
    })
}

/// Watches the heartbeat of another node that prepares data.
#[derive(Debug)]
pub struct Preparations<'a> {
    folder: &'a Folder,
    seen: Option<Vec<u8>>,
}

impl<'a> Preparations<'a> {
    /// Starts from what the folder says now.
    #[must_use]
    pub fn new(folder: &'a Folder) -> Self {
        Self { folder, seen: sidecar::read(folder, NAME) }
    }

    /// What another node is doing, if it has been at work since the last call.
    pub fn progress(&mut self) -> Option<String> {
        let before = std::mem::replace(&mut self.seen, sidecar::read(self.folder, NAME));
        let line = str::from_utf8(self.seen.as_ref().filter(|_| self.seen != before)?).ok()?;
        let (_random_id, doing) = line.split_once(' ')?;
        Some(format!("{:.80}", doing.replace(char::is_control, " ")))
    }
}
