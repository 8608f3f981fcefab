//! Remembers the latest point of an MLflow or W&B run, so that steps redone after a rollback are
//! not logged again: neither tracker can delete a point.
//!
//! The server's answer takes precedence. Without one, as when offline, a file in the dump folder is
//! the fallback.

use std::{fs, path::PathBuf};

use serde::{Deserialize, Serialize};

use super::tracker::Point;
use crate::command::run::watch::VALIDATION;

/// A point's place in a run. A step's validation follows its other figures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) step: u64,
    pub(super) is_validation: bool,
    /// Milliseconds on the job's clock, whose timestamps count microseconds.
    pub(super) at_ms: u64,
}

pub(super) struct Shown {
    file: PathBuf,
    run: String,
    latest: Option<Mark>,
}

impl Shown {
    pub(super) fn new(file: PathBuf) -> Self {
        Self { file, run: String::new(), latest: None }
    }

    /// Continues a run, in which the server may have named the `latest` point.
    pub(super) fn open(&mut self, run: &str, latest: Option<Mark>) {
        let stored = fs::read(&self.file)
            .ok()
            .and_then(|bytes| serde_json::from_slice::<(String, Mark)>(&bytes).ok());
        // Ignore the file if the server has another step: points that were sent may be lost.
        let stored = stored
            .filter(|(id, mark)| id == run && latest.is_none_or(|latest| latest.step == mark.step));
        self.run = run.into();
        self.latest = latest.max(stored.map(|(_, mark)| mark));
    }

    /// Returns whether to log `point`. An earlier step with an earlier time was not redone, but
    /// delayed by an outage on rank 0's previous node, so it is logged too.
    pub(super) fn insert(&mut self, point: &Point) -> bool {
        let is_validation = point.values.iter().any(|(tag, _)| *tag == VALIDATION);
        let mark = Mark { step: point.step, is_validation, at_ms: point.at.0 / 1000 };
        match self.latest {
            Some(latest) if (mark.step, is_validation) <= (latest.step, latest.is_validation) => {
                mark.at_ms < latest.at_ms
            }
            _ => {
                self.latest = Some(mark);
                true
            }
        }
    }

    /// Saves the latest mark, after the points are delivered. A failure only repeats points.
    pub(super) fn store(&self) {
        let draft = self.file.with_extension("draft");
        let json = serde_json::json!([self.run, self.latest]);
        let _ = fs::write(&draft, json.to_string()).and_then(|()| fs::rename(&draft, &self.file));
    }
}

#[cfg(test)]
mod tests {
    use job::plan::Timestamp;

    use super::*;

    #[test]
    fn a_stored_mark_hides_only_redone_points_of_its_own_run() {
        let file =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos-tests/released/tracker-mark-1.json");
        let check = |run, server: Option<u64>, (step, tag, at_ms): (u64, &'static str, u64)| {
            let mut shown = Shown::new(file.into());
            shown.open(run, server.map(|step| Mark { step, is_validation: false, at_ms: 0 }));
            shown.insert(&Point { step, at: Timestamp(at_ms * 1000), values: vec![(tag, 1.0)] })
        };
        assert!(!check("run", None, (20, "lr", 6000)) && !check("run", Some(30), (30, "lr", 6000)));
        for point in [(21, "lr", 6000), (20, VALIDATION, 6000), (10, "lr", 4000)] {
            assert!(check("run", None, point));
        }
        assert!(check("other", None, (20, "lr", 6000)) && check("run", Some(10), (20, "lr", 6000)));
    }
}
