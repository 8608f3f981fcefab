//! The leader's sign of life in the checkpoint folder (LG-3). Blocking.
//!
//! A minority that still sees the folder must not take the job from the majority:
//! while the pulse moves, nobody begins an era.

use std::{io, time::Duration};

use dcp::Folder;
use job::{codec, reforming::Pulse, timeouts::Timeouts};

use super::sidecar;
use crate::clock;

const NAME: &str = ".pulse";

/// Shortest interval of a repeated request to a bucket. GCS allows one write a second to an object.
pub(super) const BUCKET_INTERVAL: Duration = Duration::from_millis(1200);
/// How much later a heartbeat may show in a bucket: one interval and a few retries.
pub(super) const BUCKET_DELAY: Duration = Duration::from_secs(5);
/// A request that takes longer suggests an outage, which holds up the leader's heartbeats too.
const SLOW_REQUEST: Duration = Duration::from_secs(3);

/// Replaces the pulse.
pub(super) fn write(folder: &Folder, pulse: Pulse) -> io::Result<()> {
    sidecar::write(folder, NAME, &codec::encode(&pulse))
}

/// The newest pulse; none when there is none that can be read.
pub(super) fn read(folder: &Folder) -> Option<Pulse> {
    codec::decode(&sidecar::read(folder, NAME)?).ok()
}

/// The interval of a repeated request to this folder.
pub(super) fn paced(folder: &Folder, wanted: Duration) -> Duration {
    if folder.is_bucket() { wanted.max(BUCKET_INTERVAL) } else { wanted }
}

/// Waits until the heartbeat changes, or until its writer counts as gone.
pub(super) async fn changes(folder: &Folder, timeouts: &Timeouts) -> bool {
    let first = read(folder);
    watch(folder, timeouts, || (read(folder) != first).then_some(true)).await
}

/// Polls until `is_alive` knows. Returns `false` once a heartbeat is overdue.
pub(super) async fn watch(
    folder: &Folder,
    timeouts: &Timeouts,
    is_alive: impl Fn() -> Option<bool>,
) -> bool {
    let timeout = timeouts.reform + BUCKET_DELAY * u32::from(folder.is_bucket());
    let mut until = clock::now() + timeout;
    loop {
        let asked = clock::now();
        if let Some(answer) = is_alive() {
            return answer;
        }
        if folder.is_bucket() && clock::now() > asked + SLOW_REQUEST {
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
pub(super) fn writes_were_stalled(folder: &Folder) -> bool {
    let (name, asked) = (format!(".draft-{}", uuid::Uuid::new_v4()), clock::now());
    let _ = sidecar::write(folder, &name, b"probe");
    let stalled = clock::now() > asked + SLOW_REQUEST;
    let _ = sidecar::dir(folder).remove(&name);
    stalled
}

/// Before nodes without a quorum begin an era, gives a heartbeat in a bucket time to show.
pub(super) fn allow_for_delay(folder: &Folder, timeouts: &Timeouts) {
    if folder.is_bucket() {
        let waited = (timeouts.reform + timeouts.suspect) * u32::from(!writes_were_stalled(folder));
        std::thread::sleep(BUCKET_DELAY.saturating_sub(waited));
    }
}
