//! Recovers the kind of a failure that has only a text: one that an older release stored, or one
//! from a worker, `Trainer` or `Factory` that names no kinds.
//!
//! The literals are what those releases wrote. They do not follow later rewordings.

use super::FailureKind;
use crate::divergence::Divergence;

/// Of a worker's fatal error, or of the job failure that it caused.
#[must_use]
#[expect(deprecated, reason = "the text is all that there is")]
pub fn fatal_error(text: &str) -> FailureKind {
    Divergence::find_in(text).map_or_else(|| build_error(text), FailureKind::Diverged)
}

/// Of an error in building a trainer, which cannot have diverged.
#[must_use]
pub fn build_error(text: &str) -> FailureKind {
    if text.starts_with("the script failed") { FailureKind::Script } else { FailureKind::Other }
}

/// Of the cause of an eviction or a refusal.
pub(crate) fn removal(cause: &str) -> FailureKind {
    match cause {
        "it left" => FailureKind::Left,
        "the job stopped" => FailureKind::JobStopped,
        _ if cause.starts_with("quarantined") => FailureKind::Quarantined,
        _ if cause.starts_with("the canary step") => FailureKind::CanaryMismatch,
        _ if cause.starts_with("its tensor connections broke") => FailureKind::BrokenLinks,
        _ => FailureKind::Other,
    }
}

/// Whether the reason of an exclusion for bad health is an error that no later check finds.
pub(crate) fn is_gpu_fault(reason: &str) -> bool {
    [" had XID ", " has new uncorrected ECC errors: "].iter().any(|text| reason.contains(text))
}
