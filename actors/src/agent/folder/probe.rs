//! Tests whether this node can write to its job's checkpoint folder (STORE-2). Blocking.

use std::{io::ErrorKind, time::Duration};

use dcp::Folder;
use job::{deadlines::BUCKET_INTERVAL, state::JobState};
use parking_lot::Mutex;

use super::{ledger, sidecar};
use crate::clock;

/// Earlier probes' file names, and when each may be reused. A versioned bucket keeps a delete
/// marker for every new name, but some stores throttle frequent writes to the same name.
static NAMES: Mutex<Vec<(String, Duration)>> = Mutex::new(Vec::new());

/// Why a probe has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeError {
    /// The folder can be used, but it is not the job's.
    OtherFolder(String),
    /// A request has failed.
    Failed(String),
}

impl ProbeError {
    pub(crate) fn why(&self) -> &str {
        let (Self::OtherFolder(why) | Self::Failed(why)) = self;
        why
    }

    pub(crate) fn of_other_folder(folder: &str) -> Self {
        Self::OtherFolder(format!(
            "{folder} is not the job's checkpoint folder: mount the same folder on all nodes, or \
             use a bucket (checkpoint.folder)"
        ))
    }
}

/// Writes and removes a small file, which takes two requests on a bucket. With `checks_owner`, or
/// if the ledger's directory is missing, also checks that the folder belongs to `job`.
pub fn probe(folder: &Folder, job: &JobState, checks_owner: bool) -> Result<(), ProbeError> {
    let root = folder.root().display();
    // The message omits the file's name, which may change from probe to probe.
    let failed = |error: dcp::Error| match error {
        dcp::Error::Io { source, .. } => {
            ProbeError::Failed(format!("cannot write to {root}: {source}"))
        }
        other => ProbeError::Failed(other.to_string()),
    };
    // Write first: a write fails at once, whereas a read is retried.
    let is_missing = match write(folder) {
        Err(dcp::Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => true,
        written => written.map(|()| false).map_err(failed)?,
    };
    if !checks_owner && !is_missing {
        return Ok(());
    }
    match ledger::is_of_job(folder, job) {
        Err(error) => Err(ProbeError::Failed(error.to_string())),
        Ok(false) => Err(ProbeError::of_other_folder(&root.to_string())),
        // The ledger's directory was purged.
        Ok(true) if is_missing => sidecar::dir(folder).make().map_err(failed),
        Ok(true) => Ok(()),
    }
}

pub(crate) fn write(folder: &Folder) -> Result<(), dcp::Error> {
    let dir = sidecar::dir(folder);
    let names = || NAMES.lock();
    let now = clock::now();
    let reused = names().extract_if(.., |(_, free_at)| now >= *free_at).next();
    let name = reused.map_or_else(|| format!(".draft-{}", uuid::Uuid::new_v4()), |(name, _)| name);
    dir.claim(&name, b"probe")?;
    dir.remove_file(&name)?;
    names().push((name, clock::now() + BUCKET_INTERVAL));
    Ok(())
}

#[cfg(test)]
mod tests {
    use rustix::fs::inotify::{self, CreateFlags, Reader, WatchFlags};

    use super::*;

    #[test]
    fn a_probe_reuses_the_name_of_an_earlier_one() {
        let home = tempfile::tempdir().unwrap();
        let folder = Folder::open(home.path()).unwrap();
        let watch = inotify::init(CreateFlags::NONBLOCK).unwrap();
        inotify::add_watch(&watch, sidecar::dir(&folder).path(), WatchFlags::DELETE).unwrap();
        let probe_name = || {
            write(&folder).unwrap();
            let mut buffer = [std::mem::MaybeUninit::uninit(); 1024];
            let mut events = Reader::new(&watch, &mut buffer);
            std::iter::from_fn(|| Some(events.next().ok()?.file_name()?.to_owned())).last().unwrap()
        };
        let first = probe_name();
        std::thread::sleep(BUCKET_INTERVAL);
        assert_eq!(probe_name(), first);
    }
}
