//! Recovers data from the sentences in which it was stored. The literals are what was written, and
//! do not follow later rewordings. The layout in the reason of a plan is still stored that way, so
//! the planner must keep its form.

use job_types::{Step, divergence::Divergence};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    failure::FailureKind,
    hosts::{Cause, Exclusion},
};

/// The kind of a job's failure that was stored without one.
#[must_use]
pub fn failure_kind(why: &str) -> FailureKind {
    match divergence(why) {
        Some(divergence) => FailureKind::Diverged(divergence),
        None if why.starts_with("the script failed") => FailureKind::Script,
        None => FailureKind::Other,
    }
}

fn divergence(why: &str) -> Option<Divergence> {
    const START: &str = "training diverged: the loss or gradient was not finite from step ";
    let (first, rest) = why.split_once(START)?.1.split_once(" to step ")?;
    let last = rest.split(|c: char| !c.is_ascii_digit()).next()?;
    Some(Divergence { first: Step(first.parse().ok()?), last: Step(last.parse().ok()?) })
}

/// The kind of an eviction or a refusal that was stored without one.
pub(super) fn removal_kind(cause: &str) -> FailureKind {
    match cause {
        "it left" => FailureKind::Left,
        "the job stopped" => FailureKind::JobStopped,
        _ if cause.starts_with("quarantined") => FailureKind::Quarantined,
        _ if cause.starts_with("the canary step") => FailureKind::CanaryMismatch,
        _ if cause.starts_with("its tensor connections broke") => FailureKind::BrokenLinks,
        _ => FailureKind::Other,
    }
}

/// The reason of a plan or the cause of an incident, without `; pp 1 × …` and ` (auto: …)`.
#[must_use]
pub fn without_layout(reasons: &str) -> String {
    let mut text = reasons.to_owned();
    while let Some(start) = text.find(" (auto: ") {
        let end = text[start..].find(')').map_or(text.len(), |length| start + length + 1);
        text.replace_range(start..end, "");
    }
    while let Some(start) = text.find("; pp ") {
        let end =
            text[start + 1..].find([';', ',']).map_or(text.len(), |length| start + 1 + length);
        text.replace_range(start..end, "");
    }
    text
}

// It derives its encoding as inherent functions, which the traits complete.

impl Serialize for Exclusion {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, to)
    }
}

impl<'de> Deserialize<'de> for Exclusion {
    /// A GPU's fault may have been stored as a failed health check.
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        const FAULTS: [&str; 2] = [" had XID ", " has new uncorrected ECC errors: "];
        let mut exclusion = Self::deserialize(from)?;
        let names_fault = FAULTS.iter().any(|text| exclusion.reason.contains(text));
        if exclusion.cause == Cause::Unhealthy && names_fault {
            exclusion.cause = Cause::GpuFault;
        }
        Ok(exclusion)
    }
}
