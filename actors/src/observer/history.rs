//! `history.json` in a node's folder: the incidents and wall time of the job since its creation.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read},
    path::Path,
};

use job::incident::History;

/// The name of the file.
pub const HISTORY_FILE: &str = "history.json";

/// Enough for the largest history, whose incidents name at most 2^17 nodes.
pub(crate) const MAX_HISTORY_BYTES: u64 = 64 << 20;

/// `None` if the file is missing or damaged.
#[must_use]
pub fn read_history(node_folder: &Path) -> Option<History> {
    let file = File::open(node_folder.join(HISTORY_FILE)).ok()?;
    serde_json::from_reader(BufReader::new(file.take(MAX_HISTORY_BYTES))).ok()
}

pub(crate) fn write_history(node_folder: &Path, history: &History) -> io::Result<()> {
    let path = node_folder.join(HISTORY_FILE);
    let draft = path.with_extension("draft");
    fs::write(&draft, serde_json::to_vec(history)?)?;
    fs::rename(draft, path)
}
