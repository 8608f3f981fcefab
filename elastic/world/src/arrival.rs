//! Simulates `actors::agent::arrival`: a new node without Raft state, whose `--join` names the
//! first node, watches the checkpoint folder and restarts the job if nothing changes there.

use std::time::Duration;

use actors::agent::{folder::storage::SharedFolder, ledger};
use job::{era::Claim, reforming::Pulse};
use job_types::Era;

use crate::{queue::Micros, world::World};

/// Signs of a running job: its newest era, its storage heartbeat, and the number of heartbeats
/// written by nodes that have lost their quorum.
type Signs = (Option<Era>, Option<Pulse>, u64);

pub(crate) struct Arrival {
    signs: Option<Signs>,
    changed_at: Micros,
    /// Whether the folder has changed. Then it is no stale copy, and its addresses may be dialed.
    pub(crate) trusts_folder: bool,
}

impl Arrival {
    pub(crate) fn new(now: Micros) -> Self {
        Self { signs: None, changed_at: now, trusts_folder: false }
    }
}

impl World {
    /// Looks at the checkpoint folder, and returns whether the node restarts the job now.
    pub(crate) fn restarts_job(&mut self, node: usize) -> bool {
        let can_write = self.can_write(node);
        // A bucket may show a heartbeat late, and each poll takes several requests.
        let slack = if self.memory.is_bucket() { 5_000_000 + 10 * self.latency.typical } else { 0 };
        let node = &mut self.nodes[node];
        let Some(arrival) = &mut node.arrival else { return false };
        let begun = ledger::look(node.mount.folder(), 0).ok().and_then(|sight| sight.begun);
        let signs = (begun.map(|begun| begun.era), node.mount.read_pulse(), self.announcements);
        if arrival.signs.replace(signs).is_some_and(|before| before != signs) {
            (arrival.changed_at, arrival.trusts_folder) = (self.now, true);
        }
        if !can_write {
            arrival.changed_at = self.now;
        }
        let silence = Duration::from_micros((self.now - arrival.changed_at).saturating_sub(slack));
        // Other nodes wait longer than the first one, so that it gets to restart the job.
        let claim = Claim::Restart { is_first: node.is_first };
        silence > self.timeouts.reform.max(claim.delay(&self.timeouts))
    }
}
