//! A sign of life from a node that downloads or prepares data before its agent starts. Joining
//! nodes wait for as long as it changes.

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

/// Runs `work`, and meanwhile tells the nodes that share the checkpoint `folder` that this one is
/// `doing` it.
pub fn announced<T>(
    doing: &str,
    folder: impl FnOnce() -> Option<PathBuf> + Send,
    work: impl FnOnce() -> T,
) -> T {
    let (done, ended) = mpsc::channel::<()>();
    let announce = move || {
        let goes_on = |time| ended.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        let folder = Folder::open(&goes_on(DELAY).then(folder)??).ok()?;
        loop {
            let line = format!("{} {doing}", uuid::Uuid::new_v4());
            let _ = sidecar::write(&folder, NAME, line.as_bytes());
            if !goes_on(INTERVAL) {
                return sidecar::dir(&folder).remove(NAME).ok();
            }
        }
    };
    thread::scope(|scope| {
        // Without the thread, the others only wait for a shorter time.
        let _ = thread::Builder::new().name("preparing".into()).spawn_scoped(scope, announce);
        let _done = done;
        work()
    })
}

/// Follows the sign of life.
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
        Some(format!("{:.80}", line.split_once(' ')?.1.replace(char::is_control, " ")))
    }
}
