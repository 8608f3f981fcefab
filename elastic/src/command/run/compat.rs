//! Searches the causes of an incident. Its format, in the job's state and in `events.jsonl`, must
//! match earlier releases, so it has all causes in one string.

use actors::unstable::stacks::printable;
use job::{incident::Incident, unstable::record::without_layout};

/// Whether a plan's `reason`, as it is printed, is among the causes of `incident`.
pub(super) fn has_cause(incident: &Incident, reason: &str) -> bool {
    without_layout(&printable(&incident.cause)).contains(reason)
}
