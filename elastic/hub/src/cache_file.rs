//! Adds a blob (a downloaded file) to the Hugging Face cache, which several nodes may share.
//!
//! Locks only save work: on some Lustre, GPFS and NFS mounts they fail, or exclude nobody. So each
//! process writes a file of its own, and renames it when it is complete.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

/// Differs from the Python client's `incomplete`, whose files may be written out of order.
const EXTENSION: &str = "partial";
/// A file that has not grown for this long has no writer.
const ABANDONED_AFTER: Duration = Duration::from_secs(20 * 60);

/// Waits for other downloads of the same file, if the file system supports locks.
pub(super) fn lock(path: &Path) -> io::Result<File> {
    let file = File::create(path)?;
    let _ = file.lock();
    Ok(file)
}

/// Creates a temporary symlink to `target` beside `blob`. `None` if symlinks are unsupported.
pub(super) fn symlink(target: &str, blob: &Path) -> io::Result<Option<Partial>> {
    let path = blob.with_extension(format!("{}.link", uuid::Uuid::new_v4().simple()));
    match std::os::unix::fs::symlink(target, &path) {
        Ok(()) => Ok(Some(Partial { path, resumes: None })),
        Err(error) if error.kind() == ErrorKind::StorageFull => Err(error),
        // Mounts without symlinks answer with EPERM, EIO, ENOSYS or EOPNOTSUPP.
        Err(_) => Ok(None),
    }
}

/// A temporary file of this process. Unless it can be resumed, it is removed when it is dropped.
pub(super) struct Partial {
    path: PathBuf,
    /// The path of the finished blob, if a later download may resume this file.
    resumes: Option<PathBuf>,
}

impl Partial {
    /// Creates a file for `blob`. With `resumes`, it continues the longest unfinished download.
    pub(super) fn create(blob: &Path, resumes: bool) -> io::Result<Self> {
        let writer = process_identity(&std::process::id().to_string()).unwrap_or_default();
        let unique = uuid::Uuid::new_v4().simple();
        let path = blob.with_extension(format!("{writer}_{unique}.{EXTENSION}"));
        let others = if resumes { partial_files(blob) } else { Vec::new() };
        let length = |path: &&PathBuf| path.metadata().map_or(0, |metadata| metadata.len());
        if let Some(longest) = others.iter().max_by_key(length) {
            let is_moved = is_abandoned(longest) && fs::rename(longest, &path).is_ok();
            // Copy a file whose writer may be alive. If the copy fails, start from zero.
            if !is_moved && fs::copy(longest, &path).is_err() {
                let _ = fs::remove_file(&path);
            }
        }
        for abandoned in others.iter().filter(|path| is_abandoned(path)) {
            let _ = fs::remove_file(abandoned);
        }
        File::options().create(true).append(true).open(&path)?;
        Ok(Self { path, resumes: resumes.then(|| blob.to_owned()) })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the complete file into its place.
    pub(super) fn publish(self, target: &Path) -> io::Result<()> {
        fs::rename(&self.path, target)?;
        for path in self.resumes.iter().flat_map(|blob| partial_files(blob)) {
            let _ = fs::remove_file(path);
        }
        Ok(())
    }

    /// Removes a file whose content is wrong, so that no download continues it.
    pub(super) fn discard(&self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if self.resumes.is_none() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The unfinished downloads of a blob, by any process.
fn partial_files(blob: &Path) -> Vec<PathBuf> {
    let entries = blob.parent().and_then(|folder| fs::read_dir(folder).ok());
    let paths = entries.into_iter().flatten().flatten().map(|entry| entry.path());
    let is_partial = |path: &PathBuf| {
        path.extension().is_some_and(|extension| extension == EXTENSION)
            && path.with_extension("").file_stem() == blob.file_stem()
    };
    paths.filter(is_partial).collect()
}

/// Identifies a process as `SCOPE-PID-START`, if it is running.
fn process_identity(pid: &str) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let start_time = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?;
    Some(format!("{}-{pid}-{start_time}", scope()?))
}

/// Identifies the processes that this one can look up in `/proc`. Containers may share a host name,
/// but not a PID namespace, and `hidepid` hides the processes of other users.
fn scope() -> Option<String> {
    // The mounted `/proc` may be that of another namespace.
    if fs::read_link("/proc/self").ok()? != Path::new(&std::process::id().to_string()) {
        return None;
    }
    let host = fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::metadata("/proc/self/ns/pid").ok()?.ino();
    let user = fs::metadata("/proc/self").ok()?.uid();
    let text = format!("{host}{boot}{namespace} {user}");
    Some(format!("{:08x}", crc32c::crc32c(text.as_bytes())))
}

/// Whether the writer of `BLOB.SCOPE-PID-START_UUID.partial` has exited, or has long been idle.
fn is_abandoned(path: &Path) -> bool {
    let has_ended = || {
        let recorded = path.to_str()?.rsplit('.').nth(1)?.split_once('_')?.0;
        let pid = recorded.strip_prefix(&scope()?)?.split('-').nth(1)?;
        Some(process_identity(pid).as_deref() != Some(recorded))
    };
    let modified = path.metadata().and_then(|metadata| metadata.modified());
    has_ended() == Some(true)
        || modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > ABANDONED_AFTER))
}

#[cfg(test)]
mod tests {
    use std::{io::Write, process::Command};

    use super::*;

    fn append(partial: &Partial, text: &str) {
        let mut file = File::options().append(true).open(partial.path()).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    #[test]
    fn the_file_of_an_ended_process_is_continued_in_place() {
        let folder = tempfile::tempdir().unwrap();
        let ended = folder.path().join(format!("etag.{}-1-never_0.partial", scope().unwrap()));
        fs::write(&ended, "ab").unwrap();
        let inode = ended.metadata().unwrap().ino();
        let partial = Partial::create(&folder.path().join("etag"), true).unwrap();
        assert_eq!(partial.path().metadata().unwrap().ino(), inode);
    }

    /// Containers may share a host name, but cannot see each other's processes.
    #[test]
    fn a_download_in_another_pid_namespace_keeps_its_file() {
        const NAME: &str = "cache_file::tests::a_download_in_another_pid_namespace_keeps_its_file";
        const BLOB: &str = "ELASTIC_TEST_BLOB";
        if let Some(blob) = std::env::var_os(BLOB) {
            append(&Partial::create(Path::new(&blob), true).unwrap(), "c");
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let blob = folder.path().join("etag");
        let partial = Partial::create(&blob, true).unwrap();
        append(&partial, "ab");
        let output = Command::new("unshare")
            .args(["--user", "--map-root-user", "--pid", "--fork", "--mount-proc", "--"])
            .arg(std::env::current_exe().unwrap())
            .args(["--exact", NAME])
            .env(BLOB, &blob)
            .output()
            .expect("unshare, of util-linux");
        assert!(output.status.success(), "it needs user namespaces: {output:?}");
        let read = |path| fs::read_to_string(path).unwrap();
        let mut contents = Vec::from_iter(partial_files(&blob).into_iter().map(read));
        contents.sort();
        assert_eq!(contents, ["ab", "abc"]);
    }

    #[test]
    fn a_download_continues_another_one_without_sharing_its_file() {
        let folder = tempfile::tempdir().unwrap();
        let blob = folder.path().join("etag");
        let unrelated = Partial::create(&folder.path().join("other"), true).unwrap();
        append(&unrelated, "another blob");
        let first = Partial::create(&blob, true).unwrap();
        append(&first, "ab");
        let second = Partial::create(&blob, true).unwrap();
        append(&first, "c");
        append(&second, "cd");
        assert_eq!(fs::read_to_string(first.path()).unwrap(), "abc");
        drop(second);

        let third = Partial::create(&blob, true).unwrap();
        append(&third, "e");
        third.publish(&blob).unwrap();
        assert_eq!(fs::read_to_string(&blob).unwrap(), "abcde");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
    }
}
