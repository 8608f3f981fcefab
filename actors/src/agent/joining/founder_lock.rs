//! Picks one of the nodes that want to create or restart a job at the same time.
//!
//! The ledger alone would pick one too, but only after each had copied the initial checkpoint into
//! the same staging folder. The lock is a file beside the ledger. Its holder writes the storage
//! heartbeat (`Pulse`), so the others wait while the holder works, and take over when it dies.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
};

use dcp::Folder;
use job::reforming::Pulse;
use job_types::Era;
use settings::timeouts::Timeouts;

use crate::agent::{
    ending::Error,
    folder::{ledger, pulse, restart, sidecar},
};

pub(super) const WAITING: &str = "waiting for another node, which is preparing the job";

/// The holder's heartbeat thread, and a sender whose drop makes it remove the lock file and end.
pub(super) struct FounderLock(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl FounderLock {
    /// Returns `None` once another node has begun `era`. Era 0 stands for the creation of a job.
    pub(super) async fn acquire(
        folder: &Folder,
        era: Era,
        timeouts: &Timeouts,
        mut on_wait: impl FnMut(),
    ) -> Result<Option<Self>, Error> {
        let has_begun = || -> Result<bool, Error> {
            let records = folder.history().map_err(folder_error)?;
            let latest = ledger::begun(&records).map_or(Era(0), |begun| begun.era);
            Ok(ledger::genesis(&records).is_some() && latest >= era)
        };
        let boot = uuid::Uuid::new_v4().as_u64_pair().0;
        // A dead holder's lock file stays, and the file with the next number becomes the lock.
        let mut number = 0;
        while !has_begun()? {
            let name = format!(".founder-{era}-{number}");
            let holder = sidecar::read(folder, &name);
            // A heartbeat without a lock holder comes from a running job that has lost its ledger,
            // unless `--fresh` has ended that job. `changes` waits, so look for a holder again.
            if era == Era(0)
                && holder.is_none()
                && pulse::read(folder).is_some()
                && !ledger::started_over(&folder.history().map_err(folder_error)?)
                && pulse::changes(folder, timeouts).await
                && sidecar::read(folder, &name).is_none()
            {
                break;
            }
            if holder.is_none()
                && sidecar::dir(folder).claim(&name, &boot.to_le_bytes()).map_err(folder_error)?
            {
                let lock = Self::hold(folder, name, Pulse { era, boot, count: 0 }, timeouts)?;
                return Ok((!has_begun()?).then_some(lock));
            }
            on_wait();
            let is_alive = pulse::changes(folder, timeouts).await;
            number += u32::from(!is_alive && sidecar::read(folder, &name) == holder);
        }
        Ok(None)
    }

    fn hold(
        folder: &Folder,
        name: String,
        mut heartbeat: Pulse,
        timeouts: &Timeouts,
    ) -> Result<Self, Error> {
        let interval = pulse::paced(folder, timeouts.lease);
        let (folder, (release, released)) = (Folder::look(folder.dir().clone()), mpsc::channel());
        let thread = thread::Builder::new().name("founder lock".into()).spawn(move || {
            while released.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                heartbeat.count += 1;
                if let Err(error) = pulse::write(&folder, heartbeat) {
                    tracing::warn!(%error, "no storage heartbeat");
                }
            }
            // If the removal fails, the next node merely waits longer.
            let _ = sidecar::dir(&folder).remove_file(&name);
        });
        Ok(Self(Some((release, thread.map_err(folder_error)?))))
    }
}

impl Drop for FounderLock {
    fn drop(&mut self) {
        if let Some((release, thread)) = self.0.take() {
            drop(release);
            let _ = thread.join();
        }
    }
}

pub(super) fn folder_error(error: impl std::fmt::Display) -> Error {
    Error::Checkpoints(error.to_string())
}

/// Runs `work` on the folder of a job that has ended, while no other node does.
/// Fails if the folder cannot be read or written.
pub async fn exclusively<T>(
    folder: &Folder,
    timeouts: &Timeouts,
    work: impl FnOnce() -> T,
) -> Result<T, String> {
    let next = Era(restart::find(folder, None)?.map_or(0, |found| found.era.0 + 1));
    let lock = FounderLock::acquire(folder, next, timeouts, || ()).await;
    lock.map(|_lock| work()).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dcp::folder::{Genesis, Record};

    use super::*;

    #[tokio::test]
    async fn a_live_holder_is_waited_for_and_a_dead_one_is_replaced() {
        let root = tempfile::tempdir().unwrap();
        let folder = Folder::open(root.path()).unwrap();
        let timeouts = Timeouts::derive(Duration::from_secs(1), Duration::from_secs(60)).unwrap();
        assert!(sidecar::dir(&folder).claim(".founder-0-0", b"dead").unwrap());
        let lock = FounderLock::acquire(&folder, Era(0), &timeouts, || ()).await.unwrap();
        assert!(lock.is_some());
        // More heartbeats than fit into the timeout for a dead holder.
        let mut heartbeats = 0;
        let second = FounderLock::acquire(&folder, Era(0), &timeouts, || {
            heartbeats += 1;
            if heartbeats == 7 {
                let (job, config_digest, ca_pin, config) = Default::default();
                let genesis = Genesis { job, config_digest, seed: 1, ca_pin, config };
                folder.append(0, &Record::Genesis(genesis)).unwrap();
            }
        });
        assert!(second.await.unwrap().is_none());
    }
}
