//! Validation losses and storage outages, which the node with rank 0 logs in `events.jsonl` without
//! going through Raft. Times are microseconds on the job's clock.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// Validation losses by time. `None` is a loss that is not finite.
    pub(crate) validations: BTreeMap<u64, Option<f64>>,
    /// Outages by start time.
    pub(crate) outages: BTreeMap<u64, Outage>,
}

/// A period in which writes to storage failed.
#[derive(Debug, Serialize)]
pub(crate) struct Outage {
    start: u64,
    /// `None` if the outage continues, or if the reporting node was lost before its end.
    end: Option<u64>,
    why: String,
}

#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Line {
    Validated { at: u64, loss: Option<f64> },
    StorageFailing { since: u64, why: String },
    StorageRecovered { since: u64, at: u64 },
}

impl Observations {
    /// Lines of other kinds are skipped.
    pub(crate) fn read(&mut self, line: &str) {
        match serde_json::from_str(line) {
            Ok(Line::Validated { at, loss }) => _ = self.validations.insert(at, loss),
            Ok(Line::StorageFailing { since, why }) => {
                self.outages.entry(since).or_insert(Outage { start: since, end: None, why });
            }
            Ok(Line::StorageRecovered { since, at }) => {
                self.outages.entry(since).and_modify(|outage| outage.end = Some(at));
            }
            Err(_) => {}
        }
    }
}
