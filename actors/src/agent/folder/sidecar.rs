//! Small files next to the ledger that are overwritten, such as heartbeats and addresses. Blocking.

use std::{fs, io};

use dcp::{Dir, Folder};

const MAX_BYTES: u64 = 1 << 20;

pub(crate) fn dir(folder: &Folder) -> Dir {
    folder.dir().join("ledger")
}

/// Replaces a file atomically. There is no fsync: these files describe running processes, which
/// do not survive a power loss either.
pub(crate) fn write(folder: &Folder, name: &str, bytes: &[u8]) -> io::Result<()> {
    let dir = dir(folder);
    if folder.is_bucket() {
        return dir.replace(name, bytes).map_err(io::Error::other);
    }
    let draft = dir.path_of(&format!(".draft-{}", uuid::Uuid::new_v4()));
    let write = || fs::write(&draft, bytes).and_then(|()| fs::rename(&draft, dir.path_of(name)));
    let written = write().or_else(|error| {
        // Recreate a purged directory, but not on an empty mount point. Only after a purge is there
        // still a history, because the ledger's snapshots are in another directory.
        let is_purged = error.kind() == io::ErrorKind::NotFound
            && folder.history().is_ok_and(|records| !records.is_empty());
        if is_purged { fs::create_dir_all(dir.path()).and_then(|()| write()) } else { Err(error) }
    });
    written.inspect_err(|_| drop(fs::remove_file(&draft)))
}

/// `None` if the file is missing or unreadable.
pub(crate) fn read(folder: &Folder, name: &str) -> Option<Vec<u8>> {
    try_read(folder, name).ok()
}

/// `None` if the file is missing or, in a bucket, too large. Any other failed read is an error.
pub(super) fn read_if_present(folder: &Folder, name: &str) -> io::Result<Option<Vec<u8>>> {
    if_present(|| try_read(folder, name))
}

/// Like [`read_if_present`], but with `Dir`'s retries and a size `limit` on file systems too.
pub(super) fn read_large(folder: &Folder, name: &str, limit: u64) -> io::Result<Option<Vec<u8>>> {
    if_present(|| dir(folder).read(name, limit).map_err(into_io))
}

fn if_present(read: impl Fn() -> io::Result<Vec<u8>>) -> io::Result<Option<Vec<u8>>> {
    let result = match read() {
        // The file was replaced during the read.
        Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => read(),
        result => result,
    };
    match result {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Ok(None),
        Err(error) => Err(error),
    }
}

pub(super) fn try_read(folder: &Folder, name: &str) -> io::Result<Vec<u8>> {
    if !folder.is_bucket() {
        // Without `Dir`'s retries: on NFS, the handle of a replaced file stays stale.
        return fs::read(dir(folder).path_of(name));
    }
    dir(folder).read(name, MAX_BYTES).map_err(into_io)
}

fn into_io(error: dcp::Error) -> io::Error {
    match error {
        dcp::Error::Io { source, .. } => source,
        dcp::Error::TooLarge { .. } => io::ErrorKind::FileTooLarge.into(),
        error => io::Error::other(error),
    }
}
