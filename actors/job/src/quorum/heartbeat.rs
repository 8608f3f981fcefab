//! When a node writes the storage heartbeat, which shows that its group has a quorum (LG-3).
//! The leader *names* its latest one in its answers to the nodes. [`Host`] describes this node.

use std::time::Duration;

use job_types::Era;

use super::{Action, Host, Quorum};
use crate::{deadlines::Deadline, era::SealId, reforming::Pulse};

/// The number of *deputies*: nodes that write the heartbeat if the leader's writes fail or stall.
const DEPUTIES: usize = 4;
/// Limits the concurrent writes, each of which blocks a thread while the folder stalls.
const MAX_IN_FLIGHT: u32 = 2;

/// A sign of life in the checkpoint folder, as long as it changes. It is encoded as a [`Pulse`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageHeartbeat {
    pub era: Era,
    /// The boot ID of its writer.
    pub boot: u64,
    /// The writer's newest seal, by which a node that was left out knows that it is behind.
    pub seal: SealId,
    /// Counts the writer's heartbeats that name this seal.
    pub count: u64,
}

#[derive(Debug, Default)]
pub(super) struct HeartbeatWriter {
    in_flight: u32,
    /// The latest heartbeat that this node has tried to write, and when it did.
    tried: StorageHeartbeat,
    tried_at: Duration,
    /// As the leader: when the next one is due, and the latest that it has written.
    due_at: Duration,
    written: Option<Pulse>,
    /// The heartbeat that the leader names in its answers, and since when.
    named: Option<(Option<Pulse>, Duration)>,
}

impl HeartbeatWriter {
    pub(super) fn new(now: Duration) -> Self {
        Self { tried_at: now, ..Self::default() }
    }

    pub(super) fn on_named(&mut self, pulse: Option<Pulse>, now: Duration) {
        if self.named.is_none_or(|(named, _)| pulse.is_some() && named != pulse) {
            self.named = Some((pulse, now));
        }
    }
}

impl Quorum {
    /// This node leads, and a quorum round has passed. Returns the heartbeat to name in answers.
    pub fn on_round(&mut self, host: &Host<'_>, next_seal: SealId) -> Option<Pulse> {
        let writer = &mut self.writer;
        let is_due = host.now >= writer.due_at;
        // GRAY-1: a new seal is named at once, so that nodes that it left out know they are behind.
        if writer.in_flight == 0 && (is_due || writer.tried.seal < next_seal) {
            if is_due {
                writer.due_at = host.now + self.timeouts.lease;
            }
            self.write_heartbeat(host, next_seal);
        }
        self.writer.written
    }

    /// A write has ended, with `written` if it has succeeded. Returns the seal that it named.
    pub fn on_heartbeat_written(&mut self, written: Option<Pulse>, leads: bool) -> SealId {
        self.writer.in_flight = self.writer.in_flight.saturating_sub(1);
        // A deputy's own heartbeat does not show that it shares the leader's folder.
        if leads && let Some(pulse) = written {
            self.writer.written = Some(pulse);
            self.folder.on_named(pulse);
        }
        written.map_or(self.writer.tried, StorageHeartbeat::from).seal
    }

    /// STORE-3: writes the heartbeat if the leader's is overdue, so that one node's storage cannot
    /// make the group look dead. The deputy's lease proves that there is a quorum.
    pub(super) fn write_heartbeat_as_deputy(&mut self, host: &Host<'_>, next_seal: SealId) {
        let overdue = Deadline::HeartbeatOverdue { is_bucket: host.is_bucket }.of(&self.timeouts);
        let is_unwritten = self.writer.named.is_some_and(|(_, since)| host.since(since) > overdue);
        // The leader may be writing into an empty mount point. A bucket is read too rarely to tell.
        let is_unseen = !host.is_bucket
            && self.folder.is_shared() == Some(true)
            && host.since(self.folder.seen_at) > overdue;
        let is_due = (is_unwritten || is_unseen)
            && host.since(self.writer.tried_at) > overdue
            && self.writer.in_flight < MAX_IN_FLIGHT;
        // A group is overtaken once the ledger has a newer era.
        let has_lease = host.now < self.lease_until && !self.is_overtaken();
        if is_due && has_lease && host.prober.has_worked() && is_deputy(host) {
            self.write_heartbeat(host, next_seal);
        }
    }

    fn write_heartbeat(&mut self, host: &Host<'_>, next_seal: SealId) {
        let writer = &mut self.writer;
        let seal = writer.tried.seal.max(next_seal);
        let count = if seal == writer.tried.seal { writer.tried.count + 1 } else { 0 };
        writer.tried = StorageHeartbeat { era: host.job.era, boot: host.boot, seal, count };
        writer.tried_at = host.now;
        writer.in_flight += 1;
        self.actions.push(Action::WriteHeartbeat(writer.tried));
    }
}

fn is_deputy(host: &Host<'_>) -> bool {
    let names = host.job.live_nodes().map(|(name, _)| name);
    let writers = names.filter(|name| !host.job.non_writers().contains_key(*name));
    writers.take(DEPUTIES).any(|name| name == host.name)
}
