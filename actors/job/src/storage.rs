//! Failing writes: how long they are retried, and how they are reported (STORE-1).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{plan::Timestamp, state::JobState};

/// The longest reason that travels in a heartbeat, in characters.
const MAX_REASON: usize = 600;

/// A write that has failed and has not succeeded since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageError {
    /// What was written, and the store's reason for the latest failure.
    pub why: String,
    /// When it first failed.
    pub since: Timestamp,
}

impl StorageError {
    /// Records a failure. Returns whether it is the first in a row.
    pub fn record(error: &mut Option<Self>, why: &str, at: Timestamp) -> bool {
        let since = error.as_ref().map(|error| error.since);
        let why = why.chars().take(MAX_REASON).collect();
        *error = Some(Self { why, since: since.unwrap_or(at) });
        since.is_none()
    }
}

/// Exponential backoff between attempts at one write.
#[derive(Clone, Copy, Debug)]
pub struct Retry {
    /// When the first attempt failed.
    pub since: Duration,
    /// When the next attempt is due.
    pub due: Duration,
}

impl Retry {
    const FIRST_PAUSE: Duration = Duration::from_millis(250);

    /// Schedules the retry of an attempt that failed at `now`. The pause equals the time since the
    /// first failure, up to `longest`.
    #[must_use]
    pub fn after(previous: Option<Self>, now: Duration, longest: Duration) -> Self {
        let since = previous.map_or(now, |previous| previous.since);
        Self { since, due: now + now.saturating_sub(since).max(Self::FIRST_PAUSE).min(longest) }
    }
}

impl JobState {
    /// When the newest checkpoint was committed, if the job's history says so.
    #[must_use]
    pub fn saved_at(&self) -> Option<Timestamp> {
        let (step, at) = self.saved?;
        (self.checkpoints.keys().next_back() == Some(&step)).then_some(at)
    }

    /// In an agent's status: the oldest storage error that it knows of.
    #[must_use]
    pub fn storage_error(&self) -> Option<&StorageError> {
        self.storage_error.as_ref()
    }

    /// Sets the error in the copy of the state that an agent reports. Errors are not replicated,
    /// because the Raft log may be what cannot be written.
    pub fn report_storage_error(&mut self, error: Option<StorageError>) {
        self.storage_error = error;
    }
}
