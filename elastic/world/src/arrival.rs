//! A node without a store whose `--join` names the first node, as `actors::agent::arrival` runs it.

use std::time::Duration;

use actors::agent::{ledger, storage::SharedFolder};
use job::{Era, reforming::Pulse, unstable::era::Claim};

use crate::{queue::Micros, views::StorageViews, world::World};

/// What shows that a job is running: its newest era, and the storage heartbeats.
type Signs = (Option<Era>, Option<Pulse>, u64);

pub(crate) struct Arrival {
    signs: Option<Signs>,
    changed_at: Micros,
    /// The folder is in use, so the addresses in it are not those of a copy.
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
        // A bucket's heartbeat may show late, and each look at it takes several requests.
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
        let claim = Claim::Restart { is_first: node.is_first };
        silence > self.timeouts.reform.max(claim.delay(&self.timeouts))
    }
}
