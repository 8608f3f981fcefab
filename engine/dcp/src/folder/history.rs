//! An in-memory copy of the ledger, so that the cost of a save does not grow with the job's age.

use std::sync::{Arc, PoisonError};

use super::{Error, Folder, Record, ledger, live};
use crate::digest::Digest;

/// Records of retired checkpoints are kept while they are among this many latest records.
const RECENT: u64 = 256;

#[derive(Debug, Default)]
pub(super) struct Cache {
    records: Arc<Vec<(u64, Record)>>,
    /// Number and digest of the last record. It changes if the folder is replaced or unmounted.
    last: Option<(u64, Digest)>,
}

impl Folder {
    /// Like [`records`](Self::records), but reads only what was appended since the last call.
    ///
    /// Retired checkpoints lose their file lists, and are left out once they are old. The last
    /// record is always present.
    ///
    /// # Errors
    /// When a record is missing or damaged.
    pub fn history(&self) -> Result<Arc<Vec<(u64, Record)>>, Error> {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let new = match cache.last {
            Some((seq, digest)) if self.record_digest(seq).is_ok_and(|now| now == digest) => {
                ledger::read_from(&self.ledger, seq + 1)?
            }
            _ => {
                *cache = Cache::default();
                ledger::read(&self.ledger)?
            }
        };
        if let Some(&(last, _)) = new.last() {
            cache.last = Some((last, self.record_digest(last)?));
            let records = Arc::make_mut(&mut cache.records);
            records.extend(new);
            compact(records, last.saturating_sub(RECENT));
        }
        Ok(Arc::clone(&cache.records))
    }
}

fn compact(records: &mut Vec<(u64, Record)>, recent_from: u64) {
    let live: std::collections::BTreeSet<String> =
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
