//! The ledger: numbered records, each created exclusively (LG-1).

use std::io::ErrorKind;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::storage::{Dir, is_url};
use crate::threads::in_parallel;

use super::{Error, Record};

/// A record has a few hundred bytes for each file of its checkpoint.
const RECORD_LIMIT: u64 = 64 << 20;

/// What a record's file holds.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Entry {
    #[serde(flatten)]
    pub(super) record: Record,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) note: Option<serde_json::Value>,
}

/// The records from number `first` on that still exist, in order.
pub(super) fn read(ledger: &Dir, first: u64) -> Result<Vec<(u64, Entry)>, Error> {
    let mut listed = numbers(ledger)?;
    // A listing may miss a record that is appended meanwhile, and show the next one.
    if listed.windows(2).any(|pair| pair[0] >= first && pair[0] + 1 != pair[1]) {
        let last = listed.last().copied();
        listed = numbers(ledger)?;
        listed.retain(|seq| Some(*seq) <= last);
    }
    listed.retain(|seq| *seq >= first);
    // A long job has thousands of records, and a bucket takes a round trip for each.
    let threads = if is_url(&ledger.path()) { ledger.storage().parallelism() } else { 1 };
    let mut records: Vec<_> = listed.iter().map(|_| None).collect();
    in_parallel(threads, listed.into_iter().zip(&mut records).collect(), |(seq, record)| {
        match read_one(ledger, seq) {
            Err(Error::Checkpoint(unread)) if is_missing(&unread) => {}
            Err(Error::Checkpoint(unread)) => return Err(unread),
            read => *record = Some(read.map(|read| (seq, read))),
        }
        Ok(())
    })?;
    records.into_iter().flatten().collect()
}

pub(super) fn is_missing(error: &crate::Error) -> bool {
    matches!(error, crate::Error::Io { source, .. } if source.kind() == ErrorKind::NotFound)
}

/// The numbers of the records, in order.
pub(crate) fn numbers(ledger: &Dir) -> Result<Vec<u64>, crate::Error> {
    let mut numbers: Vec<u64> = ledger.list()?.iter().filter_map(|name| number(name)).collect();
    numbers.sort_unstable();
    numbers.dedup();
    Ok(numbers)
}

/// The records from `first` on, up to the first number that is not there.
pub(super) fn read_from(ledger: &Dir, first: u64) -> Result<Vec<(u64, Entry)>, Error> {
    let mut records = Vec::new();
    for seq in first.. {
        if !holds(ledger, seq)? {
            break;
        }
        records.push((seq, read_one(ledger, seq)?));
    }
    Ok(records)
}

pub(super) fn read_one(ledger: &Dir, seq: u64) -> Result<Entry, Error> {
    let name = name_of(seq);
    let bytes = ledger.read(&name, RECORD_LIMIT)?;
    serde_json::from_slice(&bytes)
        .map_err(|source| Error::Record { path: ledger.path_of(&name), source })
}

/// Creates record `seq`, durably, unless it exists.
pub(crate) fn append(ledger: &Dir, seq: u64, record: &impl Serialize) -> Result<(), Error> {
    let name = name_of(seq);
    let mut bytes = serde_json::to_vec_pretty(record)
        .map_err(|source| Error::Record { path: ledger.path_of(&name), source })?;
    bytes.push(b'\n');
    if !ledger.claim(&name, &bytes)? {
        return Err(Error::Taken { seq });
    }
    Ok(ledger.sync()?)
}

/// Whether record `seq` exists.
pub(crate) fn holds(ledger: &Dir, seq: u64) -> Result<bool, Error> {
    Ok(ledger.file_exists(&name_of(seq))?)
}

/// The digest of a record's file.
pub(crate) fn digest(ledger: &Dir, seq: u64) -> Result<Digest, Error> {
    Ok(Digest::of(&ledger.read(&name_of(seq), RECORD_LIMIT)?))
}

pub(super) fn remove(ledger: &Dir, seq: u64) -> Result<(), Error> {
    Ok(ledger.remove_file(&name_of(seq))?)
}

pub(super) fn path(ledger: &Dir, seq: u64) -> PathBuf {
    ledger.path_of(&name_of(seq))
}

fn name_of(seq: u64) -> String {
    format!("{seq:08}.json")
}

fn number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".json")?;
    if digits.len() < 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lg_1_a_record_has_one_writer() {
        let scratch = tempfile::tempdir().unwrap();
        let ledger = Dir::at(scratch.path()).unwrap();
        append(&ledger, 0, &"first").unwrap();
        assert!(matches!(append(&ledger, 0, &"second"), Err(Error::Taken { seq: 0 })));
        assert_eq!(ledger.read(&name_of(0), RECORD_LIMIT).unwrap(), b"\"first\"\n");
    }
}
