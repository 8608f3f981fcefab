//! Cancels the background write of a checkpoint snapshot. Trainers wrap snapshots in their own
//! types, so the request is process-wide and names the staging folder.

use std::{
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::Mutex;

pub(crate) const CANCELLED_SAVE: &str = "the save was cancelled";
const POLL: Duration = Duration::from_millis(100);

static CANCELLED: Mutex<Option<String>> = Mutex::new(None);
static UNWRITTEN_PERCENT: AtomicU32 = AtomicU32::new(0);

/// How much of the latest snapshot's write has not begun.
pub fn unwritten_percent() -> u32 {
    UNWRITTEN_PERCENT.load(Ordering::Relaxed)
}

pub(super) fn set_unwritten(bytes: usize, total: usize) {
    UNWRITTEN_PERCENT.store((100 * bytes / total.max(1)) as u32, Ordering::Relaxed);
}

/// Makes the writes into the staging folder of this name fail, and ends their requests to a bucket.
/// Only the latest call counts.
pub fn cancel_write(stage_name: String) {
    *CANCELLED.lock() = Some(stage_name);
}

pub(crate) fn is_cancelled(stage: &Path) -> bool {
    let cancelled = CANCELLED.lock();
    cancelled.as_ref().is_some_and(|name| stage.ends_with(crate::folder::stage_key(name)))
}

/// Returns once the save that writes `file` is cancelled.
pub(crate) async fn until_cancelled(file: &Path) {
    while !file.parent().is_some_and(is_cancelled) {
        tokio::time::sleep(POLL).await;
    }
}
