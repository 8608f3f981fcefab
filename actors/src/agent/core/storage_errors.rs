//! Tracks failing writes, on this node and in the job, for `elastic status` and the console. Also
//! decides when a node with a failing Raft store should leave (STORE-1).

use std::time::Duration;

use job::storage::StorageError;
use job_types::Step;

use super::Context;

/// A folder error expires after this time, which exceeds the pause between a bucket's retries.
const FOLDER_ERROR_LIFE: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct StorageErrors {
    /// The save of step `unsaved` has failed, and no checkpoint has replaced that save yet.
    save: Option<StorageError>,
    unsaved: Step,
    /// A storage heartbeat or a request to the bucket fails.
    folder: Option<StorageError>,
    folder_failed_at: Duration,
    /// This node's probes of the checkpoint folder fail.
    probe: Option<StorageError>,
    /// This node's Raft store cannot be written.
    store: Option<StorageError>,
    store_failed_at: Duration,
    /// When the group first committed long after `store_failed_at`: the other nodes' stores work.
    others_committed_at: Option<Duration>,
    /// The latest error that the leader has passed on, and when that report expires.
    elsewhere: Option<(StorageError, Duration)>,
}

impl StorageErrors {
    /// The error of this node that matters most.
    pub(super) fn own(&self) -> Option<&StorageError> {
        self.save.as_ref().or(self.store.as_ref()).or(self.folder.as_ref()).or(self.probe.as_ref())
    }

    pub(super) fn of_folder(&self) -> bool {
        self.folder.is_some()
    }

    pub(super) fn any(&self, now: Duration) -> Option<&StorageError> {
        let elsewhere = self.elsewhere.as_ref().filter(|(_, until)| now < *until);
        self.own().or(elsewhere.map(|(error, _)| error))
    }
}

impl Context {
    pub(super) fn on_save_error(&mut self, step: Step, line: String) {
        let is_superseded = self.job.checkpoints.range(step.next()..).next().is_some();
        if !is_superseded {
            let named = format!("node {}: {line}", self.me.node);
            StorageError::record(&mut self.errors.save, &named, self.at.clock);
            self.errors.unsaved = step;
        }
        self.warn_rarely(line);
    }

    /// Takes a storage heartbeat's result, or a bucket's outage. Warns of the first error in a row.
    /// Saves may be hours apart, so their errors alone would show an outage too late.
    pub(super) fn on_folder_result(&mut self, error: Option<String>) {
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

    pub(super) fn on_probe_result(&mut self, error: Option<&str>) {
        let Some(why) = error else {
            self.errors.probe = None;
            return;
        };
        let named = format!("node {}: {why}", self.me.node);
        if StorageError::record(&mut self.errors.probe, &named, self.at.clock) {
            self.warn_rarely(why.into());
        }
    }

    /// Whether a write has begun to fail within the step timeout, on any node.
    pub(super) fn has_new_storage_error(&self) -> bool {
        let Some(error) = self.errors.any(self.now()) else { return false };
        Duration::from_micros(self.at.clock.0.saturating_sub(error.since.0)) < self.timeouts.step
    }

    /// Forgets the errors that are over. A checkpoint counts once the ledger has it.
    pub(super) fn clear_resolved_errors(&mut self) {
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
    /// after the storage timeout, or sooner if the other nodes' stores work, because a leader
    /// without a store can admit only one more node.
    pub(super) fn on_raft_store(&mut self, error: Option<String>) -> Option<String> {
        let Some(why) = error else {
            if self.errors.store.take().is_some() {
                self.warn("the node store is being written again");
            }
            self.errors.others_committed_at = None;
            return None;
        };
        let named = format!("node {}: cannot write {why}", self.me.node);
        if StorageError::record(&mut self.errors.store, &named, self.at.clock) {
            self.errors.store_failed_at = self.now();
            self.warn(format!("cannot write {why}; training continues, and the write is retried"));
        }
        let fails_alone =
            self.errors.others_committed_at.is_some_and(|at| self.since(at) > self.timeouts.step);
        let has_timed_out = self.store_error_age() >= Some(self.settings.storage_timeout());
        (fails_alone || has_timed_out).then(|| format!("cannot write {why}"))
    }

    pub(super) fn on_commit(&mut self) {
        if self.store_error_age() > Some(self.timeouts.step) {
            self.errors.others_committed_at.get_or_insert(self.at.now);
        }
    }

    pub(super) fn store_error_age(&self) -> Option<Duration> {
        self.errors.store.as_ref().map(|_| self.since(self.errors.store_failed_at))
    }
}
