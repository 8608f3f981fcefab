//! The writes that fail on this node and in the job, for `elastic status` and the console (STORE-1).

use std::time::Duration;

use job::{Step, storage::StorageError};

use super::Context;

/// Longer than the time between two attempts at a request to a bucket.
const FOLDER_ERROR_LIFE: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct StorageErrors {
    /// A save that no checkpoint has replaced yet, and its step.
    save: Option<StorageError>,
    unsaved: Step,
    /// The checkpoint folder fails between saves, and when it last did.
    folder: Option<StorageError>,
    folder_failed_at: Duration,
    /// Its probes of the folder fail.
    access: Option<StorageError>,
    store: Option<StorageError>,
    store_failed_at: Duration,
    /// When the group was seen to commit long after this node's store had failed.
    outlived_at: Option<Duration>,
    /// The leader's latest word, and when it expires.
    elsewhere: Option<(StorageError, Duration)>,
}

impl StorageErrors {
    /// The error of this node that matters most.
    pub(super) fn own(&self) -> Option<&StorageError> {
        self.save.as_ref().or(self.store.as_ref()).or(self.folder.as_ref()).or(self.access.as_ref())
    }

    pub(super) fn any(&self, now: Duration) -> Option<&StorageError> {
        let elsewhere = self.elsewhere.as_ref().filter(|(_, until)| now < *until);
        self.own().or(elsewhere.map(|(error, _)| error))
    }
}

impl Context {
    /// Writing a part of the checkpoint of `step` failed.
    pub(super) fn on_save_error(&mut self, step: Step, line: String) {
        if self.job.checkpoints.range(step.next()..).next().is_none() {
            let named = format!("node {}: {line}", self.me.node);
            StorageError::record(&mut self.errors.save, &named, self.at.clock);
            self.errors.unsaved = step;
        }
        self.warn_rarely(line);
    }

    /// Takes the result of a storage heartbeat, or a bucket's outage. Saves may be hours apart.
    pub(super) fn on_folder(&mut self, error: Option<String>) {
        let Some(why) = error else {
            self.errors.folder = None;
            return;
        };
        self.errors.folder_failed_at = self.now();
        let named = format!("node {}: {why}", self.me.node);
        if StorageError::record(&mut self.errors.folder, &named, self.at.clock) {
            self.warn_rarely(why);
        }
    }

    /// Takes the result of a probe.
    pub(super) fn on_access(&mut self, error: Option<&str>) {
        let Some(why) = error else {
            self.errors.access = None;
            return;
        };
        let named = format!("node {}: {why}", self.me.node);
        if StorageError::record(&mut self.errors.access, &named, self.at.clock) {
            self.warn_rarely(why.into());
        }
    }

    /// Whether a write has begun to fail within the step timeout, on any node.
    pub(super) fn has_new_storage_error(&self) -> bool {
        self.errors.any(self.now()).is_some_and(|error| {
            Duration::from_micros(self.at.clock.0.saturating_sub(error.since.0))
                < self.timeouts.step
        })
    }

    /// Forgets the errors that are over. A checkpoint counts once the ledger has it.
    pub(super) fn check_saved(&mut self) {
        if self.since(self.errors.folder_failed_at) > FOLDER_ERROR_LIFE {
            self.errors.folder = None;
        }
        let is_saved = self.job.checkpoints.range(self.errors.unsaved..).next().is_some();
        if is_saved && self.writes.is_recorded() && self.errors.save.take().is_some() {
            self.warn("checkpoints are being saved again");
        }
    }

    pub(super) fn on_storage_error_elsewhere(&mut self, error: StorageError) {
        self.errors.elsewhere = Some((error, self.now() + self.timeouts.budget));
    }

    /// Takes the state of this node's Raft store. Returns the reason if the node should leave:
    /// after the storage timeout, or sooner if the other nodes' stores work. A leader without a
    /// store can admit only one more node.
    pub(super) fn on_store(&mut self, error: Option<String>) -> Option<String> {
        let Some(why) = error else {
            if self.errors.store.take().is_some() {
                self.warn("the node store is being written again");
            }
            self.errors.outlived_at = None;
            return None;
        };
        let named = format!("node {}: cannot write {why}", self.me.node);
        if StorageError::record(&mut self.errors.store, &named, self.at.clock) {
            self.errors.store_failed_at = self.now();
            self.warn(format!("cannot write {why}; training continues, and the write is retried"));
        }
        let is_alone =
            self.errors.outlived_at.is_some_and(|at| self.since(at) > self.timeouts.step);
        (is_alone || self.store_error_age() >= Some(self.settings.storage_timeout))
            .then(|| format!("cannot write {why}"))
    }

    pub(super) fn on_commit(&mut self) {
        if self.store_error_age() > Some(self.timeouts.step) {
            self.errors.outlived_at.get_or_insert(self.at.now);
        }
    }

    pub(super) fn store_error_age(&self) -> Option<Duration> {
        self.errors.store.as_ref().map(|_| self.since(self.errors.store_failed_at))
    }
}
