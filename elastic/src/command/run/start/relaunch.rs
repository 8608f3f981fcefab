//! Distinguishes an automatic restart of a node (`--restart`, `--standalone`) from a new command by
//! the user. Only a new command resumes a job after `elastic stop` (RES-1).
//!
//! A start that crashes before it is admitted has not resumed the job yet, so the next one still may.

use std::{fs, path::Path};

use crate::launch::LAUNCH_ID;

/// The file in the node's folder with the [`LAUNCH_ID`] of the last command that was admitted.
const FILE: &str = "launch-id";

pub(crate) fn note_admission(node_folder: &Path) {
    if let Ok(id) = std::env::var(LAUNCH_ID)
        && !was_admitted(node_folder)
        && let Err(error) = fs::write(node_folder.join(FILE), id)
    {
        tracing::warn!(%error, "cannot write {FILE}");
    }
}

/// Whether the job has admitted a start of this node under the same command.
pub(crate) fn was_admitted(node_folder: &Path) -> bool {
    std::env::var(LAUNCH_ID)
        .is_ok_and(|id| fs::read_to_string(node_folder.join(FILE)).is_ok_and(|noted| noted == id))
}
