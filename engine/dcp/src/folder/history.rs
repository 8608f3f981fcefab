//! Caches the ledger in memory: the newest snapshot and the records after it, by sequence number
//! (`seq`). So starts and saves do not slow down as the job ages, and old records may be deleted
//! (LG-4). A *note* is JSON that a caller attached to a record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::MutexGuard;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Error, Folder, Record,
    ledger::{self, Entry},
    live, next_seq, salvage, snapshot,
};
use crate::digest::Digest;

/// Records of retired checkpoints are kept while they are among this many latest records.
const RECENT: u64 = 256;
/// One in this many empty [`Folder::poll`] calls refreshes the history, to detect deleted records.
const POLLS: u32 = 16;

type Records = Arc<Vec<(u64, Record)>>;

#[derive(Debug, Default)]
pub(super) struct Cache {
    records: Records,
    notes: BTreeMap<u64, serde_json::Value>,
    /// What the records were read from. It changes if the folder is replaced or unmounted.
    base: Option<Base>,
    polls: u32,
}

#[derive(Debug, PartialEq, Eq)]
enum Base {
    Snapshot(snapshot::Name),
    /// The number and digest of the last record of a ledger without a snapshot.
    Record(u64, Digest),
}

impl Folder {
    /// The records that still matter. It reads only what was appended since the last call, or
    /// since the newest snapshot.
    ///
    /// Retired checkpoints lose their file lists, and are left out once they are old. The last
    /// record is always present. If records are lost that no snapshot covers, commits for the
    /// checkpoints in the folder follow it under the same number. Fails if a record is damaged, or
    /// the folder cannot be read.
    pub fn history(&self) -> Result<Arc<Vec<(u64, Record)>>, Error> {
        Ok(Arc::clone(&self.refreshed()?.records))
    }

    /// Returns the records from `seq` on, usually with one request, so it suits frequent calls. If
    /// those records were deleted, a later call returns the whole [`history`](Self::history). Fails
    /// like [`history`](Self::history).
    pub fn poll(&self, seq: u64) -> Result<Vec<(u64, Record)>, Error> {
        let new = self.records_since(seq)?;
        // Do not wait for the lock: a save holds it for as long as the storage stalls.
        let is_due = new.is_empty()
            && self.cache.try_lock().is_some_and(|mut cache| {
                cache.polls = (cache.polls + 1) % POLLS;
                cache.polls == 0
            });
        let all = is_due.then(|| self.history()).transpose()?;
        Ok(all.filter(|all| next_seq(all) != seq).map_or(new, |all| all.to_vec()))
    }

    /// The note of a record, if it has one. Fails if the record cannot be read, or its note is not
    /// a `T`.
    pub fn note<T: DeserializeOwned>(&self, seq: u64) -> Result<Option<T>, Error> {
        let cache = self.cached()?;
        let note = match cache.records.iter().any(|(known, _)| *known == seq) {
            true => cache.notes.get(&seq).cloned(),
            false => ledger::read_one(&self.ledger, seq)?.note,
        };
        note.map(serde_json::from_value)
            .transpose()
            .map_err(|source| Error::Record { path: ledger::path(&self.ledger, seq), source })
    }

    /// If the ledger is lost with its snapshots, commits the checkpoints that the folder holds.
    /// Fails if the folder cannot be read or written.
    pub fn salvage(&self) -> Result<(), Error> {
        let mut cache = self.refreshed()?;
        if cache.records.is_empty() {
            let listed = snapshot::list(&self.snapshots)?;
            let entry = |commit| Entry { record: Record::Commit(commit), note: None };
            cache.extend((0..).zip(self.unrecorded()?.into_iter().map(entry)).collect());
            salvage::imply_era(Arc::make_mut(&mut cache.records));
            // The rebuilt records must not stay in the cache unless their snapshot is written.
            self.save_snapshot(&mut cache, listed).inspect_err(|_| *cache = Cache::default())?;
        }
        Ok(())
    }

    /// Creates record `seq`, which must be the next one (LG-1), and the snapshot that ends in it.
    pub(super) fn write_record(&self, seq: u64, entry: &Entry) -> Result<(), Error> {
        let mut cache = self.cached()?;
        if seq > next_seq(&cache.records) {
            self.refresh(&mut cache)?;
        }
        // Without a snapshot, only a listing finds later records behind a deleted one.
        if matches!(cache.base, Some(Base::Record(..)))
            && ledger::numbers(&self.ledger)?.last() >= Some(&seq)
        {
            cache.base = None;
            return Err(Error::Taken { seq });
        }
        let next = next_seq(&cache.records);
        drop(cache);
        if seq < next {
            return Err(Error::Taken { seq });
        }
        if seq > next {
            return Err(Error::Hole { path: ledger::path(&self.ledger, seq - 1) });
        }
        // Recreate a deleted ledger folder, but not on an empty mount point, which has no records.
        if next > 0 {
            self.ledger.make()?;
        }
        ledger::append(&self.ledger, seq, entry)?;
        // This process may have been paused while the number was used and its record deleted.
        let mut cache = self.cache.lock();
        let listed = snapshot::list(&self.snapshots)?;
        let is_current =
            matches!(&cache.base, Some(Base::Snapshot(name)) if listed.last() == Some(name));
        if is_current && next_seq(&cache.records) == seq {
            cache.extend(vec![(seq, entry.clone())]);
        } else {
            self.refresh_from(&mut cache, listed.last().cloned())?;
        }
        let is_mine = |(known, record): &(u64, Record)| {
            *known == seq
                && match (record, &entry.record) {
                    (Record::Commit(known), Record::Commit(mine)) => known.stage == mine.stage,
                    (known, mine) => known == mine,
                }
        };
        if !cache.records.iter().any(is_mine) {
            ledger::remove(&self.ledger, seq)?;
            return Err(Error::Taken { seq });
        }
        // The record is valid without a snapshot, and the next snapshot will cover it.
        if let Err(error) = self.save_snapshot(&mut cache, listed) {
            tracing::warn!(%error, "cannot write a snapshot of the ledger");
        }
        Ok(())
    }

    fn save_snapshot(&self, cache: &mut Cache, listed: Vec<snapshot::Name>) -> Result<(), Error> {
        #[derive(Serialize)]
        struct Borrowed<'a> {
            #[serde(flatten)]
            record: &'a Record,
            #[serde(skip_serializing_if = "Option::is_none")]
            note: Option<&'a serde_json::Value>,
        }
        let Some((last, _)) = cache.records.last() else { return Ok(()) };
        let records = cache.records.iter();
        let entries =
            records.map(|(seq, record)| (seq, Borrowed { record, note: cache.notes.get(seq) }));
        let name = snapshot::write(&self.snapshots, *last, Vec::from_iter(entries), listed)?;
        cache.base = Some(Base::Snapshot(name));
        Ok(())
    }

    /// Locks the cache, and refreshes it unless it holds a bucket's snapshot. A file system is
    /// always read again: that is cheap, and it may have been unmounted.
    fn cached(&self) -> Result<MutexGuard<'_, Cache>, Error> {
        let mut cache = self.cache.lock();
        if !self.is_bucket() || !matches!(cache.base, Some(Base::Snapshot(_))) {
            self.refresh(&mut cache)?;
        }
        Ok(cache)
    }

    fn refreshed(&self) -> Result<MutexGuard<'_, Cache>, Error> {
        let mut cache = self.cache.lock();
        self.refresh(&mut cache)?;
        Ok(cache)
    }

    fn refresh(&self, cache: &mut Cache) -> Result<(), Error> {
        self.refresh_from(cache, snapshot::list(&self.snapshots)?.pop())
    }

    /// Reloads the cache if its [`Base`] has changed, and then adds the records appended since.
    fn refresh_from(&self, cache: &mut Cache, newest: Option<snapshot::Name>) -> Result<(), Error> {
        let is_current = match (&cache.base, &newest) {
            (Some(Base::Snapshot(name)), Some(newest)) => name == newest,
            (Some(Base::Record(seq, digest)), None) => {
                self.record_digest(*seq).is_ok_and(|now| now == *digest)
            }
            _ => false,
        };
        if !is_current {
            *cache = Cache { polls: cache.polls, ..self.load(newest)? };
        }
        let tail = ledger::read_from(&self.ledger, next_seq(&cache.records))?;
        cache.extend(tail);
        match (&cache.base, cache.records.last()) {
            (Some(Base::Snapshot(_)), _) => {}
            (Some(Base::Record(seq, _)), Some((last, _))) if seq == last => {}
            (_, Some(&(last, _))) => {
                cache.base = self.record_digest(last).ok().map(|digest| Base::Record(last, digest));
            }
            (_, None) => cache.base = None,
        }
        Ok(())
    }

    /// Loads the newest readable snapshot. If there is none, or a newer one or its last record is
    /// gone, later records may be lost too: this then reads all that remain, and repairs any gap.
    fn load(&self, mut newest: Option<snapshot::Name>) -> Result<Cache, Error> {
        let (mut cache, mut failed) = (Cache::default(), BTreeSet::new());
        while let Some(name) = newest {
            if let Some(entries) = snapshot::read(&self.snapshots, &name)? {
                cache.extend(entries);
                let is_intact = failed.is_empty() && ledger::holds(&self.ledger, name.seq)?;
                cache.base = Some(Base::Snapshot(name));
                if is_intact {
                    return Ok(cache);
                }
                break;
            }
            failed.insert(name);
            newest = snapshot::list(&self.snapshots)?.into_iter().rfind(|n| !failed.contains(n));
        }
        let first = next_seq(&cache.records);
        let entries = ledger::read(&self.ledger, first)?;
        let numbers = std::iter::once(first).chain(entries.iter().map(|(seq, _)| seq + 1));
        let gaps = numbers.zip(&entries).filter(|(expected, (seq, _))| expected != seq);
        let after_gap = gaps.last().map(|(_, (seq, _))| *seq);
        cache.extend(entries);
        if let Some(seq) = after_gap {
            self.repair_gap(Arc::make_mut(&mut cache.records), seq)?;
        }
        Ok(cache)
    }
}

impl Cache {
    fn extend(&mut self, entries: Vec<(u64, Entry)>) {
        let Some(&(last, _)) = entries.last() else { return };
        let records = Arc::make_mut(&mut self.records);
        for (seq, Entry { record, note }) in entries {
            records.push((seq, record));
            self.notes.extend(note.map(|note| (seq, note)));
        }
        forget_retired(records, last.saturating_sub(RECENT));
        self.notes.retain(|seq, _| records.binary_search_by_key(seq, |(seq, _)| *seq).is_ok());
    }
}

fn forget_retired(records: &mut Vec<(u64, Record)>, recent_from: u64) {
    let live: BTreeSet<String> =
        live(records).values().map(|commit| commit.stage.clone()).collect();
    records.retain_mut(|(seq, record)| match record {
        Record::Commit(commit) if !live.contains(&commit.stage) => {
            commit.files = Vec::new();
            *seq >= recent_from
        }
        Record::Retire { .. } => *seq >= recent_from,
        _ => true,
    });
}

/// The [`history`](Folder::history) as this process last read it, which costs a bucket no request.
/// It may be behind. An [`append`](Folder::append) then fails with [`Error::Taken`]. Fails like
/// [`history`](Folder::history).
pub fn known_history(folder: &Folder) -> Result<Arc<Vec<(u64, Record)>>, Error> {
    Ok(Arc::clone(&folder.cached()?.records))
}
