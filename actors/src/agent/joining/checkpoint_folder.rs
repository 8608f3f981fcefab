//! Opens the checkpoint folder, and checks that a job can use it.

use std::{io, path::Path};

use dcp::folder::Error as FolderError;
use tokio::sync::mpsc;

use crate::agent::{core::notice::Notice, ending::Error, folder::restart};

/// Opens the folder. In a storage outage, which may pass, warns the user and returns `None`.
pub(super) fn open(
    path: &Path,
    notices: &mpsc::Sender<Notice>,
) -> Result<Option<dcp::Folder>, Error> {
    let checkpoints = match open_even_if_full(path) {
        Ok(checkpoints) => checkpoints,
        Err(FolderError::Checkpoint(ref error @ dcp::Error::Io { ref source, .. }))
            if source.kind() == io::ErrorKind::TimedOut =>
        {
            let line = format!("{error}; check the endpoint and the credentials, or try again");
            let _ = notices.try_send(Notice::Warning(line));
            return Ok(None);
        }
        Err(
            FolderError::NotWritable { source, .. }
            | FolderError::Checkpoint(dcp::Error::Io { source, .. }),
        ) if dcp::storage::is_transient(&source) => {
            let path = path.display();
            let line = format!("cannot use {path}: {source}; check the mount, or try again");
            let _ = notices.try_send(Notice::Warning(line));
            return Ok(None);
        }
        Err(error) => return Err(Error::Checkpoints(error.to_string())),
    };
    // The configuration works, so from now on this process retries a bucket's requests for longer.
    dcp::storage::outlast_outages();
    check_layout(&checkpoints)?;
    Ok(Some(checkpoints))
}

/// Accepts a full or failing folder that has a job: the job keeps training, so nodes may join it.
fn open_even_if_full(path: &Path) -> Result<dcp::Folder, FolderError> {
    let opened = dcp::Folder::open(path);
    if let Err(FolderError::NotWritable { source, .. }) = &opened
        && matches!(source.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT | libc::EIO))
    {
        let folder = dcp::Folder::look(dcp::Dir::at(path)?);
        if restart::has_job(&folder) {
            tracing::warn!(%source, "the checkpoint folder cannot be written now");
            return Ok(folder);
        }
    }
    opened
}

/// Refuses a bucket with `step-N` folders copied from a file system: a job would overlook them.
fn check_layout(folder: &dcp::Folder) -> Result<(), Error> {
    if !folder.is_bucket() {
        return Ok(());
    }
    let names = folder.dir().list().map_err(|error| Error::Checkpoints(error.to_string()))?;
    let steps = names.iter().filter_map(|name| name.strip_prefix("step-")?.parse::<u64>().ok());
    let Some(step) = steps.max() else { return Ok(()) };
    Err(Error::Refused(format!(
        "{} holds checkpoints in the layout of a file system: choose an empty prefix as \
         checkpoint.folder, and add --checkpoint.initial_load_path {} \
         --checkpoint.no_initial_load_model_only",
        folder.root().display(),
        folder.step(step).display()
    )))
}
