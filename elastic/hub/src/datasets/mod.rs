//! Datasets on the hub, as `hf://datasets/OWNER/NAME[@REVISION][/FILES][#CONFIG][#CONFIG/SPLIT]`.
//!
//! The files of one split are downloaded into the hub's cache. A folder of links to them, which
//! appears only when all are there, is what the readers of raw files get.

mod files;

use std::{
    fs,
    path::{Path, PathBuf},
};

use common::{console, print::counted};
use sha2::{Digest, Sha256};

use super::download::{self, is_commit, is_name, is_relative};

/// What such a path begins with.
pub const PREFIX: &str = "hf://datasets/";
/// Among the folders of links of one path: the name of the newest.
const LATEST: &str = "latest";

/// The parts of a path.
#[derive(Debug, PartialEq, Eq)]
struct Wanted<'a> {
    name: &'a str,
    revision: &'a str,
    /// A glob pattern, in place of a configuration and a split.
    files: Option<&'a str>,
    config: Option<&'a str>,
    split: Option<&'a str>,
}

impl<'a> Wanted<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let cut =
            |text: &'a str, at| text.split_once(at).map_or((text, None), |it| (it.0, Some(it.1)));
        let (path, part) = cut(text, '#');
        let (config, split) = cut(part.unwrap_or_default(), '/');
        let end = path.match_indices('/').nth(1).map_or(path.len(), |(at, _)| at);
        let ((name, revision), files) = (cut(&path[..end], '@'), path.get(end + 1..));
        let [files, config, split] =
            [files, Some(config), split].map(|it| it.filter(|it| !it.is_empty()));
        let revision = revision.unwrap_or("main");
        let is_valid = name.contains('/') && is_name(name) && !revision.is_empty();
        (is_valid && is_relative(revision) && (files.is_none() || part.is_none())).then_some(Self {
            name,
            revision,
            files,
            config,
            split,
        })
    }
}

/// Whether a path is that of a dataset on the hub.
pub fn is_path(path: &Path) -> bool {
    path.to_str().is_some_and(|text| text.starts_with(PREFIX))
}

/// Whether a text can only mean a dataset on the hub: it is `OWNER/NAME`, no folder `OWNER` exists,
/// and `NAME` is not that of a data file.
pub fn is_bare_name(text: &str) -> bool {
    let is_local = |name: &str| name.split('/').next().is_some_and(|it| Path::new(it).exists());
    Wanted::parse(text).is_some_and(|it| {
        it.files.is_none() && !is_local(it.name) && files::format(it.name).is_none()
    })
}

/// A folder in `cache` with the files that `path` names. `pins` has the commits of datasets as
/// `NAME@REVISION=COMMIT`, and gets this one's if it lacks it.
pub fn fetch(path: &Path, cache: &Path, pins: &mut Vec<String>) -> Result<PathBuf, String> {
    let text = path.to_string_lossy();
    let failed = |why: &dyn std::fmt::Display| format!("the dataset {text}: {why}");
    let wanted = text.strip_prefix(PREFIX).and_then(Wanted::parse).ok_or_else(|| {
        failed(&format!("write {PREFIX}OWNER/NAME, and then /FILES, #CONFIG or #CONFIG/SPLIT"))
    })?;
    let root = cache.join("hub").join(hex::encode(&Sha256::digest(&*text)[..16]));
    let key = format!("{}@{}=", wanted.name, wanted.revision);
    let pinned = pins.iter().find_map(|pin| pin.strip_prefix(&key)).filter(|it| is_commit(it));
    let pinned = pinned.map(str::to_owned);
    let cached = pinned.clone().or_else(|| fs::read_to_string(root.join(LATEST)).ok());
    let cached = cached.filter(|commit| is_commit(commit) && is_complete(&root.join(commit)));
    let mut pin = |commit: &str| pins.extend(pinned.is_none().then(|| format!("{key}{commit}")));
    if let Some(commit) =
        cached.as_ref().filter(|_| pinned.is_some() || download::offline().is_some())
    {
        pin(commit);
        return Ok(root.join(commit));
    }
    let choose = |listed: &[String], card: &str| files::choose(&wanted, listed, card);
    let revision = pinned.as_deref().unwrap_or(wanted.revision);
    let (commit, files) = match (download::dataset(wanted.name, revision, &choose), cached) {
        (Ok(found), _) => found,
        (Err(failure), None) => return Err(failed(&failure.reported())),
        (Err(failure), Some(commit)) => {
            console::err(&format!("elastic: note: using the cached {text}: {}", failure.why));
            pin(&commit);
            return Ok(root.join(commit));
        }
    };
    pin(&commit);
    let folder = root.join(&commit);
    if !is_complete(&folder) {
        let count = counted(files.len(), "file");
        console::err(&format!("elastic: using {count} of {}@{commit}", wanted.name));
    }
    let linked = link(&files, &folder).and_then(|()| {
        let pending = root.join(uuid::Uuid::new_v4().to_string());
        fs::write(&pending, &commit).and_then(|()| fs::rename(pending, root.join(LATEST)))
    });
    linked.map(|()| folder).map_err(|error| {
        failed(&format!(
            "cannot write {}: {error}: set training.dataset_cache_folder",
            root.display()
        ))
    })
}

/// The hub's cache may have been cleaned since.
fn is_complete(folder: &Path) -> bool {
    fs::read_dir(folder)
        .is_ok_and(|mut links| links.all(|link| link.is_ok_and(|it| it.path().exists())))
}

/// The links have names that no rule takes for held-out files.
fn link(files: &[PathBuf], folder: &Path) -> std::io::Result<()> {
    if is_complete(folder) {
        return Ok(());
    }
    let pending = folder.with_file_name(uuid::Uuid::new_v4().to_string());
    fs::create_dir_all(&pending)?;
    for (index, file) in files.iter().enumerate() {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let ending = files::format(&name).map_or("", |(_, at)| &name[at..]);
        let link = pending.join(format!("train-{index:06}{ending}"));
        std::os::unix::fs::symlink(std::path::absolute(file)?, link)?;
    }
    if folder.exists() && !is_complete(folder) {
        let _ = fs::remove_dir_all(folder);
    }
    // Another node may have been faster.
    let renamed = fs::rename(&pending, folder);
    let _ = fs::remove_dir_all(&pending);
    if is_complete(folder) { Ok(()) } else { renamed }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_a_revision_and_files_or_a_split() {
        let parts = |text| {
            Wanted::parse(text).map(|it| (it.name, it.revision, [it.files, it.config, it.split]))
        };
        assert_eq!(parts("a/b"), Some(("a/b", "main", [None; 3])));
        assert_eq!(parts("a/b@v1#en"), Some(("a/b", "v1", [None, Some("en"), None])));
        assert_eq!(parts("a/b#/test"), Some(("a/b", "main", [None, None, Some("test")])));
        assert_eq!(parts("a/b@v1/en/*.gz"), Some(("a/b", "v1", [Some("en/*.gz"), None, None])));
        for invalid in ["a", "../b", "a/b@..", "a/b@", "a/b/c#d", "a b/c"] {
            assert_eq!(parts(invalid), None, "{invalid}");
        }
        assert!(is_bare_name("tatsu-lab/alpaca") && is_bare_name("a/OpenHermes-2.5#x"));
        assert!(
            !is_bare_name("data/alpaca.json") && !is_bare_name("src/web") && !is_bare_name("a/b/c")
        );
    }
}
