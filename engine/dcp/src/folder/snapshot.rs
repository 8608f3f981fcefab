//! Snapshots of the ledger: all records that still matter, written after each append (LG-4).
//!
//! The newest snapshot is younger than every checkpoint, so a purge by age takes it last. The
//! records up to its number are never read again, and their numbers are never given out again.

use serde::{Deserialize, Serialize};

use super::ledger::{Entry, is_missing};
use crate::digest::Digest;
use crate::storage::Dir;

/// Within the checkpoint folder, and outside `ledger`, which may be deleted as a whole.
pub(super) const FOLDER: &str = "ledger-snapshots";

/// Two snapshots are kept, so that a listing that races with a writer still shows one.
const KEPT: usize = 2;
/// A snapshot has about 100 bytes for each file of each kept checkpoint.
const LIMIT: u64 = 4 << 30;

#[derive(Serialize, Deserialize)]
struct Snapshot<T> {
    records: T,
}

/// `<number of the last record>-<digest of the file>.json`
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) seq: u64,
    digest: Digest,
}

impl Name {
    fn parse(name: &str) -> Option<Self> {
        let (seq, digest) = name.strip_suffix(".json")?.split_once('-')?;
        Some(Self { seq: seq.parse().ok()?, digest: digest.to_owned().try_into().ok()? })
    }

    fn file(&self) -> String {
        format!("{:08}-{}.json", self.seq, self.digest)
    }
}

/// The snapshots, oldest first.
pub(super) fn list(dir: &Dir) -> Result<Vec<Name>, crate::Error> {
    let mut names: Vec<Name> = dir.list()?.iter().filter_map(|name| Name::parse(name)).collect();
    names.sort_unstable();
    Ok(names)
}

/// Returns `None` if the snapshot is gone or damaged.
pub(super) fn read(dir: &Dir, name: &Name) -> Result<Option<Vec<(u64, Entry)>>, super::Error> {
    let bytes = match dir.read(&name.file(), LIMIT) {
        Err(error) if is_missing(&error) => return Ok(None),
        bytes => bytes?,
    };
    if Digest::of(&bytes) != name.digest {
        tracing::warn!(path = %dir.path_of(&name.file()).display(), "damaged ledger snapshot");
        return Ok(None);
    }
    serde_json::from_slice(&bytes)
        .map(|Snapshot { records }| Some(records))
        .map_err(|source| super::Error::Record { path: dir.path_of(&name.file()), source })
}

/// Writes the snapshot of the records up to `seq`, and removes the oldest of the `listed` ones.
pub(super) fn write(
    dir: &Dir,
    seq: u64,
    records: impl Serialize,
    mut listed: Vec<Name>,
) -> Result<Name, super::Error> {
    let bytes = serde_json::to_vec(&Snapshot { records })
        .map_err(|source| super::Error::Record { path: dir.path(), source })?;
    let name = Name { seq, digest: Digest::of(&bytes) };
    dir.make()?;
    dir.claim(&name.file(), &bytes)?; // This creates the file atomically, unless it exists.
    dir.sync()?;
    if let Err(place) = listed.binary_search(&name) {
        listed.insert(place, name.clone());
    }
    for old in listed.iter().rev().skip(KEPT) {
        dir.remove_file(&old.file())?;
    }
    Ok(name)
}
