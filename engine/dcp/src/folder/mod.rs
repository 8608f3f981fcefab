//! The checkpoint folder: which checkpoints exist (CKPT-1).
//!
//! ```text
//! <folder>/ledger/00000000.json     what was decided, in order (LG-1)
//! <folder>/ledger-snapshots/        what those records amount to (LG-4)
//! <folder>/.stage-<era>-<generation>-<step>/   a save in progress
//! <folder>/step-<N>/                a published checkpoint
//! <folder>/quarantine-<N>-<nonce>/  a checkpoint that failed its verification
//! ```
//!
//! A checkpoint exists when its [`Commit`] record exists. The order of a save
//! is (LG-2): shards and index into the stage, durably; [`Folder::append`] of
//! the commit; [`Folder::publish`]. A crash before the record leaves an orphan,
//! a crash after it is rolled forward by [`Folder::recover`]. Only names change
//! afterwards, so whatever happens the previous checkpoint stays loadable.
//!
//! ```
//! use dcp::folder::{Commit, Record, stage_name};
//! use dcp::{Dtype, Folder, Region, ShardWriter, write_index};
//! # let scratch = tempfile::tempdir()?;
//!
//! let folder = Folder::open(scratch.path())?;
//! let stage = folder.stage_dir(&stage_name(0, 1, 100));
//! let mut writer = ShardWriter::create_in(&stage, 0, 0)?;
//! writer.tensor("w", &["w".into()], Dtype::U8, &[2], &Region::whole(&[2]), &[3, 4])?;
//! let shard = writer.finish()?;
//! let files = vec![shard.file.clone(), write_index(&stage, &[shard])?];
//! let (stage, micro_batches) = (stage_name(0, 1, 100), None);
//! let commit = Commit { step: 100, stage, era: 0, generation: 1, files, micro_batches };
//! folder.append(0, &Record::Commit(commit.clone()))?;
//! // From here on the checkpoint exists, whatever happens.
//! folder.publish(&commit)?;
//! assert_eq!(folder.newest()?.checkpoint, Some((100, folder.step(100))));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! An object store has no names to change: a checkpoint there stays where it
//! was staged, which its record tells, and a bad one is marked by a file
//! `quarantine-<stage>` beside it.

mod error;
pub mod history;
mod ledger;
mod publish;
mod quarantine;
mod record;
mod retire;
mod salvage;
mod snapshot;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use serde::Serialize;
use uuid::Uuid;

use crate::{
    checkpoint::Checkpoint,
    digest::{Digest, check_sizes},
    storage::{Dir, is_url},
    threads::in_parallel,
};
use ledger::Entry;

pub use error::Error;
pub use publish::Recovery;
pub use record::{Commit, Genesis, Record, live, newest_era, next_seq, stage_name};

/// A checkpoint folder.
#[derive(Debug)]
pub struct Folder {
    root: Dir,
    ledger: Dir,
    snapshots: Dir,
    path: PathBuf,
    /// Steps that this process verified in full: a checkpoint is read once.
    verified: Mutex<BTreeSet<u64>>,
    cache: Mutex<history::Cache>,
}

/// The answer to "which checkpoint do we continue from".
#[derive(Debug, Default)]
pub struct Newest {
    /// Step and directory of the newest committed checkpoint that verified.
    pub checkpoint: Option<(u64, PathBuf)>,
    /// Newer ones that did not.
    pub quarantined: Vec<Quarantined>,
}

/// A committed checkpoint that failed its verification.
#[derive(Debug)]
pub struct Quarantined {
    /// Its step.
    pub step: u64,
    /// Where it lies now; `None` when it was gone.
    pub path: Option<PathBuf>,
    /// The damage, which names the file.
    pub reason: crate::Error,
}

impl Folder {
    /// Opens a folder, and creates it when it is not there.
    ///
    /// # Errors
    /// [`Error::NotWritable`], before anyone trains for an hour.
    pub fn open(root: &Path) -> Result<Self, Error> {
        Self::found(Dir::beside(root)?)
    }

    /// Opens a folder anywhere, and creates it when it is not there.
    ///
    /// # Errors
    /// [`Error::NotWritable`]
    pub fn found(root: Dir) -> Result<Self, Error> {
        let folder = Self::look(root);
        let probe = format!(".draft-{}", Uuid::new_v4());
        let probed = folder.ledger.make().and_then(|()| {
            folder.ledger.claim(&probe, b"probe")?;
            // GCS has always had conditional writes, and throttles changes of one object.
            let may_overwrite = folder.is_bucket() && !folder.path.starts_with("gs://");
            let overwrites = may_overwrite && folder.ledger.claim(&probe, b"probe")?;
            folder.ledger.remove_file(&probe).map(|()| overwrites)
        });
        let overwrites = probed.map_err(|error| match error {
            crate::Error::Io { source, .. } if folder.is_bucket() => folder.unusable(source).into(),
            crate::Error::Io { source, .. } if source.kind() != io::ErrorKind::Unsupported => {
                Error::NotWritable { path: folder.path.clone(), source }
            }
            other => other.into(),
        })?;
        if overwrites {
            let why = "this store ignores conditional writes (If-None-Match), which the ledger \
                       needs to commit atomically: upgrade it or use another one";
            return Err(folder.unusable(io::Error::new(io::ErrorKind::Unsupported, why)).into());
        }
        // The ledger's name, and the folder's own.
        folder.root.sync()?;
        match folder.root.parent().map_or(Ok(()), |above| above.sync()) {
            // A folder above that this user may not open was made by someone else.
            Err(crate::Error::Io { source, .. })
                if source.kind() == io::ErrorKind::PermissionDenied => {}
            synced => synced?,
        }
        Ok(folder)
    }

    /// A folder to read from: nothing is created, and nothing checked.
    #[must_use]
    pub fn look(root: Dir) -> Self {
        let (ledger, path) = (root.join("ledger"), root.path());
        let snapshots = root.join(snapshot::FOLDER);
        Self { root, ledger, snapshots, path, verified: Mutex::default(), cache: Mutex::default() }
    }

    /// The folder's own path.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.path
    }

    /// The folder itself, for files that are not checkpoints.
    #[must_use]
    pub fn dir(&self) -> &Dir {
        &self.root
    }

    /// Whether it is in an object store.
    #[must_use]
    pub fn is_bucket(&self) -> bool {
        is_url(&self.path)
    }

    /// The directory of a stage of this name ([`stage_name`]).
    #[must_use]
    pub fn stage(&self, name: &str) -> PathBuf {
        self.root.path_of(&stage_key(name))
    }

    /// The same, to write into.
    #[must_use]
    pub fn stage_dir(&self, name: &str) -> Dir {
        self.root.join(&stage_key(name))
    }

    /// The directory of a published checkpoint. In a bucket, [`Dir::at`] resolves it.
    #[must_use]
    pub fn step(&self, step: u64) -> PathBuf {
        self.root.path_of(&step_key(step))
    }

    /// Where a committed checkpoint lies, or will once it is published.
    #[must_use]
    pub fn dir_of(&self, commit: &Commit) -> Dir {
        self.root.join(&self.key_of(commit))
    }

    /// Whether a committed checkpoint has its place, in whatever condition.
    ///
    /// # Errors
    /// When the folder cannot be read.
    pub fn holds(&self, commit: &Commit) -> Result<bool, Error> {
        // Where names stay, only the record publishes it.
        let is_record = |(_, record): &(u64, Record)| match record {
            Record::Commit(known) => known.stage == commit.stage,
            _ => false,
        };
        let is_published = self.root.storage().renames() || self.history()?.iter().any(is_record);
        Ok(is_published && !self.is_marked(commit)? && self.root.exists(&self.key_of(commit))?)
    }

    /// The committed checkpoint of a step.
    pub(crate) fn locate(&self, step: u64) -> Result<Option<Dir>, crate::Error> {
        let unreadable = |error: Error| self.unusable(io::Error::other(error));
        let Some(commit) = self.commits().map_err(unreadable)?.remove(&step) else {
            return Ok(None);
        };
        Ok((!self.is_marked(&commit).map_err(unreadable)?).then(|| self.dir_of(&commit)))
    }

    /// The committed checkpoints by step. A bucket that has lost its whole ledger has no
    /// `step-N` names to go by, so there these are the [`unrecorded`](Self::unrecorded) ones.
    ///
    /// # Errors
    /// As [`history`](Self::history).
    pub fn commits(&self) -> Result<BTreeMap<u64, Commit>, Error> {
        let records = self.history()?;
        let commits = match records.is_empty() && !self.root.storage().renames() {
            true => self.unrecorded()?,
            false => live(&records).into_values().cloned().collect(),
        };
        Ok(commits.into_iter().map(|commit| (commit.step, commit)).collect())
    }

    fn unusable(&self, source: io::Error) -> crate::Error {
        crate::Error::Io { action: "use", path: self.path.clone(), source }
    }

    /// Forgets what was verified: what was sound once may be damaged by now.
    pub fn forget(&self) {
        self.verified().clear();
    }

    /// All records in order, with their numbers. If some were deleted, it returns the
    /// [`history`](Self::history). The next one to append has the number [`next_seq`].
    ///
    /// # Errors
    /// When a record is damaged.
    pub fn records(&self) -> Result<Vec<(u64, Record)>, Error> {
        let covered = snapshot::list(&self.snapshots)?.pop().map_or(0, |name| name.seq + 1);
        let records = without_notes(ledger::read(&self.ledger, 0)?);
        let next = next_seq(&records);
        if next == records.len() as u64 && next >= covered {
            return Ok(records);
        }
        Ok(self.history()?.to_vec())
    }

    /// The records from number `seq` on, up to the first one that is missing. Cheap while there is
    /// none: to be asked often.
    ///
    /// # Errors
    /// When a record is damaged.
    pub fn records_since(&self, seq: u64) -> Result<Vec<(u64, Record)>, Error> {
        ledger::read_from(&self.ledger, seq).map(without_notes)
    }

    /// Appends a record, durably, as number `expected_seq`.
    ///
    /// # Errors
    /// [`Error::Taken`] when someone else appended that number: read again.
    /// [`Error::Occupied`] for a commit that could never be published.
    pub fn append(&self, expected_seq: u64, record: &Record) -> Result<(), Error> {
        self.append_entry(expected_seq, &Entry { record: record.clone(), note: None })
    }

    fn append_entry(&self, expected_seq: u64, entry: &Entry) -> Result<(), Error> {
        if let Record::Commit(commit @ Commit { step, stage, .. }) = &entry.record
            && self.root.storage().renames()
            && self.root.exists(&step_key(*step))?
            // Else it may be this very checkpoint, committed and published meanwhile.
            && next_seq(&self.history()?) <= expected_seq
            // Or its record was lost.
            && (self.root.exists(&stage_key(stage))?
                || !salvage::has_index(commit, &self.dir_of(commit)))
        {
            return Err(Error::Occupied { path: self.step(*step), stage: stage.clone() });
        }
        self.write_record(expected_seq, entry)
    }

    /// Appends a record with a further field `note`, which readers of records ignore.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn append_with_note(
        &self,
        expected_seq: u64,
        record: &Record,
        note: &impl Serialize,
    ) -> Result<(), Error> {
        let path = ledger::path(&self.ledger, expected_seq);
        let note = serde_json::to_value(note).map_err(|source| Error::Record { path, source })?;
        self.append_entry(expected_seq, &Entry { record: record.clone(), note: Some(note) })
    }

    /// Commits and publishes a checkpoint from outside the job. It may be in its stage, or in its
    /// `step-N` directory already.
    ///
    /// # Errors
    /// As [`append`](Self::append) and [`publish`](Self::publish).
    pub fn adopt(&self, commit: &Commit) -> Result<PathBuf, Error> {
        let entry = Entry { record: Record::Commit(commit.clone()), note: None };
        self.write_record(next_seq(&self.history()?), &entry)?;
        self.publish(commit)
    }

    /// Retires a checkpoint, but keeps its files in the directory `name`. In a bucket they stay
    /// where they are, for as long as the marker `kept-<stage>` exists.
    ///
    /// # Errors
    /// When the folder or the ledger cannot be written.
    pub fn set_aside(&self, commit: &Commit, name: &str) -> Result<(), Error> {
        if self.root.storage().renames() {
            self.rename(&step_key(commit.step), name, "move")?;
        } else {
            self.root.claim(&format!("kept-{}", commit.stage), name.as_bytes())?;
        }
        self.verified().remove(&commit.step);
        self.append(next_seq(&self.history()?), &Record::Retire { step: commit.step })
    }

    /// Ends the job of a folder without renames, as record `expected_seq`, so that another job can
    /// be created there. Its checkpoints are kept as by [`set_aside`](Self::set_aside), and its
    /// nodes are fenced as by a newer era.
    ///
    /// # Errors
    /// [`Error::Taken`] when someone else appended that number.
    pub fn start_over(&self, expected_seq: u64, note: &impl Serialize) -> Result<(), Error> {
        let records = self.history()?;
        if next_seq(&records) != expected_seq {
            return Err(Error::Taken { seq: expected_seq });
        }
        for commit in live(&records).into_values() {
            self.root.claim(&format!("kept-{}", commit.stage), b"started over")?;
        }
        let record = Record::Reform {
            era: self.next_era()?,
            parent: self.parent_of(expected_seq),
            founders: vec![record::NOBODY.into()],
            address: String::new(),
            ca_pin: String::new(),
        };
        self.append_with_note(expected_seq, &record, note)
    }

    /// The first era that has left no trace in the folder.
    ///
    /// # Errors
    /// When the folder or its ledger cannot be read.
    pub fn next_era(&self) -> Result<u32, Error> {
        let records = self.history()?;
        let recorded = (!records.is_empty()).then(|| newest_era(&records).unwrap_or(0));
        // Where checkpoints keep the names of their stages, these outlive a lost ledger.
        let names = if self.root.storage().renames() { Vec::new() } else { self.root.list()? };
        let named = names.iter().filter_map(|name| match name.strip_prefix(".stage-") {
            Some(stage) => record::parse_stage(stage).filter(|(_, generation, _)| *generation > 0),
            None => record::parse_stage(name.strip_prefix("kept-")?),
        });
        Ok(named.map(|(era, ..)| era).chain(recorded).max().map_or(0, |era| era.saturating_add(1)))
    }

    /// The parent of a [`Record::Reform`] with this number: the digest of the record before it, or
    /// of no bytes if that is gone.
    #[must_use]
    pub fn parent_of(&self, seq: u64) -> Digest {
        let digest = seq.checked_sub(1).and_then(|before| self.record_digest(before).ok());
        digest.unwrap_or_else(|| Digest::of(b""))
    }

    /// Digest of a record's file: the parent of a [`Record::Reform`].
    ///
    /// # Errors
    /// When there is no such record.
    pub fn record_digest(&self, seq: u64) -> Result<Digest, Error> {
        ledger::digest(&self.ledger, seq)
    }

    /// The newest committed checkpoint, verified in full: sizes and digests of
    /// all files, and the index. A bad one is renamed to
    /// `quarantine-<step>-<nonce>` and named, and the next older one is tried.
    ///
    /// # Errors
    /// When the ledger or the folder cannot be read, or permission is missing:
    /// that says nothing about the checkpoint.
    pub fn newest(&self) -> Result<Newest, Error> {
        let records = self.history()?;
        let mut newest = Newest::default();
        for (&step, commit) in live(&records).iter().rev() {
            if self.is_marked(commit)? {
                continue;
            }
            match self.verify(commit) {
                Ok(dir) => {
                    newest.checkpoint = Some((step, dir.path()));
                    break;
                }
                Err(reason) if reason.is_damage() => {
                    let path = self.quarantine(commit)?;
                    // A checkpoint that was quarantined earlier is old news.
                    if path.is_some() || !self.is_quarantined(commit, &self.root.list()?) {
                        tracing::warn!(step, %reason, "checkpoint quarantined");
                        newest.quarantined.push(Quarantined { step, path, reason });
                    }
                }
                Err(other) => return Err(other.into()),
            }
        }
        Ok(newest)
    }

    /// Reads the files that `commit` lists and compares their digests. Several processes can
    /// share the work by listing different files.
    ///
    /// # Errors
    /// Names a file that is damaged or cannot be read.
    pub fn check_files(&self, commit: &Commit) -> Result<(), crate::Error> {
        let dir = self.dir_of(commit);
        let threads = dir.storage().parallelism();
        let each = threads.div_ceil(commit.files.len().max(1));
        in_parallel(threads, commit.files.iter().collect(), |file| file.check_with(&dir, each))
    }

    /// Notes that every file of a checkpoint has passed [`check_files`](Self::check_files), so
    /// that it is not read again.
    pub fn mark_verified(&self, step: u64) {
        self.verified().insert(step);
    }

    /// Checks a published checkpoint against its record.
    fn verify(&self, commit: &Commit) -> Result<Dir, crate::Error> {
        let dir = self.dir_of(commit);
        // Sizes first: a torn file is noticed before the others are read.
        check_sizes(&dir, &commit.files)?;
        let checkpoint = Checkpoint::open_in(dir.clone())?;
        if let Some(name) =
            checkpoint.files().find(|name| commit.files.iter().all(|f| f.name != *name))
        {
            let detail = "is in the index, but was not committed".to_owned();
            return Err(crate::Error::Entry { path: dir.path(), fqn: name.to_owned(), detail });
        }
        if !self.verified().contains(&commit.step) {
            self.check_files(commit)?;
            self.mark_verified(commit.step);
        }
        Ok(dir)
    }

    fn key_of(&self, commit: &Commit) -> String {
        if self.root.storage().renames() { step_key(commit.step) } else { stage_key(&commit.stage) }
    }

    /// Renames within the folder; false when there is nothing of that name.
    fn rename(&self, from: &str, to: &str, action: &'static str) -> Result<bool, Error> {
        match self.root.rename(from, to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            renamed => renamed.map_err(|source| crate::Error::Io {
                action,
                path: self.root.path_of(from),
                source,
            })?,
        }
        self.root.sync()?;
        Ok(true)
    }

    fn verified(&self) -> parking_lot::MutexGuard<'_, BTreeSet<u64>> {
        // The set stays true whatever a panicking thread did.
        self.verified.lock()
    }
}

fn without_notes(entries: Vec<(u64, Entry)>) -> Vec<(u64, Record)> {
    entries.into_iter().map(|(seq, entry)| (seq, entry.record)).collect()
}

pub(crate) fn stage_key(name: &str) -> String {
    format!(".stage-{name}")
}

fn step_key(step: u64) -> String {
    format!("step-{step}")
}
