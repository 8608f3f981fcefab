//! Recovers the kind of a failure that has only a text: one that an older release stored, or one
//! from a worker, `Trainer` or `Factory` that names no kinds.
//!
//! The literals are what those releases wrote. They do not follow later rewordings.

use crate::{
    Incarnation, NodeId,
    divergence::Divergence,
    failure::FailureKind,
    hosts::{Cause, Exclusion},
    report::{NodeReport, WorkerState},
    unstable::{Heartbeat, JobState},
};

/// Classifies a worker's fatal error, or the job failure that it caused.
#[must_use]
#[expect(deprecated, reason = "the text is all that there is")]
pub fn fatal_error(text: &str) -> FailureKind {
    Divergence::find_in(text).map_or_else(|| build_error(text), FailureKind::Diverged)
}

/// Classifies an error in building a trainer, which cannot be a divergence.
#[must_use]
pub fn build_error(text: &str) -> FailureKind {
    if text.starts_with("the script failed") { FailureKind::Script } else { FailureKind::Other }
}

/// Classifies the cause of an eviction or a refusal.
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

/// Wraps a bare report in a heartbeat, with the guessed kinds of its fatal errors.
pub(super) fn heartbeat(sent_micros: u64, report: NodeReport) -> Heartbeat {
    let guessed = report.workers.iter().filter_map(|worker| match &worker.state {
        WorkerState::Fatal(why) => Some((worker.worker, fatal_error(why))),
        _ => None,
    });
    let guessed_failures = guessed.collect();
    Heartbeat { guessed_failures, ..Heartbeat::new(sent_micros, report) }
}

/// The logs and snapshots of older releases have no kinds.
impl JobState {
    /// The kind of the job's latest failure, whose message is `why`.
    pub(crate) fn failure_of(&self, why: &str) -> FailureKind {
        self.failure.unwrap_or_else(|| fatal_error(why))
    }

    /// The kind of an incarnation's eviction or refusal, whose message is `cause`.
    pub(crate) fn removal_of(
        &self,
        name: &NodeId,
        incarnation: Incarnation,
        cause: &str,
    ) -> FailureKind {
        match self.nodes.get(name).and_then(|node| node.removal) {
            Some((removed, kind)) if removed == incarnation => kind,
            _ => removal(cause),
        }
    }
}

impl Exclusion {
    /// Older releases stored a [`Cause::GpuFault`] as a failed health check.
    pub(crate) fn is_legacy_gpu_fault(&self) -> bool {
        const FAULTS: [&str; 2] = [" had XID ", " has new uncorrected ECC errors: "];
        self.cause == Cause::Unhealthy && FAULTS.iter().any(|text| self.reason.contains(text))
    }
}
