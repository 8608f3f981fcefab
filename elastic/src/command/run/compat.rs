//! Reads incidents. Their released form, in the job's state and in `events.jsonl`, has all their
//! causes as one text.

use actors::unstable::stacks::printable;
use job::{incident::Incident, unstable::record::without_layout};

/// Whether a plan's `reason`, as it is printed, is among the causes of `incident`.
pub(super) fn has_cause(incident: &Incident, reason: &str) -> bool {
    without_layout(&printable(&incident.cause)).contains(reason)
}
