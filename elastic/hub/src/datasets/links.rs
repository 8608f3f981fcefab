//! A folder of symlinks to the downloaded files that an `hf://datasets/` path selects at one
//! commit. The `prepare` crate reads it like any local folder. It is published by an atomic rename.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Result, anyhow};
use common::{console, print::counted};
use sha2::{Digest, Sha256};

use super::{
    Rules, formats, listed,
    select::{Selection, data_files},
};
use crate::is_commit;

/// A file in `root` that names the commit that was fetched last.
const LATEST: &str = "latest";
/// The notes that each run prints. The file is hidden, so that it is not read as data.
const REPORT_FILE: &str = ".report";
/// Every data file of the repository, with the name of its link unless it is left out.
const LIST: &str = ".files";

/// An empty file, present if the report's warnings are known not to refuse a new job.
const SOUND: &str = ".sound";

pub(super) struct Links {
    /// The folder for this dataset path, with a subfolder for each commit.
    root: PathBuf,
    pub(super) rules: Rules,
    pub(super) commit: String,
}

impl Links {
    pub(super) fn new(cache: &Path, path: &str, rules: Rules, commit: &str) -> Self {
        let version = if rules == Rules::Current { "2-" } else { "" };
        let name = format!("{version}{}", hex::encode(&Sha256::digest(path)[..16]));
        Self { root: cache.join("hub").join(name), rules, commit: commit.to_owned() }
    }

    /// The complete folder that was fetched last.
    pub(super) fn latest(cache: &Path, path: &str, rules: Rules) -> Option<Self> {
        let mut links = Self::new(cache, path, rules, "");
        links.commit = fs::read_to_string(links.root.join(LATEST)).ok()?;
        (is_commit(&links.commit) && links.is_complete()).then_some(links)
    }

    pub(super) fn folder(&self) -> PathBuf {
        self.root.join(&self.commit)
    }

    /// Whether all links and their targets exist. The user may have cleaned either cache.
    pub(super) fn is_complete(&self) -> bool {
        let Ok(entries) = fs::read_dir(self.folder()) else { return false };
        let mut links = 0;
        for entry in entries {
            match entry {
                Ok(entry) if entry.path().exists() => {
                    links += usize::from(!entry.file_name().to_string_lossy().starts_with('.'));
                }
                _ => return false,
            }
        }
        let list = fs::read_to_string(self.folder().join(LIST)).unwrap_or_default();
        links >= list.lines().filter(|line| !line.starts_with("left out")).count()
    }

    /// Whether only a stored job may take these files without asking the hub.
    pub(super) fn is_doubted(&self) -> bool {
        let report = fs::read_to_string(self.folder().join(REPORT_FILE)).unwrap_or_default();
        report.contains("\nwarning: ") && !self.folder().join(SOUND).exists()
    }

    pub(super) fn mark_sound(&self) {
        // Without the mark, the next job only asks the hub again.
        let _ = fs::write(self.folder().join(SOUND), "");
    }

    /// Prints which files are used, and which are left out.
    pub(super) fn report(&self) {
        let report = fs::read_to_string(self.folder().join(REPORT_FILE)).unwrap_or_else(|_| {
            // Earlier releases wrote no report.
            let entries = fs::read_dir(self.folder()).into_iter().flatten().flatten();
            let targets = entries.filter_map(|entry| fs::read_link(entry.path()).ok());
            let in_snapshot = |target: PathBuf| {
                Some(target.to_str()?.split_once(&format!("/{}/", self.commit))?.1.to_owned())
            };
            let files = Vec::from_iter(BTreeSet::from_iter(targets.filter_map(in_snapshot)));
            format!(
                "warning: training on files that an earlier version selected, which may include \
                 test files: {}",
                listed(&files)
            )
        });
        report.lines().for_each(|line| console::err(&format!("elastic: {line}")));
    }

    /// Links the selected ones among the `files` of the dataset `name`, which are in `snapshot`.
    pub(super) fn create(
        &self,
        name: &str,
        snapshot: &Path,
        selection: &Selection,
        files: &[String],
    ) -> Result<()> {
        let pending = || self.root.join(uuid::Uuid::new_v4().to_string());
        let create = || {
            if !self.is_complete() {
                let folder = pending();
                let filled = self.fill(&folder, name, snapshot, selection, files);
                let published = filled.and_then(|()| self.publish(&folder));
                let _ = fs::remove_dir_all(&folder);
                published?;
            }
            let latest = pending();
            fs::write(&latest, &self.commit)?;
            fs::rename(latest, self.root.join(LATEST))
        };
        create().map_err(|error| {
            let root = self.root.display();
            anyhow!("cannot write {root}: {error}: set training.dataset_cache_folder")
        })
    }

    fn fill(
        &self,
        folder: &Path,
        name: &str,
        snapshot: &Path,
        selection: &Selection,
        files: &[String],
    ) -> io::Result<()> {
        fs::create_dir_all(folder)?;
        let Selection { trained, held_out, warnings, doubts, .. } = selection;
        let mut list = Vec::new();
        // The `prepare` crate infers the split from the link's name.
        for (split, paths) in [("train", trained), ("validation", held_out)] {
            for (index, path) in paths.iter().enumerate() {
                let ending = formats::ending(path).unwrap_or_default();
                let name = format!("{split}-{index:06}{ending}");
                link(&snapshot.join(path), &folder.join(&name))?;
                list.push(format!("{name}\t{path}\n"));
            }
        }
        let used = BTreeSet::from_iter(trained.iter().chain(held_out).map(String::as_str));
        let mut left_out = data_files(&Vec::from_iter(files.iter().map(String::as_str)));
        left_out.retain(|path| !used.contains(path));
        list.extend(left_out.iter().map(|path| format!("left out\t{path}\n")));
        fs::write(folder.join(LIST), list.concat())?;

        let count = counted(trained.len(), "file");
        let mut report =
            vec![format!("using {count} of {name}@{}: {}", self.commit, listed(trained))];
        if !left_out.is_empty() {
            report.push(format!(
                "note: left out {} of {name}: {}; see {}",
                counted(left_out.len(), "data file"),
                listed(&left_out),
                self.folder().join(LIST).display()
            ));
        }
        report.extend(
            warnings.iter().chain(doubts).map(|warning| format!("warning: {name}: {warning}")),
        );
        fs::write(folder.join(REPORT_FILE), report.join("\n"))
    }

    fn publish(&self, pending: &Path) -> io::Result<()> {
        let folder = self.folder();
        if folder.exists() && !self.is_complete() {
            let _ = fs::remove_dir_all(&folder);
        }
        // Another node may have been faster.
        let renamed = fs::rename(pending, &folder);
        if self.is_complete() { Ok(()) } else { renamed }
    }
}

/// A symlink, or a copy on a file system that has none.
fn link(file: &Path, link: &Path) -> io::Result<()> {
    std::os::unix::fs::symlink(std::path::absolute(file)?, link)
        .or_else(|_| fs::copy(file, link).and_then(|_| fs::File::open(link)?.sync_all()))
}
