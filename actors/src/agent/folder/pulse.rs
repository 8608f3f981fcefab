//! The leader's sign of life in the checkpoint folder (LG-3). Blocking.
//!
//! A minority that still sees the folder must not take the job from the majority:
//! while the pulse moves, nobody begins an era.

use std::{io, time::Duration};

use dcp::Folder;
use job::{
    deadlines::{BUCKET_INTERVAL, Deadline},
    quorum::prober::is_stall,
    reforming::Pulse,
};
use job_types::codec;
use settings::timeouts::Timeouts;

use super::{probe, sidecar};
use crate::clock;

const NAME: &str = ".pulse";

/// Replaces the pulse.
pub(crate) fn write(folder: &Folder, pulse: Pulse) -> io::Result<()> {
    sidecar::write(folder, NAME, &codec::encode(&pulse))
}

/// The newest pulse; none when there is none that can be read.
pub(crate) fn read(folder: &Folder) -> Option<Pulse> {
    codec::decode(&sidecar::read(folder, NAME)?).ok()
}

/// Tells a pulse that cannot be read from one that is missing or damaged.
pub(super) fn try_read(folder: &Folder) -> io::Result<Option<Pulse>> {
    Ok(sidecar::read_if_present(folder, NAME)?.and_then(|bytes| codec::decode(&bytes).ok()))
}

/// The interval of a repeated request to this folder.
pub(crate) fn paced(folder: &Folder, wanted: Duration) -> Duration {
    if folder.is_bucket() { wanted.max(BUCKET_INTERVAL) } else { wanted }
}

/// Waits until the heartbeat changes, or until its writer counts as gone.
pub(crate) async fn changes(folder: &Folder, timeouts: &Timeouts) -> bool {
    let first = read(folder);
    watch(folder, timeouts, || (read(folder) != first).then_some(true)).await
}

/// Polls until `is_alive` knows. Returns `false` once a heartbeat is overdue.
pub(crate) async fn watch(
    folder: &Folder,
    timeouts: &Timeouts,
    is_alive: impl Fn() -> Option<bool>,
) -> bool {
    let timeout = Deadline::HeartbeatStopped { is_bucket: folder.is_bucket() }.of(timeouts);
    let mut until = clock::now() + timeout;
    let mut previous = Duration::ZERO;
    loop {
        let asked = clock::now();
        if let Some(answer) = is_alive() {
            return answer;
        }
        let took = clock::now().saturating_sub(asked);
        if folder.is_bucket() && is_stall(took, std::mem::replace(&mut previous, took)) {
            until = clock::now() + timeout;
        }
        if asked >= until {
            return false;
        }
        tokio::time::sleep(paced(folder, timeouts.beat)).await;
    }
}

/// Makes a write, and returns whether the bucket held it up. If so, a missing heartbeat means
/// nothing.
pub(crate) fn writes_were_stalled(folder: &Folder) -> bool {
    let timed_write = || {
        let asked = clock::now();
        let _ = probe::write(folder);
        clock::now().saturating_sub(asked)
    };
    let took = timed_write();
    is_stall(took, Duration::ZERO) && is_stall(took, timed_write())
}
