//! Cancels the background write of a checkpoint snapshot. Trainers wrap snapshots in their own
//! types, so the request is process-wide and names the staging folder.

use std::{
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
};

static CANCELLED: Mutex<Option<String>> = Mutex::new(None);
static UNWRITTEN_PERCENT: AtomicU32 = AtomicU32::new(0);

/// How much of the latest snapshot's write has not begun, and so could be cancelled.
pub fn unwritten_percent() -> u32 {
    UNWRITTEN_PERCENT.load(Ordering::Relaxed)
}

pub(super) fn set_unwritten(bytes: usize, total: usize) {
    UNWRITTEN_PERCENT.store((100 * bytes / total.max(1)) as u32, Ordering::Relaxed);
}

/// Makes a snapshot's write into the staging folder of this name fail before its next tensor. Only
/// the latest call counts.
pub fn cancel_write(stage_name: String) {
    *CANCELLED.lock().unwrap_or_else(PoisonError::into_inner) = Some(stage_name);
}

pub(super) fn is_cancelled(stage: &Path) -> bool {
    let cancelled = CANCELLED.lock().unwrap_or_else(PoisonError::into_inner);
    cancelled.as_ref().is_some_and(|name| stage.ends_with(crate::folder::stage_key(name)))
}
