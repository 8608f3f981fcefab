//! Tests whether this node can write to its job's checkpoint folder (STORE-2). Blocking.

use std::io::ErrorKind;

use dcp::Folder;
use job::unstable::JobState;

use super::{ledger, sidecar};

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

/// Writes and removes a small file, and checks whose ledger the folder has. On a bucket, that takes
/// two requests.
pub fn probe(folder: &Folder, job: &JobState, checks_owner: bool) -> Result<(), ProbeError> {
    let root = folder.root().display();
    // Without the file's name, which is new each time.
    let failed = |error: dcp::Error| match error {
        dcp::Error::Io { source, .. } => {
            ProbeError::Failed(format!("cannot write to {root}: {source}"))
        }
        other => ProbeError::Failed(other.to_string()),
    };
    // A write fails at once, whereas a read is retried.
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
    let name = format!(".draft-{}", uuid::Uuid::new_v4());
    dir.claim(&name, b"probe")?;
    dir.remove_file(&name)
}
