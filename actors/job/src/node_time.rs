//! Counts the node time (nodes × time, as in node hours) that a job has used (OBS-2).
//!
//! Every agent counts for the whole job on its monotonic clock, so nothing is counted while no node
//! runs. The replicated log cannot do this, because it stands still without a quorum. Agents
//! exchange their totals with the job's clock and keep the largest. After the loss of all nodes,
//! the total comes from the job's record.

use std::time::Duration;

/// After a longer gap the process was suspended, and does not know which nodes were running.
const MAX_GAP: Duration = Duration::from_secs(60);
/// Microseconds for each node by which a follower's total may lag before the leader corrects it.
const MAX_LAG: u64 = 1_000_000;

/// One agent's count, in node microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeTime {
    micros: u64,
    /// Whether `micros` includes the time before this process started.
    is_total: bool,
    nodes: u64,
    counted_until: Duration,
}

impl NodeTime {
    /// `None` until a peer or the record has supplied the job's earlier time.
    #[must_use]
    pub fn total(&self) -> Option<u64> {
        self.is_total.then_some(self.micros)
    }

    /// Counts up to the monotonic time `now`. Call it before any other update.
    pub fn advance(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.counted_until);
        self.counted_until += elapsed;
        if elapsed <= MAX_GAP {
            self.micros = self.micros.saturating_add(self.nodes * elapsed.as_micros() as u64);
        }
    }

    /// Sets the number of nodes that count from now on.
    pub fn set_nodes(&mut self, nodes: usize) {
        self.nodes = nodes as u64;
    }

    /// Continues from the total in the job's record.
    pub fn recall(&mut self, recorded: u64) {
        let since_start = if self.is_total { 0 } else { self.micros };
        self.merge(Some(recorded.saturating_add(since_start)));
    }

    pub(crate) fn merge(&mut self, other: Option<u64>) {
        if let Some(total) = self.total().max(other) {
            self.micros = total;
            self.is_total = true;
        }
    }

    pub(crate) fn is_ahead_of(&self, other: Option<u64>) -> bool {
        self.total() > other.map(|micros| micros.saturating_add(self.nodes * MAX_LAG))
    }
}
