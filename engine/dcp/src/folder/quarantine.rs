//! Bad checkpoints, out of the way and kept for whoever asks why.

use std::path::PathBuf;

use uuid::Uuid;

use super::{Commit, Error, Folder, step_key};

impl Folder {
    /// Moves a bad checkpoint out of the way; `None` when it is not there.
    ///
    /// # Errors
    /// When the folder cannot be changed.
    pub fn quarantine(&self, commit: &Commit) -> Result<Option<PathBuf>, Error> {
        let step = commit.step;
        self.verified().remove(&step);
        if !self.root.storage().renames() {
            self.root.claim(&mark(commit), b"damaged\n")?;
            return Ok(Some(self.dir_of(commit).path()));
        }
        let nonce = Uuid::new_v4().simple().to_string();
        let to = prefix(step) + &nonce[..8];
        let moved = self.rename(&step_key(step), &to, "quarantine")?;
        Ok(moved.then(|| self.root.path_of(&to)))
    }

    /// Whether a checkpoint is known to be bad where it lies.
    pub(super) fn is_marked(&self, commit: &Commit) -> Result<bool, Error> {
        Ok(!self.root.storage().renames() && self.root.file_exists(&mark(commit))?)
    }

    /// Whether a checkpoint is in quarantine, according to `names`, a listing of the folder.
    #[must_use]
    pub fn is_quarantined(&self, commit: &Commit, names: &[String]) -> bool {
        match self.root.storage().renames() {
            true => names.iter().any(|name| name.starts_with(&prefix(commit.step))),
            // In a bucket, it stays where it is, beside a marker.
            false => names.contains(&mark(commit)),
        }
    }
}

/// Whether a bucket's listing has a marker that quarantines a stage or sets it aside.
pub(super) fn has_marker(names: &[String], stage: &str) -> bool {
    ["quarantine", "kept"].iter().any(|mark| names.contains(&format!("{mark}-{stage}")))
}

fn mark(commit: &Commit) -> String {
    format!("quarantine-{}", commit.stage)
}

fn prefix(step: u64) -> String {
    format!("quarantine-{step}-")
}
