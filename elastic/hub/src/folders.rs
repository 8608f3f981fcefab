//! Copies and moves the folders of models, in a file system or a bucket.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use dcp::Dir;

const BEST_MODEL: &str = "best-model";
const CHUNK_BYTES: u64 = 64 << 20;
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Copies `source` to the folder `name` of a bucket, or the reverse, and retries until `timeout`.
/// An existing folder of that name is moved to `name.old-N`. A name like `best/step-2` is a new
/// version instead: once it is complete, all others in `best` are removed.
pub fn upload(
    source: &Path,
    bucket: &Path,
    name: &str,
    timeout: Duration,
) -> Result<(), dcp::Error> {
    let source = Dir::at(source)?;
    let (mut root, version) = (Dir::at(bucket)?, name.split_once('/'));
    let name = version.map_or(name, |(parent, name)| {
        root = root.join(parent);
        name
    });
    let began = Instant::now();
    let mut has_started = version.is_some();
    let mut attempt = || {
        if has_started {
            root.remove(name)?;
        } else if root.exists(name)? {
            move_aside(&root, name)?;
        }
        has_started = true;
        copy(&source, &root.join(name))?;
        let versions = if version.is_some() { root.list()? } else { Vec::new() };
        versions.iter().filter(|it| *it != name).try_for_each(|it| root.remove(it))
    };
    while let Err(error) = attempt() {
        if began.elapsed() >= timeout {
            return Err(error);
        }
        common::console::err(&format!("elastic: {error}; retrying (elastic.storage_timeout_s)"));
        std::thread::sleep(RETRY_PAUSE);
    }
    Ok(())
}

/// The copy that a script's `Trainer` keeps of its best model, as a name within the job's folder.
pub fn best_model(root: &Path) -> Option<String> {
    let names = Dir::at(root).ok()?.join(BEST_MODEL).list().ok()?;
    let name = names.iter().find(|name| name.starts_with("checkpoint-"))?;
    Some(format!("{BEST_MODEL}/{name}"))
}

/// Moves the folder `name` to `name.old-N`.
pub fn move_aside(root: &Dir, name: &str) -> Result<PathBuf, dcp::Error> {
    if !root.storage().renames() {
        let aside = copy_aside(root, name)?;
        return root.remove(name).map(|()| aside);
    }
    let aside = unused_name(root, name)?;
    let failed = |source| dcp::Error::Io { action: "move", path: root.path_of(name), source };
    root.rename(name, &aside).map(|()| root.path_of(&aside)).map_err(failed)
}

/// Copies the folder `name` of a bucket to `name.old-N`.
pub fn copy_aside(root: &Dir, name: &str) -> Result<PathBuf, dcp::Error> {
    let aside = root.join(&unused_name(root, name)?);
    copy(&root.join(name), &aside).map(|()| aside.path())
}

fn unused_name(root: &Dir, name: &str) -> Result<String, dcp::Error> {
    let (names, prefix) = (root.list()?, format!("{name}.old-"));
    let numbers = names.iter().filter_map(|name| name.strip_prefix(&prefix)?.parse::<u32>().ok());
    Ok(format!("{prefix}{}", u64::from(numbers.max().unwrap_or(0)) + 1))
}

fn copy(from: &Dir, to: &Dir) -> Result<(), dcp::Error> {
    to.make()?;
    for name in from.list()? {
        if !from.path_of(&name).is_file() && !from.join(&name).list()?.is_empty() {
            copy(&from.join(&name), &to.join(&name))?;
            continue;
        }
        let (object, mut upload) = (from.open(&name)?, to.create(&name)?);
        let failed = |source| dcp::Error::Io { action: "copy", path: from.path_of(&name), source };
        for offset in (0..object.len()).step_by(CHUNK_BYTES as usize) {
            let mut chunk = vec![0; CHUNK_BYTES.min(object.len() - offset) as usize];
            object
                .read_at(offset, &mut chunk)
                .and_then(|()| upload.write(&chunk))
                .map_err(failed)?;
        }
        upload.finish().map_err(failed)?;
    }
    Ok(())
}
